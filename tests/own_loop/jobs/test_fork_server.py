"""A job's fork server is killed. Workers continue, and a new server replaces failed ones."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml

from tests.own_loop.jobs.checks import check_like_calm
from tests.support.launcher import SMALL_JOB, Run, launch

pytestmark = pytest.mark.chaos


@pytest.mark.parametrize(
    ("kind", "log"),
    [
        ("memory", "fork_server.log"),
        ("etcd", "fork_server1"),
    ],
)
def test_a_killed_fork_server_costs_nobody_a_step(
    kind: str, log: str, tmp_path: Path, calm_run: Callable[[str], Run]
) -> None:
    config = tmp_path / "job.yaml"
    config.write_text(yaml.safe_dump(SMALL_JOB))
    arguments = ["run", str(config), "--run-dir", str(tmp_path / "run")]
    with launch([*arguments, "--set", f"store.kind={kind}"]) as started:
        started.wait_for_line("step 10/")
        os.kill(started.writer(log), signal.SIGKILL)
        started.wait_for_line("The fork server of node1 exited (process killed by SIGKILL)")
        # Its device has to wait until the next one has done its imports.
        os.kill(started.worker(node=1, index=2), signal.SIGKILL)
        output = started.output.read()
        run = Run(tmp_path / "run", started.process.wait(), output, started.left_over())
    check_like_calm(run, calm_run("float64"), tolerance=1e-9, failures=1)
    (failure,) = (entry for entry in run.journal if entry["event"] == "failure")
    assert failure["device"] == "node1/2"
    assert run.summary["generations"] >= 2
