"""Entries and steps in the order of their times, however the files are read and rewritten."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from journals import complete, event_of

from everstep.elastic.run_files import run_reader
from everstep.elastic.run_files.run_reader import RunReader

Entries = list[dict[str, Any]]


def entry(event: str, at: float, **kwargs: Any) -> dict[str, Any]:
    return complete({"event": event, "at": at, **kwargs})


def step(number: int, at: float, generation: int = 1) -> dict[str, Any]:
    return {"step": number, "generation": generation, "at": at, "note": "x" * 50}


def write(path: Path, lines: Entries) -> None:
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))


def seen(reader: RunReader) -> list[tuple[str, float]]:
    return [(event_of(line), line.at) for line in reader.read()]


@pytest.mark.parametrize("part_bytes", [1, 100, 1 << 20])
def test_both_files_are_merged_by_time(
    tmp_path: Path, part_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_reader, "PART_BYTES", part_bytes)
    reader = RunReader(tmp_path)
    assert seen(reader) == []
    journal = [entry("start", 1.0), entry("plan", 2.0, generation=1), entry("finish", 9.0)]
    write(tmp_path / "journal.jsonl", journal)
    write(tmp_path / "steps.jsonl", [step(n, 3.0 + 2 * n) for n in range(4)])
    assert seen(reader) == [
        ("start", 1.0), ("plan", 2.0), ("step", 3.0), ("step", 5.0), ("step", 7.0), ("step", 9.0),
        ("finish", 9.0),
    ]  # fmt: skip
    assert seen(reader) == []


def test_steps_that_are_taken_again_come_again_and_others_do_not(tmp_path: Path) -> None:
    journal = [entry("plan", 1.0, generation=1)]
    write(tmp_path / "journal.jsonl", journal)
    write(tmp_path / "steps.jsonl", [step(n, 2.0 + n) for n in range(5)])
    reader = RunReader(tmp_path)
    assert len(seen(reader)) == 6
    # The job goes back to step 2, and the lines from there on are removed.
    write(tmp_path / "journal.jsonl", [*journal, entry("taken_back", 10.0, step=2, generation=2)])
    write(tmp_path / "steps.jsonl", [step(0, 2.0), step(1, 3.0), step(2, 11.0, 2)])
    assert seen(reader) == [("taken_back", 10.0), ("step", 11.0)]


def test_a_torn_last_line_is_left_until_it_is_whole(tmp_path: Path) -> None:
    path = tmp_path / "journal.jsonl"
    write(path, [entry("start", 1.0)])
    whole = json.dumps(entry("plan", 2.0, generation=1)) + "\n"
    with path.open("a") as file:
        file.write(whole[:10])
    reader = RunReader(tmp_path)
    assert seen(reader) == [("start", 1.0)]
    assert reader.torn == ("journal.jsonl",)
    with path.open("a") as file:
        file.write(whole[10:])
    assert seen(reader) == [("plan", 2.0)]
    assert reader.torn == ()


def test_a_leader_whose_clock_is_behind_or_ahead_does_not_mix_steps_and_plans(
    tmp_path: Path,
) -> None:
    journal = [entry("plan", 1.0, generation=1), entry("plan", 300.0, generation=2)]
    lines = [step(0, 2.0), step(1, 3.0), step(2, 4.0, 2), step(3, 5.0, 2)]
    write(tmp_path / "journal.jsonl", journal)
    write(tmp_path / "steps.jsonl", lines)
    found = [(event_of(line), line.generation) for line in RunReader(tmp_path).read()]
    assert found == [("plan", 1), ("step", 1), ("step", 1), ("plan", 2), ("step", 2), ("step", 2)]


def test_an_entry_is_passed_on_once_however_often_it_is_read(tmp_path: Path) -> None:
    path = tmp_path / "journal.jsonl"
    start, late = entry("start", 1.0), entry("quiesce", 2.0)
    write(path, [start, late])
    reader = RunReader(tmp_path)
    assert len(seen(reader)) == 2
    # The last line was taken back, as the disk reported an error, and another one took its place.
    write(path, [start, entry("plan", 2.0, generation=1)])
    assert seen(reader) == [("plan", 2.0)]


def test_lines_without_a_time_follow_the_one_before(tmp_path: Path) -> None:
    write(tmp_path / "journal.jsonl", [entry("plan", 1.0, generation=1), entry("finish", 9.0)])
    lines = [{"step": number, "generation": 1, "seconds": 2.0} for number in range(3)]
    write(tmp_path / "steps.jsonl", lines)
    assert seen(RunReader(tmp_path)) == [
        ("plan", 1.0), ("step", 3.0), ("step", 5.0), ("step", 7.0), ("finish", 9.0),
    ]  # fmt: skip
