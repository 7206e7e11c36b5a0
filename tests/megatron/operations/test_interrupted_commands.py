"""`everstep inject` and `everstep profile` say why they refuse, or why they cannot finish."""

import signal
import subprocess

import pytest

from everstep.trainer.launch.exit_codes import ExitCode
from tests.megatron.support.background import EVERSTEP
from tests.support.cli import call_on_job
from tests.support.traces import check_traces

pytestmark = pytest.mark.chaos

BOTH = "node0/0", "node0/1"
REFUSALS = {
    "inject sigkill --slot 1.0": "Add --yes",
    "inject sigkill --yes": "Give one of --slot",
    "inject sigkill --yes --slot 1.5": "has no index 5",
    "inject melt --yes --slot 1.0": "must be one of sigkill",
    "inject sigkill --yes --slot 1.0 --at-step 1": "Give a number above",
    "inject sigkill --yes --component controller": "store.kind: etcd",
    "inject heal": "No injected fault",
    "profile --rank 2": "ranks 0 to 1",
    "profile --rank first": "Write ranks as",
}


def recording(job, rank=0):
    """A long profile, once it records."""
    command = [*EVERSTEP, "profile", job.run_dir, "--steps=50", f"--rank={rank}"]
    process = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
    assert any(line.startswith("Recording") for line in process.stderr)
    return process


def test_commands_are_refused_or_interrupted_and_the_job_trains_on(job, stock):
    job.configure(gpus=2)
    assert "is not a run directory" in call_on_job(job, "profile", 2)
    launcher = job.start("run")
    job.trains_with(*BOTH)
    for line, says in REFUSALS.items():
        assert says in call_on_job(job, line, 2)
    output = call_on_job(job, "profile --rank all --steps 2")
    check_traces(job.run_dir, output, ranks=[0, 1], steps=2)

    with recording(job) as interrupted:
        call_on_job(job, "inject sigkill --slot 1.0 --yes")
        assert "interrupted the profile" in interrupted.stderr.read()
    assert interrupted.returncode == ExitCode.FAILED
    job.trains_with("node0/0")
    assert "to heal node0/1" in call_on_job(job, "inject heal --slot 0.0", 2)
    assert "Healed node0/1" in call_on_job(job, "inject heal --slot 1.0")
    job.trains_with(*BOTH)
    assert "No injected fault" in call_on_job(job, "inject heal", 2)

    with recording(job) as abandoned:
        assert "not done yet" in call_on_job(job, "profile", ExitCode.FAILED)
        abandoned.send_signal(signal.SIGINT)
    assert abandoned.returncode == ExitCode.INTERRUPTED
    with recording(job, rank=1) as too_late:
        job.end(launcher)
        assert "The job ended first" in too_late.stderr.read()
    assert too_late.returncode == ExitCode.UNANSWERED

    for line in ("profile", "inject sigkill --yes --slot 1.0"):
        assert "is over" in call_on_job(job, line, 2)
    assert [each["fault"] for each in job.entries("failure")] == [10_001]
    job.check_losses(stock)
