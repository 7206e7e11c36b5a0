"""A buffer for the lines that are waiting to be written to a run's files.

A disk may be full, a directory unwritable or deleted, or a file system slow. Lines then wait here
in order until they can be written. Beyond `MAX_WAITING_BYTES`, the oldest step lines are dropped
first, and journal lines only when no step lines remain. Dropped lines are counted.

`write` may take long, so the leader calls it in a thread (`elastic.leader.background_writes`). All
other methods are called from the event loop.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from everstep.elastic.run_files.lines import LineFile

MAX_WAITING_BYTES = 16 * 1024 * 1024


@dataclass(frozen=True, slots=True, eq=False)
class WaitingLine:
    """A line of the journal or of steps.jsonl that is waiting to be written to `file`.

    If the line is lost, replaying the key-value store from revision `since` recreates it. `since`
    is None for a line that does not come from the store.
    """

    file: LineFile
    text: bytes
    since: int | None
    is_step: bool

    def write(self) -> None:
        """Append the line to its file. Raises OSError."""
        self.file.append(self.text)


@dataclass(frozen=True, slots=True, eq=False)
class WaitingCut:
    """A queued request to truncate `file` at the first line for which `is_first` returns True.

    The request waits in the same queue as the writes, so that lines queued after it are not
    removed.
    """

    file: LineFile
    is_first: Callable[[bytes], bool]

    def write(self) -> None:
        """Truncate the file. Raises OSError."""
        self.file.cut_before(self.is_first)


@dataclass(frozen=True, slots=True)
class Dropped:
    """The numbers of step lines and journal entries dropped because the buffer was full."""

    steps: int = 0
    entries: int = 0


class LineWriter:
    """A queue that accepts journal and step lines at any time, and writes them when it can."""

    def __init__(self, most_bytes: int = MAX_WAITING_BYTES) -> None:
        self._most_bytes = most_bytes
        self._lock = threading.Lock()
        self._lines: deque[WaitingLine | WaitingCut] = deque()
        self._bytes = 0
        self._newest_step: int | None = None
        self._dropped = Dropped()

    def __len__(self) -> int:
        """Return the number of buffered lines."""
        return len(self._lines)

    @property
    def since(self) -> int | None:
        """The key-value store revision from which all unwritten lines can be recreated, or None.

        The latest line of steps.jsonl always counts as unwritten, because it may turn out to be
        incomplete on disk.
        """
        with self._lock:
            lines = (item for item in self._lines if isinstance(item, WaitingLine))
            known = [self._newest_step, *(line.since for line in lines)]
        return min((revision for revision in known if revision is not None), default=None)

    def add(self, line: WaitingLine) -> None:
        """Add a line to the end of the queue."""
        with self._lock:
            self._lines.append(line)
            self._bytes += len(line.text)
            if self._bytes > self._most_bytes:
                self._drop()

    def add_cut(self, cut: WaitingCut) -> None:
        """Add the truncation of a file to the end of the write queue."""
        with self._lock:
            self._lines.append(cut)

    def write(self, may_go_on: Callable[[], bool]) -> None:
        """Write the buffered lines, as long as `may_go_on` returns True before each line.

        Raises OSError, in which case the remaining lines stay buffered.
        """
        while may_go_on() and (line := self._first()) is not None:
            line.write()
            with self._lock:
                # The queue is empty if `clear` was called meanwhile.
                if self._lines:
                    self._lines.popleft()
                    self._bytes -= _size(line)
                if isinstance(line, WaitingLine) and line.is_step:
                    self._newest_step = line.since

    def clear(self) -> None:
        """Discard all buffered lines."""
        with self._lock:
            self._lines.clear()
            self._bytes = 0

    def take_dropped(self) -> Dropped:
        """Return how many lines were dropped since the last call."""
        with self._lock:
            dropped = self._dropped
            self._dropped = Dropped()
        return dropped

    def _first(self) -> WaitingLine | WaitingCut | None:
        with self._lock:
            return self._lines[0] if self._lines else None

    def _drop(self) -> None:
        """Drop buffered lines until the buffer is only three quarters full.

        Freeing that much at once keeps calls rare, which matters because each call scans all lines.
        """
        excess = self._bytes - self._most_bytes * 3 // 4
        # The first line may be half written.
        first, *rest = self._lines
        dropped = {True: 0, False: 0}
        for is_step in (True, False):
            kept = []
            for line in rest:
                if excess > 0 and isinstance(line, WaitingLine) and line.is_step is is_step:
                    excess -= len(line.text)
                    self._bytes -= len(line.text)
                    dropped[is_step] += 1
                else:
                    kept.append(line)
            rest = kept
        self._lines = deque([first, *rest])
        before = self._dropped
        self._dropped = Dropped(before.steps + dropped[True], before.entries + dropped[False])


def _size(waiting: WaitingLine | WaitingCut) -> int:
    return len(waiting.text) if isinstance(waiting, WaitingLine) else 0
