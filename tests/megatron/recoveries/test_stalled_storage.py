"""Nothing that keeps a job alive uses shared storage, even if all programs are installed there.

Add a thread to those that may use it only if the job can do without that thread for minutes.
"""

import socket
import ssl
import sys
import sysconfig
import time
from contextlib import suppress
from pathlib import Path

import psutil

import everstep
from tests.hosts.jobs import ETCD_FOLDERS
from tests.mounts.jobs import MountedJob
from tests.mounts.record import describe

MAY_WAIT = {
    "console",
    "files",
    "health monitor",
    "launch-watch",
    "owner",
    "run-files",
    "script-output",
    "stats-cache",
}
"""The threads without which a job keeps its nodes, its leader and its ranks."""
QUIET_SECONDS = 20
STALL_SECONDS = 20
"""Longer than the leases, and than a heartbeat in a file stays fresh."""
OPENS = "open", "create", "opendir"


def installed():
    """The folders of Python, everstep and etcd. A checkout's package has links to its parts."""
    code = Path(everstep.__file__).with_name("elastic").resolve().parent
    named = sys.prefix, sysconfig.get_path("stdlib"), code, *ETCD_FOLDERS
    folders = {Path(each).resolve() for each in named}
    return [each for each in folders if folders.isdisjoint(each.parents)]


def train_for(job, seconds):
    """Fail as soon as any other thread than those of `MAY_WAIT` and the copiers of logs calls."""
    copiers = {each.pid for each in job.processes_with("log_copier.py")}

    def may_wait(call):
        return call.thread != "main" if call.pid in copiers else call.thread in MAY_WAIT

    def has_no_wrong_caller():
        wrong = [call for call in job.storage.calls() if not may_wait(call)]
        assert not wrong, f"These threads must not use shared storage:\n{describe(wrong)}"
        return True

    end = time.monotonic() + seconds
    job.wait_for(lambda: has_no_wrong_caller() and time.monotonic() > end)
    step = job.ticks(0)[-1].step
    job.wait_for(lambda: has_no_wrong_caller() and job.ticks(0)[-1].step > step)


def wait_for_standbys(job):
    """They import Megatron while the first steps run, and then sleep."""
    seen = []

    def are_idle():
        standbys = job.processes_with(" standby")
        seen.append([it.cpu_times() for it in standbys if it.status() == psutil.STATUS_SLEEPING])
        return len(seen[-1]) == len(job.running) and seen.count(seen[-1]) > 20

    job.wait_for(are_idle)


def has_logged(path, steps):
    log = path.read_text()
    return all(f" is in step {step}\n" in log for step in steps)


def make_etcd_warn(job):
    """A hiccup may go unnoticed, but a client that distrusts etcd's certificate is logged."""
    member = job.files.membership(1)["cards"][0]
    address = member["host"], member["ports"][0]
    context = ssl.create_default_context()
    with socket.create_connection(address, 10) as link, suppress(OSError):
        context.wrap_socket(link, server_hostname="localhost")


def check_stall(job):
    job.storage.set("stall")
    (job.folder / "talk").touch()
    first = job.ticks(0)[-1].step + 2
    job.hiccup()
    make_etcd_warn(job)
    train_for(job, STALL_SECONDS)
    steps = range(first, job.ticks(0)[-1].step)
    (job.folder / "talk").unlink()
    logs = job.files.run_dir / "logs"
    assert not has_logged(logs / "node0-0.1.log", steps)
    assert any(call.path.endswith("etcd0.log") for call in job.storage.waits())

    job.storage.set("trace")
    outputs = *logs.glob("node*.log"), *map(job.output_file, job.running)
    job.wait_for(lambda: all(has_logged(each, steps) for each in outputs))
    job.wait_for(lambda: "rejected connection" in (logs / "etcd0.log").read_text())
    job.wait_for(lambda: job.files.entries("files_written_late"))
    train_for(job, 0)


def check_quiet_training(job):
    """Only the console prints, and it reads the job's progress for that."""
    began = time.monotonic()
    train_for(job, QUIET_SECONDS)
    for node in job.running:
        calls = job.storage.calls(node, since=began)
        opens = [call for call in calls if call.name in OPENS and call.thread != "console"]
        assert len(opens) <= time.monotonic() - began, describe(opens)


def test_job_trains_through_a_stall_and_no_vital_thread_uses_the_storage(tmp_path):
    # Without NFS's cache, the record has every call that could reach a server.
    with MountedJob(tmp_path, 2, kind="") as job:
        job.hosts.join_switch()
        job.use_megatron("--global-batch-size 4 --log-interval 1000")
        job.output_folder = job.storage.shared
        job.start()
        job.wait_for(lambda: len(job.files.steps()) > 2)
        wait_for_standbys(job)
        job.storage.add_programs(installed())

        check_stall(job)
        check_quiet_training(job)

        assert len(job.files.entries("plan")) == 1, job.logs()
        assert not job.files.entries("failure")
        assert not (job.files.run_dir / "logs/errors.log").exists()
