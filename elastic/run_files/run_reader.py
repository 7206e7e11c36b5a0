"""A reader that merges a run's journal entries and step lines in time order as they are written.

Files are read in parts, so a run of a million steps needs no more memory than a short one. A step
line may be written slightly later than an entry with the same time, which callers can notice.

The clocks of hosts differ, so a new leader's entries may appear to be earlier or much later than
the steps that they follow. A step is therefore always ordered after the plan under which it ran,
and before the next plan.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from math import inf
from pathlib import Path
from typing import Any

import msgspec
from xxhash import xxh3_64_intdigest

from everstep.elastic.protocol.journal.encoding import EVENTS, encode_entry, entry_from_json
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry, TakenBackEntry
from everstep.elastic.run_files.lines import RECENT_LINES, read_backward
from everstep.elastic.run_files.run_dir import JOURNAL, STEPS
from everstep.elastic.run_files.tail import PART_BYTES, Tail
from everstep.elastic.run_files.time_breakdown import StepLine
from everstep.elastic.run_files.trained import TrainedFile

MAX_SKEW = 600.0
"""The largest expected difference between two hosts' clocks. Journal entries and steps that are
further apart are ordered by their times alone."""
# The fields read from a step line. The degrees are slow to decode, and are never shown.
# A struct is built in half the time of a dict, and this one supports `[name]`, `get` and `**`.
_Shown = msgspec.defstruct(
    "_Shown",
    [
        ("step", int),
        ("generation", int),
        ("at", Any, None),
        ("seconds", Any, 0.0),
        ("tokens", Any, 0),
        ("samples", Any, None),
        ("loss", Any, None),
        ("grad_norm", Any, None),
        ("learning_rate", Any, None),
        ("valid_loss", Any, None),
        ("valid_seconds", Any, 0.0),
        ("save_seconds", Any, 0.0),
        ("flops", Any, None),
        ("gpus", Any, None),
        ("peak_flops", Any, None),
        ("peak_memory_bytes", Any, None),
        ("spike_since", Any, None),
        ("gpu_type", Any, None),
    ],
    namespace={
        "__getitem__": object.__getattribute__,
        "keys": lambda line: line.__struct_fields__,
        "get": lambda line, name, default=None: getattr(line, name, default),
    },
    gc=False,
)


class Position(msgspec.Struct, frozen=True):
    """A reader's position in the journal and in steps.jsonl.

    `ends` has the offset in each file, and the bytes just before that offset. `last_line` has the
    generation and the step of the last line read, and `seen` the hashes of the last entries.
    """

    ends: tuple[tuple[int, bytes], ...] = ((0, b""), (0, b""))
    seen: tuple[int, ...] = ()
    generation: int = 0
    newest: int = -1
    last_at: float = 0.0
    last_line: tuple[int, int] = (0, -1)

    @property
    def read_bytes(self) -> int:
        """The number of bytes before this position in both files."""
        return sum(offset for offset, _ in self.ends)


BEGINNING = Position()


class RunReader:
    """An incremental reader of a run directory, which begins at the position `start`."""

    def __init__(self, run_dir: Path, start: Position = BEGINNING) -> None:
        self._journal = _Source(run_dir / JOURNAL, start.ends[0], JournalEntry, self._has_seen)
        self._steps = _Source(run_dir / STEPS, start.ends[1], _Shown, self._has_read)
        self._trained = TrainedFile(run_dir)
        self._seen = deque(start.seen, maxlen=RECENT_LINES)
        self._last_line = start.last_line
        self._generation = start.generation
        self._newest = start.newest
        self._last_at = start.last_at

    @property
    def position(self) -> Position:
        """The reader's offsets in the run's files. They are valid only between two reads."""
        ends = tuple(
            (source.tail.offset, source.tail.last) for source in (self._journal, self._steps)
        )
        return Position(
            ends, tuple(self._seen), self._generation, self._newest, self._last_at, self._last_line
        )

    def read(self) -> Iterator[JournalEntry | StepLine]:
        """Yield each new journal entry and step line."""
        for batch in self.batches():
            yield from batch if isinstance(batch, list) else (batch,)

    def batches(self) -> Iterator[JournalEntry | list[StepLine]]:
        """Yield new journal entries one by one, and new lines of steps.jsonl in lists.

        A list has consecutive steps that ran under the same plan. Only its first step can include
        validation or follow a checkpoint save. The notice of an uncommitted step comes last.
        """
        self._journal.may_have_more = True
        self._steps.may_have_more = True
        while True:
            for source in self._journal, self._steps:
                if not source.waiting and source.may_have_more:
                    source.read_part()
            if not self._journal.waiting and not self._steps.waiting:
                yield from self._trained.read()
                return
            yield from self._batch() if self._is_step_next() else self._entry()

    @property
    def torn(self) -> tuple[str, ...]:
        """The names of the files whose last line is incomplete or still being written."""
        return tuple(source.path.name for source in (self._journal, self._steps) if source.is_torn)

    def newest_line(self) -> StepLine | None:
        """Return the last line read that no rollback has discarded since. Raises OSError."""
        lines: Iterator[Any] = read_backward(self._steps.path, _Shown)
        line = next((line for line in lines if line.step <= self._newest), None)
        if line is not None:
            line.at = self._time_of(line)
        return line

    def has_read_entry(self, entry: JournalEntry) -> bool:
        """Return whether an entry, as it was given to the journal, is among the last ones read."""
        if entry.event not in EVENTS:
            return False
        return self._has_seen(entry_from_json(msgspec.json.decode(encode_entry(entry))))

    def _has_seen(self, entry: JournalEntry) -> bool:
        return _hash_of(entry) in self._seen

    def _has_read(self, line: Any) -> bool:
        return (line.generation, line.step) <= self._last_line

    def _is_step_next(self) -> bool:
        if not self._journal.waiting or not self._steps.waiting:
            return not self._journal.waiting
        entry = self._journal.waiting[0]
        line = self._steps.waiting[0]
        ahead = entry.at - self._time_of(line)
        if abs(ahead) < MAX_SKEW:
            if line.generation > self._generation:
                return False
            if isinstance(entry, PlanEntry) and entry.generation > line.generation:
                return True
        # If the times are equal, the last step is committed before the job ends.
        return bool(ahead >= 0)

    def _batch(self) -> Iterator[list[StepLine]]:
        waiting = self._steps.waiting
        first = waiting.popleft()
        first.at = self._time_of(first)
        self._last_at = first.at
        if first.step <= self._newest:
            return
        lines = [first]
        step = first.step
        generation = first.generation
        until = self._journal.waiting[0].at if self._journal.waiting else inf
        while (
            waiting
            and (line := waiting[0]).step == (step := step + 1)
            and line.generation == generation <= self._generation
            and (line.at or inf) < until
            and line.valid_loss is None
            and not line.valid_seconds
            and not line.save_seconds
        ):
            lines.append(waiting.popleft())
        self._newest = lines[-1].step
        self._last_at = lines[-1].at
        self._last_line = generation, self._newest
        yield lines

    def _entry(self) -> Iterator[JournalEntry]:
        entry = self._journal.waiting.popleft()
        identity = _hash_of(entry)
        if identity in self._seen:
            return
        self._seen.append(identity)
        if isinstance(entry, PlanEntry):
            self._generation = entry.generation
            self._last_at = max(self._last_at, entry.at)
        elif isinstance(entry, TakenBackEntry):
            self._newest = min(self._newest, entry.step - 1)
        yield entry

    def _time_of(self, line: Any) -> float:
        """Return the commit time of a step, or an estimate for files of early everstep versions."""
        return float(self._last_at + line.seconds if line.at is None else line.at)


def _hash_of(entry: JournalEntry) -> int:
    # The degrees are most of a large plan, and the other fields are enough to identify it.
    brief = msgspec.structs.replace(entry, degrees=()) if type(entry) is PlanEntry else entry
    return xxh3_64_intdigest(msgspec.json.encode(brief))


class _Source:
    """A buffered reader of journal.jsonl or steps.jsonl. `waiting` has the unconsumed lines."""

    def __init__(
        self, path: Path, end: tuple[int, bytes], kind: type, is_known: Callable[[Any], bool]
    ) -> None:
        self.waiting: deque[Any] = deque()
        self.may_have_more = True
        self.path = path
        self.tail = Tail(path, 0, kind, is_known)
        self.tail.offset, self.tail.last = end

    def read_part(self) -> None:
        """Read the next chunk of the file, if there is any."""
        self.waiting.extend(self.tail.read_part(PART_BYTES))
        while self.tail.has_more and not self.waiting:
            # The whole part was damaged.
            self.waiting.extend(self.tail.read_part(PART_BYTES))
        self.may_have_more = bool(self.waiting)

    @property
    def is_torn(self) -> bool:
        """Whether the file has bytes after the last complete line that was read."""
        return self.path.exists() and self.path.stat().st_size > self.tail.offset
