"""The loop of train_rl.py, which megatron-core has up to 0.20. `make chaos` runs this on the
oldest version."""

from importlib.metadata import version

import pytest

from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.support import PROGRAMS
from tests.megatron.support.installation import installed
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.numbered import SCRIPT


@pytest.mark.chaos
@pytest.mark.skipif(version("megatron-core") >= "0.21", reason="it has no --perform-rl-step")
def test_a_recovery_loads_the_reference_model_as_the_first_start_did(stock, tmp_path):
    short = (
        f"{SMALL} --global-batch-size 2 --eval-iters 0 --samples 9 --save saved --save-interval 2"
    )
    of_stock = {"transformer_engine": True, "checkout": installed()}
    pretrained = stock(short, "--train-iters 3 --seed 7", script=SCRIPT, **of_stock)
    flags = f"""{short} --load saved --pretrained-checkpoint {pretrained.folder / "saved"}
    --perform-rl-step --grpo-prompts-per-step 1 --grpo-group-size 2 --hidden-dropout 0
    --attention-dropout 0"""
    script = PROGRAMS / "pretrain_with_reference.py"
    faults = [kill(5, "backward", heal_at_step=0)]
    job = run_job(tmp_path, flags, gpus=1, faults=faults, script=script, transformer_engine=True)
    check_same_bits(job, stock(flags, script=script, **of_stock))
    assert job.entries("plan")[-1]["resume_step"] == 4
    assert "No snapshots are taken, because --perform-rl-step" in job.run.output
