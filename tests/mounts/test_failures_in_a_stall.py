"""Other failures strike while the storage is away."""

import os
import signal
import time

import psutil
import pytest

from tests.mounts.jobs import MountedJob
from tests.mounts.record import describe

pytestmark = pytest.mark.chaos


def has_ended(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.parametrize("outage", ["stall", "stale"])
def test_a_node_that_is_cut_off_kills_its_rank_and_rejoins(tmp_path, outage):
    with MountedJob(tmp_path, 3, "cluster.spare_devices=1") as job:
        job.start()
        job.trains(0, 1)
        rank = job.ticks(1)[-1].pid
        job.storage.cut_off(1)
        job.storage.set(outage, 1)
        job.wait_for(lambda: has_ended(rank), seconds=100)
        job.trains(0, 2)

        known = len(job.files.entries("workers_ready"))
        job.storage.reconnect(1)
        job.wait_for(
            lambda: any(
                entry["node"] == 1 and entry["ready"]
                for entry in job.files.entries("workers_ready")[known:]
            )
        )
        assert {entry["kind"] for entry in job.files.entries("failure")} == {"node_lost"}


def test_no_event_loop_waits_when_the_leader_and_a_rank_die_in_a_stall(tmp_path):
    with MountedJob(tmp_path, 3) as job:
        job.start()
        job.trains(ticks=10)
        processes = [each for node in range(3) for each in job.processes(node)[0].children()]
        controllers = [each for each in processes if "controller" in each.cmdline()]
        workers = [each for each in processes if " worker" in " ".join(each.cmdline())]
        loops = {each.pid for each in (*controllers, *workers)}
        loops |= {job.processes(node)[0].pid for node in job.running}
        assert len(loops) == 9

        began = time.monotonic()
        job.storage.set("stall")
        job.trains(ticks=12)
        # Only the leader looks for requests.
        calls = job.storage.waits(since=began)
        (leader,) = {call.pid for call in calls if call.path.endswith(("requests", "injected"))}
        os.kill(leader, signal.SIGKILL)
        job.trains(ticks=30)
        os.kill(job.ticks(1)[-1].pid, signal.SIGKILL)
        job.trains(0, ticks=20)
        waits = [call for call in job.storage.waits(since=began) if call.tid in loops]
        assert not waits, describe(waits)

        job.storage.heal()
        job.trains()
        assert [entry["device"][:5] for entry in job.files.entries("failure")] == ["node1"]
        # The new leader's node may have cached that there is no journal.
        assert len(job.files.entries("start")) == 1
