"""Jobs whose launcher is a new process, so that their imports begin before the job does."""

import json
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
if os.environ["TORCHELASTIC_RUN_ID"] != "read":
    assert "megatron.training" in sys.modules
sys.path.insert(0, {str(FOCAL.parent)!r})
runpy.run_path({str(FOCAL)!r}, run_name="__main__")
"""
FLAGS = (*TINY, "--train-iters 8")
SAVES = "--save saved --load saved --save-interval 100 --exit-interval 4"


def run(job, options=""):
    """Run one launch, and return its output."""
    settings = " ".join(f"--set {each}" for each in SETTINGS)
    line = f"megatron --nproc-per-node 2 --run-dir {job.run_dir} {settings} {options} train.py"
    shell = ("sh", "-c", 'exec "$@" >output 2>&1', "sh", sys.executable, "-m", "everstep")
    with launch(" ".join((line, *FLAGS, SAVES)).split(), shell) as host:
        host.process.wait()
    return (job.folder / "output").read_text()


@pytest.mark.chaos
def test_a_job_that_imports_and_reads_once_has_stock_losses(stock, tmp_path, monkeypatch):
    expected = stock(*FLAGS, ranks=2).losses
    for name, value in (variables(2) | SECRETS | {"CUDA_DEVICE_MAX_CONNECTIONS": "1"}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "faults.yaml").write_text(json.dumps([kill(6, "backward", 1, 0, heal_at_step=0)]))
    job = Job(tmp_path)
    with no_harm(tmp_path, job.run_dir.name, SAVES):
        assert "Reading" in run(job)
        assert "Reading" not in run(job, "--faults faults.yaml")
    assert len(job.entries("plan")) == 3
    assert [line["loss"] for line in job.steps()] == expected
    assert not job.entries("fork_server_lost")
    assert "cannot share" not in (job.run_dir / "logs/fork_server.log").read_text()
