"""A job that goes on from an earlier run begins with an empty store.

Workers and injected faults are known by numbers that are never used twice, and journal and logs
have those of the earlier run. So the store is told which were used before any process starts.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from everstep.elastic.protocol.journal.encoding import encode_entry
from everstep.elastic.protocol.journal.entry import FORMAT
from everstep.elastic.protocol.journal.job import RestartEntry
from everstep.elastic.protocol.keys import encode, key_of, life_key
from everstep.elastic.protocol.messages import FaultFiredNotice
from everstep.elastic.run_files.earlier_run import EarlierRun
from everstep.elastic.run_files.lines import LineFile
from everstep.elastic.run_files.run_dir import JOURNAL
from everstep.elastic.store.job_clock import JobClock
from everstep.elastic.store.port import Store


@dataclass(frozen=True, slots=True)
class Restart:
    """A job goes on from the run `earlier`; `entry` says so in the journal."""

    earlier: EarlierRun
    entry: RestartEntry

    async def prepare(self, store: Store, job: str) -> None:
        """Tell the store what the earlier run used up, before any process of the job starts."""
        for node, life in self.earlier.lives.items():
            await store.put(f"{life_key(job, node)}/{life}", b"earlier run")
        for fault in sorted(self.earlier.struck):
            struck = FaultFiredNotice(fault, everywhere=True)
            await store.put(key_of(job, struck), encode(struck))

    def record(self, run_dir: Path, workers: int, clock: JobClock) -> RestartEntry:
        """Make the journal's entry, before there is a leader to do it; returns it."""
        entry = replace(
            self.entry,
            at=clock.now(),
            format=FORMAT,
            workers=workers,
            booted_at=clock.booted_at,
        )
        with suppress(OSError):  # As any other entry, it stops nothing.
            LineFile(run_dir / JOURNAL).append(encode_entry(entry))
        return entry
