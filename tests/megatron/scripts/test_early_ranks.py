"""Jobs whose launcher is a new process, so that their imports begin before the job does."""

import json
import subprocess
import sys

import pytest

from tests.e2e.scripts.command import kill
from tests.e2e.torchrun.jobs import Job
from tests.emulator.environment import variables
from tests.gpu.stock_megatron.oracle import FOCAL
from tests.harm.oracle import SECRETS, no_harm
from tests.megatron.support.jobs import SETTINGS, TINY
from tests.support.launcher import launch

SCRIPT = f"""
import os, runpy, sys
if os.environ["TORCHELASTIC_RUN_ID"] != "read" or "--log-params-norm" in sys.argv:
    assert "megatron.training" in sys.modules
sys.path.insert(0, {str(FOCAL.parent)!r})
runpy.run_path({str(FOCAL)!r}, run_name="__main__")
"""
FLAGS = (*TINY, "--train-iters 8")
SAVES = "--save saved --load saved --save-interval 100 --exit-interval 4"


@pytest.fixture
def job(tmp_path, monkeypatch):
    for name, value in (variables(2) | SECRETS | {"CUDA_DEVICE_MAX_CONNECTIONS": "1"}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT)
    return Job(tmp_path)


def launched(job, options, *flags):
    settings = " ".join(f"--set {each}" for each in SETTINGS)
    line = f"megatron --nproc-per-node 2 --run-dir {job.run_dir} {settings} {options} train.py"
    shell = ("sh", "-c", 'exec "$@" >output 2>&1', "sh", sys.executable, "-m", "everstep")
    return launch(" ".join((line, *flags)).split(), shell)


def run(job, options=""):
    """Run one launch, and return its output."""
    with launched(job, options, *FLAGS, SAVES) as host:
        host.process.wait()
    return (job.folder / "output").read_text()


@pytest.mark.chaos
def test_a_job_that_imports_and_reads_once_has_stock_losses(stock, job):
    (job.folder / "faults.yaml").write_text(json.dumps([kill(6, "backward", 1, 0, heal_at_step=0)]))
    with no_harm(job.folder, job.run_dir.name, SAVES):
        assert "Reading" in run(job)
        assert "Reading" not in run(job, "--faults faults.yaml")
    assert len(job.entries("plan")) == 3
    assert [line["loss"] for line in job.steps()] == stock(*FLAGS, ranks=2).losses
    assert not job.entries("fork_server_lost")
    assert "cannot share" not in (job.run_dir / "logs/fork_server.log").read_text()


@pytest.mark.chaos
def test_an_update_of_the_flags_imports_nothing(job):
    with launched(job, "", *TINY, "--train-iters 100000") as host:
        host.wait_for_lines(job.run_dir / "steps.jsonl", 1)
        command = sys.executable, "-m", "everstep", "update", job.run_dir, "--", "--log-params-norm"
        updated = subprocess.run(command, capture_output=True, text=True)
    assert updated.returncode == 0, updated.stdout + updated.stderr
    assert "--log-params-norm" in updated.stdout
    assert ".py" not in updated.stdout
