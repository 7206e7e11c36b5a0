"""Problems that stop stock Megatron in some installations do not stop it under everstep."""

import shutil
from pathlib import Path

import pytest

from everstep.trainer.hooks import hooks
from everstep.trainer.hooks.workarounds import WORKAROUNDS
from everstep.trainer.inspection.copies import in_forked_children
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.gpu.stock_megatron.oracle import FOCAL, run_stock
from tests.gpu.stock_megatron.results import bit_differences
from tests.megatron.support import PROGRAMS


def test_the_distributed_optimizer_resumes_with_torchs_adam_on_the_same_bits(tmp_path):
    flags, script = (SMALL, TUNED, LOCAL_LAYERS), PROGRAMS / "with_workarounds.py"
    whole = run_stock(tmp_path / "whole", *flags, f"--save {tmp_path}/s --save-interval 3", ranks=2)
    resumed = run_stock(
        tmp_path / "resumed",
        FOCAL,
        *flags,
        f"--load {tmp_path}/s --ckpt-step 3",
        ranks=2,
        script=script,
        with_everstep=True,
    )
    assert list(resumed.steps) == [4, 5, 6]
    assert not bit_differences(whole, resumed, from_step=4)


@pytest.mark.chaos
def test_an_evaluation_may_come_before_the_first_update(tmp_path):
    flags = f"""{SMALL} {TUNED.replace("--bf16", "--fp16")} {LOCAL_LAYERS} --eval-interval 1
    --initial-loss-scale 524288 --hysteresis 1"""
    script = PROGRAMS / "with_workarounds.py"
    run = run_stock(tmp_path, FOCAL, flags, script=script, with_everstep=True)
    assert not run.steps[1].grad_norm and run.steps[6].grad_norm


@pytest.mark.parametrize(
    ("kind", "compiles"), [("wheel", False), ("checkout", False), ("fork", True)]
)
def test_helpers_of_data_sets_are_compiled_only_if_the_wheel_lacks_them(tmp_path, kind, compiles):
    from megatron.core.datasets import utils

    source = Path(shutil.copy(Path(utils.__file__).with_name("helpers.cpp"), tmp_path))
    (tmp_path / "Makefile").touch()
    if kind == "fork":
        source.write_text("// other helpers")

    def calls_of_make(_):
        calls = []
        utils.compile_helpers = lambda: calls.append("make")
        if kind != "wheel":
            utils.__file__ = str(tmp_path / "utils.py")
        hooks.install(WORKAROUNDS)
        utils.compile_helpers()
        return calls

    assert in_forked_children(1, calls_of_make) == [["make"] * compiles]
