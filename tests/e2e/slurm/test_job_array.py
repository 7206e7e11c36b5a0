"""The job array of deploy/slurm/array.sh replaces nodes from a real Slurm's queue."""

import os
from pathlib import Path

import pytest

from tests.e2e.slurm.batch_scripts import FLAGS, array_script_of_the_manual, has_gpus
from tests.e2e.torchrun.jobs import Job, until
from tests.emulator.environment import variables
from tests.gpu.conftest import _gpus
from tests.gpu.stock_megatron.oracle import connections, words
from tests.support.launcher import EVERSTEP

__all__ = ["_gpus", "has_gpus"]

NODES = 3


@pytest.fixture
def node_count():
    return NODES + 1


@pytest.mark.chaos
def test_queued_tasks_replace_the_first_node_and_resume_the_job_until_it_is_stopped(
    slurm, tmp_path
):
    job = Job(tmp_path)
    slurm.environment |= variables(1) | connections()
    slurm.environment |= {
        "PATH": f"{EVERSTEP.parent}:{os.environ['PATH']}",
        "ARGS": " ".join(words(*FLAGS, "--train-iters 100000 --global-batch-size 12")),
    }
    script = array_script_of_the_manual(Path(__file__).with_name("pretrain_gated.py"), NODES)
    array = slurm("sbatch", "--parsable", input=script, cwd=tmp_path)

    def wait_for(happened):
        until(lambda: happened() or not slurm("squeue", "-h"), job.logs, 600)
        assert happened(), job.logs()

    def wait_for_replicas(count):
        before = len(job.steps())
        wait_for(lambda: sum(len(line["degrees"]) == count for line in job.steps()[before:]) > 2)

    wait_for_replicas(NODES)
    slurm.lose(int(job.membership(1)["cards"][0]["name"].removeprefix("n")))
    wait_for_replicas(NODES - 1)
    wait_for_replicas(NODES)
    assert not job.entries("restart")

    # This limit is so near that Slurm sends its warning, to the newcomer alone.
    slurm("scontrol", "update", f"JobId={array}_{NODES}", "TimeLimit=11")
    wait_for(lambda: job.entries("restart"))
    wait_for_replicas(NODES)

    slurm(EVERSTEP, "stop", job.run_dir, "--save")
    until(lambda: not slurm("squeue", "-h"), job.logs)
    assert len([*tmp_path.glob("slurm-*.out")]) == 2 * NODES + 1
    assert [each["outcome"] for each in job.entries("finish")] == ["saved", "saved"]
    assert not any(each["steps"] for each in job.entries("taken_back"))
    steps = [line["step"] for line in job.steps()]
    assert steps == [*range(len(steps))]
