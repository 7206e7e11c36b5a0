"""The wall clock is set by ten minutes in the middle of something, and nobody takes it for time."""

from __future__ import annotations

import json
import os
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.launcher import SMALL_JOB, launch, wait_for_file

pytestmark = pytest.mark.chaos

SET_BY_SECONDS = 600.0
SetClock = Callable[[float], None]


@pytest.fixture
def set_clock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SetClock:
    """Puts the wall clocks of the processes that are started from now on ahead."""
    file = tmp_path / "clock"
    file.write_bytes(struct.pack("d", 0.0))
    folder = str(Path(__file__).parents[2] / "support/wall_clock")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([folder, os.environ.get("PYTHONPATH", "")]))
    monkeypatch.setenv("EVERSTEP_TEST_CLOCK", str(file))

    def put_ahead(seconds: float) -> None:
        with file.open("r+b") as content:
            content.write(struct.pack("d", seconds))

    return put_ahead


def arguments(folder: Path, *faults: dict[str, Any]) -> list[str]:
    """Of a job of four workers that strikes itself with `faults`."""
    small = {
        "cluster": {"nodes": 2, "devices_per_node": 2},
        "parallel": {"tensor": 2, "replicas": 2},
        "train": {**SMALL_JOB["train"], "steps": 8},
    }
    (folder / "job.yaml").write_text(yaml.safe_dump({**SMALL_JOB, **small}))
    (folder / "faults.yaml").write_text(yaml.safe_dump(list(faults)))
    given = ["run", str(folder / "job.yaml"), "--run-dir", str(folder / "run")]
    return [*given, "--faults", str(folder / "faults.yaml")] if faults else given


def lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def check_times(run: Path) -> None:
    """The clock was seen to be set, and no duration or time of the files has anything of it."""
    journal, steps = lines(run / "journal.jsonl"), lines(run / "steps.jsonl")
    (noted,) = [entry for entry in journal if entry["event"] == "wall_clock_set"]
    assert abs(noted["ahead_seconds"] - SET_BY_SECONDS) < 1.0
    assert journal[-1]["at"] - journal[0]["at"] < SET_BY_SECONDS
    assert all(0.0 < step["seconds"] < SET_BY_SECONDS for step in steps)


def test_workers_may_import_while_the_clock_is_set(tmp_path: Path, set_clock: SetClock) -> None:
    with launch(arguments(tmp_path)) as started:
        wait_for_file(tmp_path / "run" / "journal.jsonl")
        set_clock(SET_BY_SECONDS)
        output = started.output.read()
        assert started.process.wait() == 0, output
    check_times(tmp_path / "run")


def test_a_slow_survivor_is_awaited_though_the_clock_is_set(
    tmp_path: Path, set_clock: SetClock
) -> None:
    lost = {"at_step": 3, "phase": "forward", "target": {"replica": 1, "slot": 0}}
    slow = {"at_step": 3, "phase": "forward", "target": {"replica": 0, "slot": 0}}
    faults = {**slow, "kind": "slow", "args": {"seconds": 6}}, {**lost, "kind": "sigkill"}
    with launch(arguments(tmp_path, *faults)) as started:
        started.wait_for_line("node1/0 failed")
        set_clock(SET_BY_SECONDS)
        output = started.output.read()
        assert started.process.wait() == 0, output
    check_times(tmp_path / "run")
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    (failure,) = summary["failures"]
    assert summary["lost_steps"] == 0
    assert 0.0 < failure["detect_seconds"] < failure["recover_seconds"] < SET_BY_SECONDS
