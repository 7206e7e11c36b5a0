"""A Bridge job logs to a real MLflow store, and keeps its run there."""

import os
import sqlite3
import sys
from contextlib import closing
from importlib.machinery import PathFinder

import pytest

from tests.add_ons import add_on, how_to_install
from tests.megatron.support.bridge_jobs import run_recipe
from tests.megatron.support.jobs import kill

pytestmark = pytest.mark.chaos


def test_one_run_has_every_iteration_after_two_recoveries_and_going_back_starts_another(
    tmp_path, monkeypatch
):
    packages = str(add_on("mlflow"))
    assert PathFinder.find_spec("mlflow", [packages, *sys.path]), how_to_install("mlflow")
    monkeypatch.setenv("PYTHONPATH", f"{os.environ['PYTHONPATH']}:{packages}")
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setenv("MLFLOW_TRACKING_URI", f"sqlite:///{tmp_path}/store.db")
    logs = """logger.mlflow_experiment='tests' logger.mlflow_run_name='one'
    logger.mlflow_log_artifacts=False"""

    def stored(query):
        with closing(sqlite3.connect(tmp_path / "store.db")) as store:
            return store.execute(query).fetchall()

    # The last rank first outlives its plan, and then dies.
    faults = [kill(2, "backward", 0), kill(4, "backward", 1)]
    job = run_recipe(tmp_path, logs, gpus=3, spares=1, faults=faults)

    assert job.run.summary["outcome"] == "completed", job.run.output
    assert len(job.entries("failure")) == 2 and len(job.entries("plan")) == 3
    assert [each["kept_ranks"] for each in job.entries("ranks_kept")] == [1, 1]
    assert stored("SELECT name, status FROM runs") == [("one", "FINISHED")]
    losses = dict(
        stored("SELECT step, value FROM metrics WHERE key = 'lm loss' ORDER BY timestamp")
    )
    assert losses == pytest.approx({it["step"] + 1: it["loss"] for it in job.run.steps})

    run_recipe(tmp_path, logs, "checkpoint.ckpt_step=3", gpus=2)

    firsts = "SELECT MIN(step) FROM metrics WHERE key = 'lm loss' GROUP BY run_uuid ORDER BY 1"
    assert stored(firsts) == [(1,), (4,)]
