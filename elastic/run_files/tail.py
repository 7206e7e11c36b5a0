"""What is added to a run's files, for a process that only reads them."""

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

KNOWN_BYTES = 64
"""Enough of the end of a line to tell it from others: it has times, or how long something took."""


class Tail:
    """The whole lines of a JSONL file added since the last read, the first time since `offset`.

    If lines were removed that were read, it begins again with the first one. Each is given as
    `kind`: `dict`, a struct, or `JournalEntry` for any event.
    """

    def __init__(self, path: Path, offset: int = 0, kind: type = dict) -> None:
        self._path, self._kind = path, kind
        self._decoder: msgspec.json.Decoder[Any] = (
            ENTRY_DECODER if kind is JournalEntry else msgspec.json.Decoder(kind)
        )
        self.offset = offset
        """How far the file was read."""
        # The last bytes before the offset: if they are not there any more, nor are the lines.
        self.last = b""
        if offset:
            with path.open("rb") as file:
                file.seek(max(0, offset - KNOWN_BYTES))
                self.last = file.read(min(offset, KNOWN_BYTES))

    def read(self, part_bytes: int = -1) -> list[Any]:
        """The lines that are new; none while the file cannot be read. Damaged ones are left out.

        With `part_bytes`, it ends with the line in which so many bytes are read.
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
    """Passes the entries and steps that are added to a run's files from now on to a listener, as
    the recorder does in its own process."""

    def __init__(self, run_dir: Path, listener: Listener) -> None:
        self._journal, self._steps = (
            Tail(path, path.stat().st_size if path.exists() else 0, kind)
            for path, kind in ((run_dir / JOURNAL, JournalEntry), (run_dir / STEPS, dict))
        )
        self._listener = listener
        lines = read_lines(run_dir / STEPS, WrittenStep, on_damage=lambda _: None)
        self._newest = max(((line.generation, line.step) for _, line in lines), default=(0, -1))
        self.committed = -1
        """The last step that is written; -1: none."""
        self.struck: set[int] = set()
        """The injected faults that the journal has."""

    def deliver(self) -> None:
        """Pass on what is new."""
        for step in self._steps.read():
            # A job that goes back to a checkpoint takes lines back, so the file is written anew.
            if (newest := (step["generation"], step["step"])) > self._newest:
                self._newest, self.committed = newest, step["step"]
                self._listener(step)
        for entry in self._journal.read():
            if isinstance(entry, FaultInjectedEntry):
                self.struck.add(entry.fault)
            self._listener(entry)
