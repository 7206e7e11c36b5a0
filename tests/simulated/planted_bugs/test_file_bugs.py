"""Planted bugs in how a run's files are written and read: each is found where the disk fails."""

from __future__ import annotations

import io
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from violations import first_violation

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
    assert first_violation(since=212)[0].startswith("DecodeError")


def test_a_write_whose_result_nobody_looks_at_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def careless(file: io.RawIOBase, content: bytes) -> None:
        file.write(content)

    monkeypatch.setattr(lines, "_write", careless)
    found = first_violation()[0]
    assert "is torn" in found or "the files have the steps" in found or "lacks" in found


def test_a_position_ahead_of_lines_that_wait_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LineWriter, "since", None)
    assert "the files have the steps" in first_violation(since=77)[0]
