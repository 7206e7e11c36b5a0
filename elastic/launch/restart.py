"""A job that goes on from an earlier run begins with an empty store.

Workers and injected faults are known by numbers that are never used twice, and journal and logs
have those of the earlier run. So the store is told which were used before any process starts.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from everstep.elastic.protocol.keys import encode, key_of, life_key
from everstep.elastic.protocol.messages import FaultFiredNotice
from everstep.elastic.run_files.earlier_run import EarlierRun
from everstep.elastic.run_files.job_stats import FORMAT
from everstep.elastic.run_files.lines import LineFile
from everstep.elastic.run_files.run_dir import JOURNAL
from everstep.elastic.store.job_clock import JobClock
from everstep.elastic.store.port import Store


@dataclass(frozen=True, slots=True)
class Restart:
    """A job goes on from the run `earlier`; `fields` are what the journal has of that."""

    earlier: EarlierRun
    fields: Mapping[str, Any]

    async def prepare(self, store: Store, job: str) -> None:
        """Tell the store what the earlier run used up, before any process of the job starts."""
        for node, life in self.earlier.lives.items():
            await store.put(f"{life_key(job, node)}/{life}", b"earlier run")
        for fault in sorted(self.earlier.struck):
            struck = FaultFiredNotice(fault, everywhere=True)
            await store.put(key_of(job, struck), encode(struck))

    def record(self, run_dir: Path, workers: int, clock: JobClock) -> dict[str, Any]:
        """Make the journal's entry, before there is a leader to do it; returns it."""
        about = {"workers": workers, "booted_at": clock.booted_at, **self.fields}
        entry = {"at": clock.now(), "event": "restart", "format": FORMAT, **about}
        with suppress(OSError):  # As any other entry, it stops nothing.
            LineFile(run_dir / JOURNAL).append(msgspec.json.encode(entry) + b"\n")
        return entry
