"""Reads a worker's log in parts, and tells under which plan and when each line was printed.

A worker may be another rank in each plan, and its ranks mark where they start, train and leave
(`script_output.mark_of`). A file beside the log says when the lines of training were written. Only
Megatron's own timestamps date the others, and all lines of releases up to 0.8.
"""

from __future__ import annotations

import os
import re
from collections import deque
from contextlib import suppress
from datetime import datetime
from enum import IntEnum
from pathlib import Path
from typing import Final, NamedTuple

from everstep.elastic.linux.log_copier import MARK, POLL_SECONDS, TIMES_SUFFIX
from everstep.elastic.run_files.script_output import LEAVES, TRAINS

PART_BYTES: Final = 64 << 10
"""The number of bytes read from a file at once. A longer line is split."""
ZONE_SECONDS: Final = 900
"""Any two time zones differ by a multiple of this."""

_TIME: Final = re.compile(rb"(\d{10}\.\d{3}) (\d+)\n")
_TIMESTAMP: Final = re.compile(
    r"(?: *\[|\[[^\]]*\] datetime: )(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d(\.\d+)?)"
)


class Phase(IntEnum):
    """What a rank does under a plan, in order."""

    STARTING = 0
    TRAINING = 1
    LEAVING = 2


_PHASES: Final = {TRAINS: Phase.TRAINING, LEAVES: Phase.LEAVING}


class Moment(NamedTuple):
    """A point in a run. The plan and the phase come first, because the hosts' clocks differ."""

    generation: int
    phase: Phase
    at: float
    """The Unix time, or 0 if it is unknown."""


class Line(NamedTuple):
    """A line of a log, without its line break."""

    moment: Moment
    text: str
    mark: str
    """The rank's mark that follows `text`, which is then empty unless a kill has cut it short."""


class RankLog:
    """A reader of the lines that a worker has printed under some of its plans."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._file = _GrowingFile(path)
        self._times = _Times(path.with_suffix(TIMES_SUFFIX))
        self._marks = _Marks(path)
        self._wanted: list[int] = []
        self._lines: deque[Line] = deque()
        self._moment: Moment | None = None

    def rank_in(self, generation: int) -> int | None:
        """Return the worker's rank in a plan, if the log says so. Ask for plans in their order."""
        mark = self._marks.first_from(generation)
        return mark.rank if mark and mark.generation == generation else None

    def want(self, generation: int) -> None:
        """Include the lines of this plan, which must be later than those included so far."""
        self._wanted.append(generation)

    def peek(self, *, is_whole: bool) -> Line | None:
        """Return the next line, if there is one yet. With `is_whole`, it needs no line break."""
        while self._lines or self._read_part(is_whole):
            line = self._lines[0]
            if line.moment.generation > self._wanted[-1]:
                return None
            if line.moment.generation in self._wanted:
                return line
            self._lines.popleft()
        return None

    def pop(self) -> Line:
        """Remove and return the line that `peek` has returned."""
        return self._lines.popleft()

    def _read_part(self, is_whole: bool) -> bool:
        lines = self._file.read(is_whole=is_whole)
        if not lines:
            return False
        generation, phase, at = self._moment or self._beginning()
        end = self._file.offset - sum(map(len, lines))
        written = self._times.up_to(self._file.offset)
        for line in lines:
            end += len(line)
            mark = MARK.search(line)
            if mark:
                generation = int(mark[3])
                phase = _PHASES.get(mark[2].decode(), Phase.STARTING)
                at = 0.0
            text = line[: mark.start() if mark else None].decode(errors="replace").rstrip("\n")
            while written and written[0].end < end:
                written.popleft()
            is_timed = written and phase is Phase.TRAINING and not mark
            printed_at = _printed_at(text, written[0].at if is_timed else None)
            # A timestamp from another time zone may lie in the future.
            at = max(at, min(printed_at, self._file.changed_at))
            moment = Moment(generation, phase, at)
            self._lines.append(Line(moment, text, mark[0].decode().rstrip() if mark else ""))
        self._moment = moment
        return True

    def _beginning(self) -> Moment:
        """What a worker prints before its first rank, as in imports, counts for that rank."""
        first = _Marks(self.path).first_from(0)
        generation = min(self._wanted[0], first.generation) if first else self._wanted[0]
        return Moment(generation, Phase.STARTING, 0.0)


def _printed_at(text: str, written_at: float | None) -> float:
    """Return when a line was printed, or 0 if nothing says so."""
    found = _TIMESTAMP.match(text)
    stamp = 0.0
    if found:
        with suppress(ValueError, OverflowError):
            # Megatron names no time zone, so this assumes the reader's.
            stamp = datetime.fromisoformat(found[1]).timestamp()
    if written_at is None:
        return stamp
    if found and found[2] and stamp:
        # Rank 0 announces a save just after the last rank's iteration, and both are written later.
        delay = (written_at - stamp + 1) % ZONE_SECONDS - 1
        return written_at - delay
    return written_at - POLL_SECONDS


class _GrowingFile:
    """A reader of a file's lines that holds no descriptor, since a run has thousands of logs."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.offset = 0
        self.changed_at = 0.0

    def read(self, *, is_whole: bool = False) -> list[bytes]:
        """Return some further lines, or none if the file has no more or cannot be read."""
        try:
            with self._path.open("rb") as file:
                status = os.fstat(file.fileno())
                if status.st_size < self.offset:
                    self.offset = 0  # The file was emptied.
                file.seek(self.offset)
                part = file.read(PART_BYTES)
        except OSError:
            return []
        lines = [line + b"\n" for line in part.split(b"\n")]
        rest = lines.pop()[:-1]
        if rest and not lines and (is_whole or len(rest) == PART_BYTES):
            lines = [rest]
        self.offset += sum(map(len, lines))
        self.changed_at = status.st_mtime
        return lines


class _Mark(NamedTuple):
    rank: int
    generation: int


class _Marks:
    """A reader of only the marks in a log."""

    def __init__(self, path: Path) -> None:
        self._file = _GrowingFile(path)
        self._marks: deque[_Mark] = deque()

    def first_from(self, generation: int) -> _Mark | None:
        """Return the first mark of this plan or a later one, and forget those before it."""
        while True:
            while self._marks and self._marks[0].generation < generation:
                self._marks.popleft()
            if self._marks:
                return self._marks[0]
            lines = self._file.read()
            if not lines:
                return None
            found = MARK.finditer(b"".join(lines))
            self._marks.extend(_Mark(int(mark[1]), int(mark[3])) for mark in found)


class _Write(NamedTuple):
    at: float
    end: int


class _Times:
    """A reader of the file that says when a log has reached which size."""

    def __init__(self, path: Path) -> None:
        self._file = _GrowingFile(path)
        self._writes: deque[_Write] = deque()

    def up_to(self, end: int) -> deque[_Write]:
        """Return the writes at least up to this offset. The caller removes those it has used."""
        while not self._writes or self._writes[-1].end < end:
            lines = self._file.read()
            if not lines:
                break
            # A full disk leaves torn lines.
            whole = filter(None, map(_TIME.fullmatch, lines))
            self._writes.extend(_Write(float(found[1]), int(found[2])) for found in whole)
        return self._writes
