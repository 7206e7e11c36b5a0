"""The job array of deploy/slurm/array.sh, on shared storage that hangs."""

import os
import time

import pytest

from everstep.elastic.allocation.node_rendezvous import STALE_SECONDS
from tests.e2e.slurm.batch_scripts import FLAGS, array_script_of_the_manual, has_gpus
from tests.e2e.torchrun.jobs import Job, until
from tests.emulator.environment import variables
from tests.gpu.conftest import _gpus
from tests.gpu.stock_megatron.oracle import connections, words
from tests.harm.oracle import SECRETS, no_harm
from tests.hosts.jobs import HERE, read_ticks
from tests.mounts.record import describe
from tests.mounts.storage import SharedStorage
from tests.support.launcher import EVERSTEP

__all__ = ["_gpus", "has_gpus"]

NODES = 2
STALL_SECONDS = 300
SPARES_STALL_SECONDS = 60
"""Clients reconnect separately. After this time, the waiting task sees only stale heartbeats."""


@pytest.fixture
def storage(tmp_path, node_count):
    with SharedStorage(tmp_path / "shared", tmp_path / "mounts", node_count) as mounts:
        yield mounts


def submit(slurm, folder):
    """The array has one task more than the job needs. Only its ticks go to the local `folder`."""
    shared = slurm.storage.shared
    flags = words(*FLAGS, "--train-iters 100000 --save-interval 100000")
    slurm.environment |= variables(1) | connections() | SECRETS
    slurm.environment |= slurm.storage.variables(slurm.environment)
    slurm.environment["PATH"] = f"{EVERSTEP.parent}:{os.environ['PATH']}"
    slurm.environment["ARGS"] = " ".join(flags)
    script = array_script_of_the_manual(HERE / "pretrain_ticking.py", NODES, settings="")
    for old, new in {
        f"%{NODES} ": f"%{NODES + 1} --output={shared}/slurm-%a.out ",
        "--run-dir run": f"--run-dir {shared}/run",
        " checkpoints": f" {shared}/checkpoints",
        "trap :": "export NODE=${SLURMD_NODENAME#n}\ntrap :",
    }.items():
        assert old in script
        script = script.replace(old, new)
    slurm("sbatch", input=script, cwd=folder)


@pytest.mark.chaos
def test_no_node_loses_its_number_to_a_waiting_task_in_a_long_stall(slurm, storage, tmp_path):
    job = Job(storage.shared)

    def numbers():
        return sorted(path.name for path in job.run_dir.glob("allocations/numbers-*/[0-9]*"))

    def train_for(seconds):
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            before = len(read_ticks(tmp_path, training[0]))
            until(
                lambda before=before: len(read_ticks(tmp_path, training[0])) > before,
                lambda: describe(storage.waits()) + job.logs(),
                seconds=60,
            )

    with no_harm(job.folder, "run", "--save checkpoints"):
        submit(slurm, tmp_path)
        until(lambda: len(job.steps()) > 2, job.logs, 600)
        training = [node for node in storage.nodes if read_ticks(tmp_path, node)]
        (spare,) = {*storage.nodes} - {*training}
        assert numbers() == ["0.0", "1.0"]

        storage.set("stall")
        train_for(SPARES_STALL_SECONDS)
        assert storage.waits(spare)
        storage.heal(spare)
        train_for(STALL_SECONDS - SPARES_STALL_SECONDS)
        storage.heal()
        until(lambda: job.entries("files_written_late"), job.logs)
        train_for(2 * STALE_SECONDS)

        assert numbers() == ["0.0", "1.0"], job.logs()
        assert slurm("squeue", "-h", "-t", "RUNNING", "-S", "i", "-o", "%K").split() == [*"012"]
        assert len(job.entries("plan")) == 1, job.logs()
        assert not job.entries("failure")

        slurm(EVERSTEP, "stop", job.run_dir, "--save")
        until(lambda: not slurm("squeue", "-h"), job.logs)
    assert [each["outcome"] for each in job.entries("finish")] == ["saved"]
    steps = [line["step"] for line in job.steps()]
    assert steps == [*range(len(steps))]
