"""Ranks that wait for storage outlive everstep's deadlines, and so do those that wait for them."""

import time

import pytest

from tests.mounts.jobs import MountedJob
from tests.mounts.storage import HERE

pytestmark = pytest.mark.chaos

TIMEOUT = 35
DEADLINES = (
    "health.heartbeat_timeout_seconds=15",
    "health.progress_floor_seconds=15",
    "health.data_timeout_seconds=5",
)
BLAME = "failure", "hang", "stalled", "quarantined", "straggler"


def stall_in(job, name, *nodes):
    """Stall everything on these nodes or on all, once one reads or writes a file with `name`."""
    since = time.monotonic()
    job.storage.set(f"oss only={name}", *nodes)
    job.wait_for(lambda: job.storage.waits(since=since))
    job.storage.set("stall", *nodes)


def ride_out_stall_in(job, name):
    earlier = len(job.files.entries("storage_answers"))
    stall_in(job, name)
    end = time.monotonic() + TIMEOUT + 10
    job.wait_for(lambda: time.monotonic() > end)
    job.storage.heal()
    job.trains()
    job.wait_for(lambda: job.files.entries("storage_answers")[earlier:])
    assert not job.files.entries("quiesce"), job.logs()


def test_stalls_blame_nobody_and_cost_a_node_only_after_the_collective_timeout(tmp_path):
    with MountedJob(tmp_path, 2, *DEADLINES) as job:
        (job.storage.shared / "corpus").write_bytes(bytes(4096))
        job.use_megatron(
            "--save-interval 10",
            f"--distributed-timeout-seconds-after-init {TIMEOUT}",
            script=HERE / "pretrain_mapping.py",
        )
        job.start()
        job.wait_for(lambda: len(job.files.steps()) > 3, seconds=600)

        ride_out_stall_in(job, "corpus")
        ride_out_stall_in(job, ".distcp")
        job.wait_for(lambda: job.files.entries("checkpoint"))

        began = job.files.entries("checkpoint")[-1]["at"]
        stall_in(job, "corpus", 1)
        # Node 1 may lead, and then cannot write the journal.
        job.wait_for(lambda: job.ticks(0)[-1].pid != job.ticks(0)[0].pid)
        job.trains(0, ticks=12)
        job.storage.heal()
        job.wait_for(lambda: len(job.files.entries("running")) > 1)
        (stop,) = job.files.entries("quiesce")
        assert stop["at"] - began > TIMEOUT
        assert "the storage of node1" in stop["reason"] and "mapped file" in stop["reason"]
        assert not any(plan.get("lost_steps") for plan in job.files.entries("plan"))
        assert not [entry for event in BLAME for entry in job.files.entries(event)]
