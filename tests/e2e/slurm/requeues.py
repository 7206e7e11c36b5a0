"""Holds, releases and watches jobs that Slurm requeues."""

import os
from functools import partial

import pytest

from tests.e2e.slurm.batch_scripts import FLAGS
from tests.e2e.torchrun.jobs import Job, until
from tests.emulator.environment import variables
from tests.gpu.stock_megatron.oracle import connections, words
from tests.support.launcher import EVERSTEP

CHECK = """import os

def fans():
    return not os.path.exists(f"{os.path.dirname(__file__)}/{os.environ['SLURMD_NODENAME']}.broken")
"""


def with_hold(script):
    """Keep a requeued job pending until `start_again`, so that a test can look at it."""
    return script.replace("in $changes", "in ${changes/now+10/now+120}")


def ends(slurm, job, number):
    """State, exit code and restarts, once nothing of the job runs."""

    def outcome():
        # Slurm also shows passing states, such as SIGNALING while it delivers the notice.
        found = slurm.job(number)
        if found["JobState"] in (
            "PENDING",
            "COMPLETED",
            "FAILED",
            "CANCELLED",
            "NODE_FAIL",
            "TIMEOUT",
        ):
            return tuple(found[name] for name in ("JobState", "ExitCode", "Restarts"))
        return None

    until(outcome, job.logs)
    until(lambda: not slurm.tasks(0, 1, 2), lambda: slurm.tasks(0, 1, 2))
    return until(outcome, job.logs)


def check_failed_for_good(slurm, number):
    """sacct shows the job as failed, and a job that needs its success can never start."""
    states = partial(slurm, "sacct", "--completion", "-n", "-j", number, "-o", "state")
    until(lambda: states().endswith("FAILED"), states)
    later = slurm("sbatch", "--parsable", f"--dependency=afterok:{number}", "--wrap=true")
    until(lambda: slurm.job(later)["Reason"] == "DependencyNeverSatisfied")


def start_again(slurm, number):
    slurm("scontrol", "update", f"JobId={number}", "TimeLimit=60")
    slurm.shorten_hold(number)
    until(lambda: slurm.job(number)["JobState"] != "PENDING", lambda: slurm.job(number))


@pytest.fixture
def job(slurm, tmp_path):
    """A run that is far from its end. A file NODE.broken fails the health check of a node."""
    (tmp_path / "site_checks.py").write_text(CHECK)
    fatal = "{name: no fans, severity: fatal, scope: node, kind: host}"
    (tmp_path / "policy.yaml").write_text(f"conditions: {{check_failed: {fatal}}}")
    slurm.environment |= variables(1) | connections()
    slurm.environment |= {
        "PATH": f"{EVERSTEP.parent}:{os.environ['PATH']}",
        "PYTHONPATH": f"{slurm.environment['PYTHONPATH']}:{tmp_path}",
        "ARGS": " ".join(words(*FLAGS, "--train-iters 100000")),
    }
    return Job(tmp_path)


def wait_for_steps(job):
    before = len(job.steps())
    until(lambda: len(job.steps()) > before, job.logs, 600)
