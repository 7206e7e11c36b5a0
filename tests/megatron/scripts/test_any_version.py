"""Jobs that touch most private names, for whichever megatron-core is first on the path.

`make test-all` runs them on the oldest wheel that has `megatron.training`.
"""

import re
from functools import partial
from multiprocessing.managers import BaseManager

import pytest

from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.megatron.support import guests
from tests.megatron.support.disturbances import lose_memory_with_workers
from tests.megatron.support.flags import EXPERTS, SHARDED
from tests.megatron.support.installation import installed
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.numbered import SCRIPT
from tests.megatron.support.saves import NO_EARLY_RETRY, check_saves, fail_writes
from tests.megatron.support.spares import check_warm_spare_joined, losing

FLAGS = (SMALL, TUNED, "--train-iters 8 --save saved --save-interval 3")


def forbid_managers():
    """A patch. A save fails if it starts a manager, whose process would import the script again."""
    del BaseManager.start


@pytest.mark.chaos
def test_a_job_recovers_from_a_checkpoint_and_then_from_a_snapshot(stock, tmp_path):
    options = {"script": SCRIPT, "transformer_engine": True}
    job = run_job(
        tmp_path,
        *FLAGS,
        gpus=1,
        nodes=2,
        faults=[kill(4, "backward", 1, heal_at_step=0), kill(7, "backward", heal_at_step=0)],
        patches=[partial(lose_memory_with_workers, 0, 1)],
        **options,
    )
    check_same_bits(job, stock(*FLAGS, ranks=2, checkout=installed(), **options))
    sources = [plan["state_source"] for plan in job.entries("plan")]
    assert sources[-2:] == ["checkpoint", "peers"]


@pytest.mark.chaos
def test_a_spare_warms_up_without_the_script(stock, tmp_path):
    options = {"script": SCRIPT, "transformer_engine": True}
    job = run_job(tmp_path, *FLAGS, **losing(1) | {"settings": []}, **options)
    check_warm_spare_joined(job)
    check_same_bits(job, stock(*FLAGS, checkout=installed(), **options))


@pytest.mark.chaos
def test_a_guest_has_a_lower_degree_and_all_experts(stock, tmp_path):
    by_samples = re.sub(r"--(train|lr-warmup)-iters \d+", "", guests.FLAGS)
    flags = f"""{by_samples} {SHARDED} {EXPERTS} --tensor-model-parallel-size 2 --train-samples 24
    --sequence-parallel --expert-model-parallel-size 2 --expert-tensor-parallel-size 1"""
    job = guests.run_with_guests(tmp_path, flags, gpus=4, faults=[kill(1, "backward")])
    assert guests.degrees(job) == [[2, 2], [1, 2]], job.run.output
    options = {"script": SCRIPT, "transformer_engine": True, "checkout": installed()}
    guests.check_like_stock(job, stock(flags, ranks=4, **options))


@pytest.mark.chaos
def test_a_job_survives_saves_that_fail_on_one_rank(tmp_path):
    files = "iter_0+1$", "iter_0+2/", r"iter_0+3/\.metadata", "saved/latest_"
    job = run_job(
        tmp_path,
        *FLAGS,
        "--train-iters 6 --save-interval 1 --ckpt-assume-constant-structure",
        settings=NO_EARLY_RETRY,
        patches=[
            partial(fail_writes, *[(0, file) for file in files], (1, "iter_0+6/.*distcp")),
            forbid_managers,
        ],
        script=SCRIPT,
        transformer_engine=True,
    )
    check_saves(job, failed=[1, 2, 3, 4, 6], saved=[5, 6], untracked=[4])


@pytest.mark.chaos
def test_a_framework_that_has_copied_the_initialization_keeps_its_level(tmp_path):
    for name in "training", "initialize":
        source = (installed() / f"megatron/training/{name}.py").read_text()
        source = source.replace("from . import", "from megatron.training import")
        source = source.replace("from .", "from megatron.training.")
        (tmp_path / f"own_{name}.py").write_text(source)
    script = tmp_path / "train.py"
    script.write_text(
        "import runpy, megatron.training, own_initialize, own_training\n"
        "own_training.initialize_megatron = own_initialize.initialize_megatron\n"
        "megatron.training.pretrain = own_training.pretrain\n"
        f"runpy.run_path({str(SCRIPT)!r}, run_name='__main__')"
    )
    job = run_job(tmp_path, *FLAGS, script=script, options="--dry-run", transformer_engine=True)
    assert "protection: " in job.run.output and "protection: restarts" not in job.run.output
