"""With Transformer Engine's layers on emulated GPUs, a job loses a worker, gets it back, and has
the losses of megatron-core's own layers on one CPU."""

from pathlib import Path

import pytest

from tests.e2e.scripts.command import run_script
from tests.emulator.environment import emulated_gpus
from tests.own_loop.cuda.jobs import (
    JOBS,
    ON_GPUS,
    STEPS,
    check_like_on_cpu,
    check_survives,
    kill,
    wait_for_lost_workers,
)
from tests.own_loop.jobs.test_kills import PHASES

pytestmark = pytest.mark.chaos

ROUNDING = 1e-5
"""Of a loss in float32, the widest type that Transformer Engine has."""
SCRIPT = Path(__file__).parents[2] / "e2e/scripts" / "pretrain_focal.py"
FLAGS = f"""--num-layers 2 --hidden-size 32 --num-attention-heads 4 --seq-length 12 --vocab-size 64
--max-position-embeddings 12 --make-vocab-size-divisible-by 16 --hidden-dropout 0
--attention-dropout 0 --micro-batch-size 2 --global-batch-size 8 --train-iters {STEPS} --lr 0.001
--eval-interval 4 --eval-iters 1"""


@pytest.mark.parametrize("phase", PHASES)
@pytest.mark.parametrize("job", JOBS)
def test_a_job_survives_a_killed_worker(tmp_path, job, phase):
    settings = (*JOBS[job], "model.transformer_impl=transformer_engine", "train.dtype=float32")
    check_survives(tmp_path, settings, kill(phase), tolerance=ROUNDING, transformer_engine=True)


@pytest.mark.parametrize("phase", PHASES)
def test_a_script_of_megatron_lm_survives_a_killed_worker(tmp_path, phase):
    unchecked = "--set model.check=false"
    calm = run_script(tmp_path / "cpu", unchecked, SCRIPT, FLAGS)
    assert calm.exit_code == 0, calm.output
    options = ("--nproc-per-node 4", unchecked, *(f"--set {each}" for each in ON_GPUS))
    parallel = "--tensor-model-parallel-size 2 --sequence-parallel --use-distributed-optimizer"
    line = (*options, SCRIPT, FLAGS, parallel, "--transformer-impl transformer_engine")
    with emulated_gpus(4, transformer_engine=True):
        patches = (wait_for_lost_workers,)
        run = run_script(tmp_path / "gpus", *line, faults=[kill(phase)], patches=patches)
    check_like_on_cpu(run, calm, ROUNDING)
    assert "transformer_impl: transformer_engine" in (run.directory / "config.yaml").read_text()
