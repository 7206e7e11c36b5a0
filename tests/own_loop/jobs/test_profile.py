"""`everstep profile`, and `everstep inject RUN heal`, on a job on everstep's loop."""

import signal
import subprocess

import pytest

from tests.e2e.torchrun.jobs import Job
from tests.own_loop.jobs.paced import PACED
from tests.support.cli import call_on_job
from tests.support.launcher import EVERSTEP, launch
from tests.support.traces import check_traces

pytestmark = pytest.mark.chaos

HEALTH = {"quarantine_max_seconds": 0.01, "agent_timeout_seconds": 5}


def recording(job, rank=0):
    """A long profile, once it records."""
    command = [EVERSTEP, "profile", job.run_dir, "--steps", "50", f"--rank={rank}"]
    process = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
    assert any(line.startswith("Recording") for line in process.stderr)
    return process


def test_a_job_is_profiled_loses_a_device_meanwhile_and_gets_it_back(tmp_path):
    job = Job(tmp_path).write(health=HEALTH)
    assert "is not a run directory" in call_on_job(job, "profile", 2)
    with launch(["run", *job.words], PACED) as started:
        job.trains_on(0, 1)
        assert "ranks 0 to 1" in call_on_job(job, "profile --rank 2", 2)
        assert "Write ranks as" in call_on_job(job, "profile --rank first", 2)
        assert "No injected fault" in call_on_job(job, "inject heal", 2)
        check_traces(job.run_dir, call_on_job(job, "profile --rank all"), ranks=[0, 1], steps=3)
        assert len(job.entries("plan")) == 1

        with recording(job) as interrupted:
            call_on_job(job, "inject sigkill --slot 1.0 --yes")
            assert "Run the command again" in interrupted.stderr.read()
        assert interrupted.returncode == 4
        job.trains_on(0)
        check_traces(job.run_dir, call_on_job(job, "profile --steps 2"), ranks=[0], steps=2)

        assert "to heal node1/0" in call_on_job(job, "inject heal --slot 0.0", 2)
        assert "Healed node1/0" in call_on_job(job, "inject heal --slot 1.0")
        job.trains_on(0, 1)
        assert "No injected fault" in call_on_job(job, "inject heal", 2)

        with recording(job) as left:
            assert "not done yet" in call_on_job(job, "profile", 4)
            left.send_signal(signal.SIGINT)
        assert left.returncode == 130
        with recording(job, rank=1) as too_late:
            started.process.terminate()
            started.process.communicate()
            assert "The job ended first" in too_late.stderr.read()
        assert too_late.returncode == 6
    assert "is over" in call_on_job(job, "profile", 2)
    assert [each["fault"] for each in job.entries("failure")] == [10_001]
    job.check_like_calm()


def test_a_broken_gpu_and_a_killed_agent_are_returned(tmp_path):
    job = Job(tmp_path).write(health=HEALTH, store={"kind": "etcd"})
    with launch(["run", *job.words]) as started:
        job.trains_on(0, 1)
        for fault in ("xid --slot 1.0 --arg code=79", "sigkill --component agent --node 1"):
            call_on_job(job, f"inject {fault} --yes")
            job.trains_on(0)
            assert "Healed node1" in call_on_job(job, "inject heal --node 1")
            job.trains_on(0, 1)
        started.process.terminate()
        started.process.communicate()
    assert [each["fault"] for each in job.entries("fault_healed")] == [10_001, 10_002]
