"""Readers that continue where an earlier one has stopped, so that a long run is read only once.

A reader that has read many bytes saves its results and its position in the run directory, and the
leader runs such a reader itself. They are valid while the run's files still contain the last bytes
read, or have lost them to a rollback.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from pathlib import Path
from types import GenericAlias
from typing import Any, Generic, TypeVar

from everstep.elastic.protocol.journal.recovery import TakenBackEntry
from everstep.elastic.run_files.brief_journal import read_brief_journal
from everstep.elastic.run_files.cache_file import cache_path, read_cache, write_cache
from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.run_files.run_dir import JOURNAL, STEPS
from everstep.elastic.run_files.run_reader import BEGINNING, Position, RunReader
from everstep.elastic.run_files.steps import is_void
from everstep.elastic.run_files.tail import bytes_before

Results = TypeVar("Results")
WORTH_BYTES = 1_000_000
"""The number of new bytes in the run's files after which a cache is rewritten."""
_READING = threading.Lock()


class CachedReader(Generic[Results]):
    """A `reader` of a run, and the `results` to which the caller adds all that it yields.

    Both start from the cache `name`, which covers `cached_bytes` of the journal and steps.jsonl.
    The file `spare` takes the cache if the run directory cannot.
    """

    def __init__(
        self, run_dir: Path, name: str, kind: type[Results], spare: Path | None = None
    ) -> None:
        self._paths = [cache_path(run_dir, name), *([spare] if spare else [])]
        stored: Any = GenericAlias(tuple, (Position, kind))
        found = (read_cache(path, stored) for path in self._paths)
        valid = [cached for cached in found if cached and _fits(cached[0], run_dir)]
        cached = max(valid, key=lambda it: it[0].read_bytes) if valid else (BEGINNING, kind())
        self.reader = RunReader(run_dir, cached[0])
        self.results: Results = cached[1]
        self.cached_bytes = self.reader.position.read_bytes

    def save(self) -> None:
        """Rewrite the cache if that is worth it. The reader must have reached the end."""
        position = self.reader.position
        if abs(position.read_bytes - self.cached_bytes) > WORTH_BYTES:
            self.cached_bytes = position.read_bytes
            for path in self._paths:
                if write_cache(path, (position, self.results)):
                    break


class CachedStats(CachedReader[JobStats]):
    """A reader of a run's statistics."""

    def __init__(self, run_dir: Path, spare: Path | None = None) -> None:
        super().__init__(run_dir, "figures", JobStats, spare)

    def read(self, now: float) -> JobStats:
        """Read new journal and step lines, and return the statistics. Raises NewerJournal."""
        stats = self.results
        for batch in self.reader.batches():
            stats.add_batch(batch, now)
        if stats.line is not None and stats.line["step"] > self.reader.position.newest:
            with suppress(OSError):
                stats.return_to(self.reader.newest_line())
        self.save()
        return stats


def read_stats(run_dir: Path, now: float) -> JobStats:
    """Return a run's statistics. If another thread is reading them, continue from its cache."""
    with _READING:
        return CachedStats(run_dir).read(now)


def _fits(position: Position, run_dir: Path) -> bool:
    (journal_offset, journal_end), (steps_offset, steps_end) = position.ends
    try:
        if bytes_before(run_dir / JOURNAL, journal_offset) != journal_end:
            return False
        if bytes_before(run_dir / STEPS, steps_offset) == steps_end:
            return True
        entries = read_brief_journal(run_dir).entries
    except OSError:
        return False
    rollbacks = tuple((it.generation, it.step) for it in entries if isinstance(it, TakenBackEntry))
    return is_void(*position.last_line, rollbacks)
