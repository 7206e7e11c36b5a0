"""The preparation of the empty store with which a job resumes an earlier run.

Workers and injected faults have IDs that are never reused, and the journal and logs contain the
earlier run's IDs. So the IDs already used are written to the store before any process starts.
"""

from __future__ import annotations

from dataclasses import dataclass

from everstep.elastic.protocol.journal.job import RestartEntry
from everstep.elastic.protocol.keys import encode, key_of, life_key
from everstep.elastic.protocol.messages import FaultFiredNotice
from everstep.elastic.run_files.earlier_run import EarlierRun
from everstep.elastic.store.port import Store


@dataclass(frozen=True, slots=True)
class Restart:
    """The information needed to resume a job from an earlier run.

    `earlier` describes that run, and `entry` is the journal entry that records the restart.
    """

    earlier: EarlierRun
    entry: RestartEntry

    async def prepare(self, store: Store, job: str) -> None:
        """Write the IDs that the earlier run used to the store. Call before any process starts."""
        for node, life in self.earlier.lives.items():
            await store.put(f"{life_key(job, node)}/{life}", b"earlier run")
        for fault in sorted(self.earlier.fired):
            notice = FaultFiredNotice(fault, everywhere=True)
            await store.put(key_of(job, notice), encode(notice))
