"""Jobs and single nodes that start while their storage fails, or on storage that is unfit."""

import signal

import pytest

from everstep.elastic.store.job_clock import HostClocks
from tests.mounts.jobs import MountedJob

WARNINGS = {
    "stall": "storage that does not answer",
    "stale": "Stale file handle",
    "inodes": "Disk quota exceeded",
    "quota": "Disk quota exceeded",
}
C10D = "--rdzv-backend=c10d", "--rdzv-id=7"


def says(job, node, text):
    job.wait_for(lambda: text in job.output(node))


def under_slurm(job):
    """Returns the file in which a stand-in for scontrol notes its requeues."""
    (programs := job.folder / "slurm").mkdir()
    scontrol = '[ "$1" = requeue ] && echo "$@" >> requeues || echo JobState=RUNNING'
    for name, code in {"scontrol": scontrol, "squeue": "", "sinfo": "", "scancel": ""}.items():
        (programs / name).write_text(f"#!/bin/sh\n{code}\n")
        (programs / name).chmod(0o755)
    step = {"JOB_ID": 7, "STEP_ID": 0, "STEP_NUM_NODES": 1, "NODEID": 0, "LOCALID": 0}
    job.environment |= {f"SLURM_{name}": str(value) for name, value in step.items()} | {
        "SLURMD_NODENAME": "n0",
        "SLURM_LAUNCH_NODE_IPADDR": "127.0.0.1",
        "EVERSTEP_END_FILE": str(job.files.run_dir / "allocations/end"),
        "PATH": f"{programs}:{job.environment['PATH']}",
    }
    job.options.append("--slurm")
    return job.folder / "requeues"


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("count", "outage", "options"),
    [
        *((2, outage, ()) for outage in WARNINGS),
        *((1, outage, ()) for outage in ("stall", "stale", "inodes")),
        (2, "inodes", C10D),
    ],
)
def test_start_reports_an_outage_and_trains_after_it(tmp_path, count, outage, options):
    with MountedJob(tmp_path, count) as job:
        job.options += options
        job.storage.set(outage)
        job.start()
        for node in reversed(range(count)):
            says(job, node, WARNINGS[outage])
            job.storage.heal(node)
        job.trains()
        assert not [*job.files.run_dir.glob("allocations/*.partial")]


@pytest.mark.chaos
@pytest.mark.parametrize("count", [1, 2])
def test_ctrl_c_ends_a_start_that_hangs(tmp_path, count):
    with MountedJob(tmp_path, count) as job:
        job.storage.set("stall")
        job.start(0)
        says(job, 0, WARNINGS["stall"])
        job.processes(0)[0].send_signal(signal.SIGINT)
        assert job.exit_code(0) == 130


@pytest.mark.parametrize(
    ("outage", "until"),
    [
        ("quota", "timeout"),
        pytest.param("stale", "signal", marks=pytest.mark.chaos),
        pytest.param("stall", "signal", marks=pytest.mark.chaos),
        pytest.param("inodes", "limit", marks=pytest.mark.chaos),
    ],
)
def test_start_that_gives_up_is_requeued_without_its_end_file(tmp_path, outage, until):
    with MountedJob(tmp_path, 1) as job:
        requeues = under_slurm(job)
        if until == "timeout":
            job.options.append("--set=checkpoint.timeout_seconds=1")
        if until == "limit":
            job.environment["SLURM_JOB_END_TIME"] = str(int(HostClocks("").wall()) + 50)
        job.storage.set(outage)
        job.start()
        if until == "signal":
            says(job, 0, WARNINGS[outage])
            job.processes(0)[0].send_signal(signal.SIGUSR1)
        assert job.exit_code(0) == 5, job.logs()
        assert requeues.read_text() == "requeue 7\n"
        says(job, 0, "asks for a requeue")


@pytest.mark.parametrize("options", [(), pytest.param(C10D, marks=pytest.mark.chaos)])
def test_run_directory_on_a_bucket_is_refused_before_other_nodes_come(tmp_path, options):
    with MountedJob(tmp_path, 2, kind="nolink") as job:
        job.options += options
        job.start(1)
        assert job.exit_code(1) == 2
        says(job, 1, "--save may stay on the bucket")


@pytest.mark.chaos
def test_cold_spare_sits_through_a_long_stall_and_then_replaces_a_lost_node(tmp_path):
    with MountedJob(tmp_path, 3) as job:
        job.options += [*C10D, "--nnodes=2"]
        job.start(0, 1)
        job.trains()
        job.start(2)
        says(job, 2, "Waiting to replace")
        job.storage.set("stall")
        for returning, ticks in (2, 60), (0, 480), (1, 60):
            job.trains(0, 1, ticks=ticks)
            job.storage.heal(returning)
        job.trains(0, 1, ticks=10)
        allocations = job.files.run_dir / "allocations"
        assert sorted(path.name for path in allocations.glob("numbers-*/*")) == ["0.0", "1.0"]
        job.lose(1)
        job.trains(2)
        assert not (allocations / "2").exists()
