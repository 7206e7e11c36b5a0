"""On emulated GPUs, a job loses a worker, gets it back, and has the losses of one CPU."""

import pytest

from tests.own_loop.cuda.jobs import (
    JOBS,
    STEPS,
    check_survives,
    kill,
    run_on_gpus,
    run_on_one_cpu,
)
from tests.own_loop.jobs.checks import check_comparison
from tests.own_loop.jobs.test_kills import PHASES
from tests.support.launcher import shape

pytestmark = pytest.mark.chaos

# A kill in the optimizer interrupts the next parameter gather for some ranks of a healthy replica.
# The others are in the forward pass by then, where NCCL would let them wait for ever.
PEAK_FLOPS = 10**9


@pytest.mark.parametrize("phase", PHASES)
@pytest.mark.parametrize("job", JOBS)
def test_a_job_survives_a_killed_worker(tmp_path, job, phase):
    run = check_survives(tmp_path, (*JOBS[job], f"model.peak_flops={PEAK_FLOPS}"), kill(phase))
    # The lost GPU still counts.
    gpus = sum(map(sum, run.steps[0]["degrees"]))
    for step in run.steps:
        assert step["tokens_per_second_per_gpu"] == pytest.approx(
            step["tokens"] / step["seconds"] / gpus
        )
        assert step["mfu"] == pytest.approx(step["flops"] / step["seconds"] / gpus / PEAK_FLOPS)
        assert step["peak_memory_bytes"] > 0


def test_a_job_that_lost_all_copies_of_a_shard_rolls_back_to_a_checkpoint(tmp_path):
    settings = (*shape(tensor=2, replicas=2), "checkpoint.every_steps=1")
    first = run_on_gpus(tmp_path / "gpus", (*settings, "train.steps=2", "train.decay_steps=8"), [])
    assert first.exit_code == 0, first.output
    faults = [kill(replica=replica) for replica in (0, 1)]
    run = run_on_gpus(tmp_path / "gpus", (*settings, "train.decay_steps=8"), faults)
    assert run.exit_code == 0, run.output
    check_comparison(run.directory, run_on_one_cpu(tmp_path / "cpu", settings).directory, 1e-9)
    assert [step["step"] for step in run.steps] == list(range(STEPS))
    assert "no surviving worker holds" in run.summary["restores"][-1]["reason"]
    assert run.summary["restores"][-1]["step"] == 1
    assert run.steps[-1]["degrees"] == run.steps[0]["degrees"]
