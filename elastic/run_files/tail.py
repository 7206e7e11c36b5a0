"""Following a run's files as they grow, for a process that only reads them."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from everstep.elastic.protocol.journal.encoding import ENTRY_DECODER
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import FaultInjectedEntry
from everstep.elastic.run_files.journal import Listener, WrittenStep
from everstep.elastic.run_files.lines import DamagedFile, parse, read_lines
from everstep.elastic.run_files.run_dir import JOURNAL, STEPS
from everstep.elastic.run_files.trained import TrainedFile

KNOWN_BYTES = 64
"""The number of bytes at the end of a line by which the line is recognized. They suffice because
they contain timestamps."""


class Tail:
    """A reader of the complete lines that are appended to a JSONL file after `offset`.

    If lines that it has read are removed, the reader starts again from the first line. Each line is
    decoded as `kind`: `dict`, a struct, or `JournalEntry` for any event.
    """

    def __init__(self, path: Path, offset: int = 0, kind: type = dict) -> None:
        self._path, self._kind = path, kind
        self._decoder: msgspec.json.Decoder[Any] = (
            ENTRY_DECODER if kind is JournalEntry else msgspec.json.Decoder(kind)
        )
        self.offset = offset
        """The number of bytes that have been read."""
        # The last bytes before the offset. If they change, lines have been removed.
        self.last = b""
        if offset:
            with path.open("rb") as file:
                file.seek(max(0, offset - KNOWN_BYTES))
                self.last = file.read(min(offset, KNOWN_BYTES))

    def read(self, part_bytes: int = -1) -> list[Any]:
        """Return the file's new lines except damaged ones, or [] if the file cannot be read.

        With `part_bytes`, read only that many bytes, plus the rest of the last line.
        """
        try:
            with self._path.open("rb") as file:
                is_shorter = file.seek(0, os.SEEK_END) < self.offset
                file.seek(max(0, self.offset - len(self.last)))
                if is_shorter or file.read(len(self.last)) != self.last:
                    self.offset, self.last = file.seek(0), b""
                added = file.read(part_bytes)
                if len(added) == part_bytes:
                    added += file.readline()
        except OSError:
            return []
        whole = added[: added.rfind(b"\n") + 1]
        self.offset += len(whole)
        self.last = (self.last + whole[-KNOWN_BYTES:])[-KNOWN_BYTES:]
        try:
            return self._decoder.decode_lines(whole)
        except (ValueError, RecursionError):
            read: list[Any] = []
            for line in whole.splitlines():
                with suppress(DamagedFile):
                    read.append(parse(line, self._kind, ""))
            return read


class RunTail:
    """A reader that passes a run's new journal entries and step lines to a listener.

    Other processes thus get the same stream as the listener in the leader's own process.
    """

    def __init__(self, run_dir: Path, listener: Listener) -> None:
        self._journal, self._steps = (
            Tail(path, path.stat().st_size if path.exists() else 0, kind)
            for path, kind in ((run_dir / JOURNAL, JournalEntry), (run_dir / STEPS, dict))
        )
        self._listener = listener
        lines = read_lines(run_dir / STEPS, WrittenStep, on_damage=lambda _: None)
        self._newest = max(((line.generation, line.step) for _, line in lines), default=(0, -1))
        self._trained = TrainedFile(run_dir)
        self._reached = 0, -1
        self.fired: set[int] = set()
        """The ids of the injected faults that the delivered entries report as fired."""

    @property
    def reached(self) -> int:
        """The newest step that was delivered, committed or not, or -1."""
        return self._reached[1]

    def deliver(self) -> None:
        """Pass the new step lines and journal entries to the listener."""
        for step in self._steps.read():
            # A rollback removes lines, after which the file is read again from its start.
            if (newest := (step["generation"], step["step"])) > self._newest:
                self._newest, self._reached = newest, max(newest, self._reached)
                self._listener(step)
        for entry in self._journal.read():
            if isinstance(entry, FaultInjectedEntry):
                self.fired.add(entry.fault)
            self._listener(entry)
        for notice in self._trained.read():
            self._reached = max(self._reached, (notice.generation, notice.step))
            self._listener(notice)
