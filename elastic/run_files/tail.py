"""Following a run's files as they grow, for a process that only reads them."""

from __future__ import annotations

import logging
import math
import os
import threading
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO

from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import FaultInjectedEntry
from everstep.elastic.run_files.lines import (
    MAX_LINE_BYTES,
    RECENT_LINES,
    DamagedFile,
    decoder_of,
    lines_backward,
    parse,
    read_backward,
    too_long,
)
from everstep.elastic.run_files.polling import Changes
from everstep.elastic.run_files.run_dir import JOURNAL, STEPS, TRAINED
from everstep.elastic.run_files.steps import WrittenStep
from everstep.elastic.run_files.time_breakdown import StepLine
from everstep.elastic.run_files.trained import TrainedFile

QUIET_SECONDS = {STEPS: math.inf, JOURNAL: 10.0, TRAINED: 10.0}
"""The longest time for which the cache of an NFS client may hide new lines from the output. The
steps are also read whenever the journal is."""
KNOWN_BYTES = 64
"""The number of bytes at the end of a line by which the line is recognized. They suffice because
they contain timestamps."""
PART_BYTES = 256 << 10

_log = logging.getLogger(__name__)


def bytes_before(path: Path, offset: int) -> bytes:
    """Return the bytes by which a reader recognizes its place in a file. Raises OSError."""
    if not offset:
        return b""
    with path.open("rb") as file:
        file.seek(max(0, offset - KNOWN_BYTES))
        return file.read(min(offset, KNOWN_BYTES))


class Tail:
    """A reader of the complete lines that are appended to a JSONL file after `offset`.

    Each line is decoded as `kind`: `dict`, a struct, or `JournalEntry` for any event. If lines that
    it has read are removed, the reader continues after the last line that `is_known`, or else from
    the first line.
    """

    def __init__(
        self,
        path: Path,
        offset: int = 0,
        kind: type = dict,
        is_known: Callable[[Any], bool] = lambda _: False,
    ) -> None:
        self._is_known = is_known
        self._skips_to_end = False
        self._path = path
        self._kind = kind
        self._decoder = decoder_of(kind)
        self._is_in_long_line = False
        self.has_more = False
        """Whether the last part that was read has stopped short of the file's end."""
        self.offset = offset
        """The number of bytes that have been read."""
        # The last bytes before the offset. If they change, lines have been removed.
        self.last = bytes_before(path, offset)

    @classmethod
    def from_end(
        cls, path: Path, kind: type, is_known: Callable[[Any], bool] = lambda _: False
    ) -> Tail:
        """Return a reader of the lines that are appended from now on."""
        tail = cls(path, 0, kind, is_known)
        tail._skips_to_end = True
        # If the storage fails now, the first read that works finds the end.
        tail.read()
        return tail

    def read(self) -> list[Any]:
        """Return the file's new lines except damaged ones, or [] if the file cannot be read."""
        lines = self.read_part(PART_BYTES)
        while self.has_more:
            lines += self.read_part(PART_BYTES)
        return lines

    def read_part(self, part_bytes: int) -> list[Any]:
        """Do what `read` does for only that many bytes, plus the rest of the last line."""
        self.has_more = False
        try:
            with self._path.open("rb") as file:
                if self._skips_to_end:
                    self.offset, self.last = _after_last(file, lambda _: True)
                    self._skips_to_end = False
                    return []
                size = file.seek(0, os.SEEK_END)
                file.seek(max(0, self.offset - len(self.last)))
                if size < self.offset or file.read(len(self.last)) != self.last:
                    self.offset, self.last = _after_last(file, self._is_known_line)
                    file.seek(self.offset)
                added = file.read(part_bytes)
                if len(added) == part_bytes:
                    added += file.readline(MAX_LINE_BYTES)
        except FileNotFoundError:
            self._skips_to_end = False
            return []
        except OSError:
            return []
        whole = added[: added.rfind(b"\n") + 1]
        is_too_long = len(added) - len(whole) >= MAX_LINE_BYTES
        if is_too_long and not self._is_in_long_line:
            _log.warning("%s", too_long(f"{self._path}, byte {self.offset + len(whole)}"))
        self._is_in_long_line = is_too_long
        self.has_more = bool(whole or is_too_long) and self.offset + len(added) < size
        consumed = added if is_too_long else whole
        self.offset += len(consumed)
        self.last = (self.last + consumed[-KNOWN_BYTES:])[-KNOWN_BYTES:]
        try:
            return self._decoder.decode_lines(whole)
        except (ValueError, RecursionError):
            read: list[Any] = []
            for line in whole.splitlines():
                with suppress(DamagedFile):
                    read.append(parse(line, self._kind, ""))
            return read

    def _is_known_line(self, line: bytes) -> bool:
        try:
            return self._is_known(parse(line, self._kind, ""))
        except DamagedFile:
            return False


def _after_last(file: BinaryIO, matches: Callable[[bytes], bool]) -> tuple[int, bytes]:
    """Return the offset after the last complete line that matches, and the bytes before it."""
    for offset, line in lines_backward(file):
        if line.endswith(b"\n") and matches(line):
            return offset + len(line), line[-KNOWN_BYTES:]
    return 0, b""


class RunTail:
    """A reader that passes a run's new journal entries and step lines to a listener.

    Other processes thus get the same stream as the listener in the leader's own process.
    """

    def __init__(self, run_dir: Path, listener: Callable[[JournalEntry | StepLine], None]) -> None:
        self._journal = Tail.from_end(run_dir / JOURNAL, JournalEntry, self._is_delivered)
        self._steps = Tail.from_end(run_dir / STEPS, dict, self._is_old)
        self._listener = listener
        entries = islice(read_backward(run_dir / JOURNAL, JournalEntry), 1)
        self._delivered = deque(entries, maxlen=RECENT_LINES)
        lines = read_backward(run_dir / STEPS, WrittenStep)
        self._newest = next(((line.generation, line.step) for line in lines), (0, -1))
        self._trained = TrainedFile(run_dir)
        self._changes = {
            name: Changes([run_dir / name], seconds) for name, seconds in QUIET_SECONDS.items()
        }
        self._delivering = threading.Lock()
        self._reached = 0, -1
        self.fired: set[int] = set()
        """The ids of the injected faults that the delivered entries report as fired."""

    @property
    def reached(self) -> int:
        """The newest step that was delivered, committed or not, or -1."""
        return self._reached[1]

    def deliver_if_changed(self) -> None:
        """Do as `deliver`, but only rarely open a file that looks the same."""
        with self._delivering:
            names = {name for name, changes in self._changes.items() if changes.are_likely()}
            # An event must not overtake the steps before it.
            self._deliver(names | {STEPS} if JOURNAL in names else names)

    def deliver(self) -> None:
        """Pass the new step lines and journal entries to the listener. Any thread may call this."""
        with self._delivering:
            self._deliver(self._changes)

    def _deliver(self, names: Collection[str]) -> None:
        for step in self._steps.read() if STEPS in names else ():
            if not self._is_old(step):
                self._newest = step["generation"], step["step"]
                self._reached = max(self._newest, self._reached)
                self._listener(step)
        for entry in self._journal.read() if JOURNAL in names else ():
            self._delivered.append(entry)
            if isinstance(entry, FaultInjectedEntry):
                self.fired.add(entry.fault)
            self._listener(entry)
        for notice in self._trained.read() if TRAINED in names else ():
            self._reached = max(self._reached, (notice.generation, notice.step))
            self._listener(notice)

    def _is_old(self, line: StepLine) -> bool:
        return (line["generation"], line["step"]) <= self._newest

    def _is_delivered(self, entry: JournalEntry) -> bool:
        return entry in self._delivered
