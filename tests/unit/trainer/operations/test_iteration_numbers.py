"""Commands on a running Megatron job count iterations as Megatron's log does."""

import json
import shutil
from pathlib import Path

import pytest
from journals import complete
from typer.testing import CliRunner

from everstep.elastic.protocol.journal.job import ProfileEntry
from everstep.elastic.protocol.profiles import ProfileRequested
from everstep.elastic.run_files.run_dir import JOURNAL
from everstep.trainer.cli.main import app
from everstep.trainer.operations.profile import ProfileProgress
from everstep.trainer.operations.running_job import RunningJob

CONFIG = Path(__file__).parents[3] / "released/1b928f8/megatron_loop/run/config.yaml"


@pytest.fixture
def run_dir(tmp_path):
    shutil.copy(CONFIG, tmp_path)
    (tmp_path / JOURNAL).write_text(json.dumps(complete({"at": 1.0, "event": "start"})) + "\n")
    return tmp_path


def test_inject_names_the_iteration_and_the_value_to_give(run_dir):
    command = ["inject", str(run_dir), "sigkill", "--slot", "0.0", "--at-step", "0", "--yes"]
    said = CliRunner().invoke(app, command).stderr
    assert "which is in iteration 1." in said
    assert "already in iteration 1. Give a number above 0." in said


def test_profile_names_the_recorded_iterations(run_dir, monkeypatch, capsys):
    written = ProfileEntry(
        id=1, generation=0, member="", rank=0, state="written", first_step=20, steps=3
    )
    monkeypatch.setattr(RunningJob, "request", lambda job, _request: job.listener(written))
    progress = ProfileProgress(RunningJob(run_dir), 60)
    progress.ask(ProfileRequested(1, 0, (0,), 20, 3))
    progress.conclude()
    assert "iterations 21 to 23" in capsys.readouterr().out
