"""Planted bugs in how a run's files are written and read: each is found where the disk fails."""

from __future__ import annotations

import io
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from random_faults import Kind
from violations import assert_found

from everstep.elastic.protocol.journal.encoding import ENTRY_DECODER
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.run_files import lines
from everstep.elastic.run_files.writer import LineWriter


def test_a_torn_line_that_is_taken_for_the_end_of_the_world_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def strict(path: Path, kind: type[Any], *_: object) -> Iterator[tuple[int, Any]]:
        if path.exists():
            decoder = ENTRY_DECODER if kind is JournalEntry else msgspec.json.Decoder(kind)
            yield from enumerate(map(decoder.decode, path.open("rb")), 1)

    monkeypatch.setattr("everstep.elastic.run_files.journal.read_lines", strict)
    # Every new leader raises.
    assert_found(monkeypatch, "^DecodeError", Kind.FILL_DISK, Kind.LEADER_KILL)


def test_a_write_whose_result_nobody_looks_at_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def careless(file: io.RawIOBase, content: bytes) -> None:
        file.write(content)

    monkeypatch.setattr(lines, "_write", careless)
    assert_found(monkeypatch, "is torn|the files have the steps|lacks", Kind.FILL_DISK)


def test_a_position_ahead_of_lines_that_wait_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LineWriter, "since", None)
    assert_found(monkeypatch, "the files have the steps", Kind.FILL_DISK, Kind.LEADER_KILL)


def test_a_late_report_that_is_written_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("everstep.elastic.run_files.steps.is_void", lambda *_: False)
    assert_found(monkeypatch, "was taken back by|the files have the steps", Kind.LOSE_NODES)
