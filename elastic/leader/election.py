"""Leader election: one controller at a time holds a key under its lease.

The controller that creates the key is the leader, and the others wait until the key is gone. The
lease ends when its holder ends or is paused for too long, so a leader may learn late that it was
replaced. Every write of a leader therefore carries a guard, which is the revision at which its key
was created. The store refuses the write if that key is gone or has another creator, so an old
leader cannot change the store.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from everstep.elastic.protocol.keys import leader_key
from everstep.elastic.store.port import Guard, Lease, Store, create_when_free


@dataclass(frozen=True, slots=True)
class Leadership:
    """A controller's right to act as the job's leader, for as long as its lease lasts."""

    guard: Guard
    lease: Lease


@asynccontextmanager
async def elected(
    store: Store, job: str, name: str, lease_seconds: float
) -> AsyncIterator[Leadership]:
    """Wait until this candidate leads `job`, and resign at the end of the block.

    `name` is the key's value. The key disappears at most `lease_seconds` after its holder.
    """
    lease = await store.lease(lease_seconds)
    try:
        key = leader_key(job)
        created = await create_when_free(store, key, name.encode(), lease)
        yield Leadership(Guard(key, created), lease)
    finally:
        await lease.revoke()
