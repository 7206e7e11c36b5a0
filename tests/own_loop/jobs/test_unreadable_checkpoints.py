"""A job on everstep's loop resumes from a checkpoint whose first read fails."""

import errno
import os
import sys
from functools import partial

import pytest

from tests.support.launcher import run_job

pytestmark = pytest.mark.chaos

SETTINGS = (
    "cluster.nodes=1",
    "cluster.devices_per_node=2",
    "parallel.tensor=1",
    "checkpoint.every_steps=2",
    "train.decay_steps=6",
)


def fail_one_read(marker):
    def audit(event, given):
        if event == "open" and str(given[0]).endswith(".distcp") and not marker.exists():
            marker.touch()
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(given[0]))

    sys.addaudithook(audit)


def test_a_read_error_costs_no_step(tmp_path):
    run_job(tmp_path, overrides=[*SETTINGS, "train.steps=4"])
    patches = [partial(fail_one_read, tmp_path / "failed")]
    run = run_job(tmp_path, overrides=[*SETTINGS, "train.steps=6"], patches=patches)
    assert run.exit_code == 0 and "cannot read the checkpoint" in run.output, run.output
    assert [entry["resume_step"] for entry in run.journal if entry["event"] == "plan"] == [0, 4, 4]
    assert run.summary["failures"] == []
