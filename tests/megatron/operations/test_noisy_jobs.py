"""A script's own random generators and kernels that sum in any order cost no GPU."""

from collections import Counter
from pathlib import Path

import pytest

from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.support import PROGRAMS
from tests.megatron.support.jobs import run_job
from tests.megatron.support.reruns import anomalies

FLAGS = SMALL, "--bf16 --num-layers 1 --global-batch-size 4 --eval-iters 0 --lr 1e-4"


def replay_every_spike():
    """A patch: replays have no budget, and rank 0 writes their verdicts to a file."""
    import torch.distributed as dist

    from everstep.trainer.features.numerics import replays
    from everstep.trainer.features.numerics.judging import trigger

    def verdict_on(evidence, plain=replays.verdict_on):
        if (verdict := plain(evidence)) and dist.get_rank() == 0:
            with Path("verdicts").open("a") as file:
                print(verdict.name, file=file)
        return verdict

    trigger.STEPS_PER_RUN, replays.verdict_on = 0, verdict_on


def run_noisy(folder, monkeypatch, sources):
    """Run a job in which every third iteration from 12 on has a spike from the next source."""
    spikes = [f"{12 + 3 * number}:{source}" for number, source in enumerate(sources)]
    monkeypatch.setenv("SPIKES", " ".join(spikes))
    job = run_job(
        folder,
        *FLAGS,
        f"--train-iters {12 + 3 * len(sources)}",
        script=PROGRAMS / "pretrain_noisy.py",
        settings=["spike.window=8"],
        patches=[replay_every_spike],
        transformer_engine=True,
    )
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert len(job.processes) == 1, job.run.output
    for event in "failure", "proof", "gpu_proven", "gpus_blamed", "check_off":
        assert not job.entries(event), job.run.output
    return job, Counter((folder / "verdicts").read_text().split())


@pytest.mark.chaos
def test_twenty_spikes_with_own_generators_blame_no_gpu(tmp_path, monkeypatch):
    job, verdicts = run_noisy(tmp_path, monkeypatch, ["data", "torch", "numpy", "python"] * 5)

    assert verdicts == {"DATA": 20}, job.run.output
    assert {each[2:] for each in anomalies(job)} == {("continue", None)}


@pytest.mark.chaos
def test_spikes_that_no_replay_can_repeat_remove_no_gpu(tmp_path, monkeypatch):
    _, verdicts = run_noisy(tmp_path, monkeypatch, ["file"] * 12)

    assert verdicts.total() == 12 and verdicts.keys() <= {"TRANSIENT", "UNDECIDED"}
