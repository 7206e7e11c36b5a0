"""Leader election: one controller at a time holds a key under its lease.

The controller that creates the key is the leader, and the others wait until the key is gone. The
lease ends when its holder ends or is paused for too long, so a leader may learn late that it was
replaced. Every write of a leader therefore carries a guard, which is the revision at which its key
was created. The store refuses the write if that key is gone or has another creator, so an old
leader cannot change the store.

Files have no such guard, and etcd may end a lease early. So a leader writes the run's files only
for half a lease after it has last changed another key, and its successor begins only when that key
has been unchanged for as long, or was deleted. After a leader's death, that time is already over.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from everstep.elastic.linux.tasks import running
from everstep.elastic.protocol.keys import leader_key, writer_key
from everstep.elastic.store.port import Guard, GuardFailed, Lease, Store, create_when_free

RESIGN_SECONDS = 1.0
"""How long a leader tries to spare its successor the wait for the run's files."""


class Leadership:
    """A controller's right to act as the job's leader, for as long as its lease lasts.

    A claim on the run's files lasts `claim_seconds`.
    """

    def __init__(
        self, store: Store, job: str, guard: Guard, lease: Lease, claim_seconds: float
    ) -> None:
        self.guard = guard
        self.lease = lease
        self._store = store
        self._key = writer_key(job)
        self._claim_seconds = claim_seconds
        self._claims = 0
        self._claimed_at = -math.inf

    async def claim_files(self) -> float:
        """Return the event loop time before which no successor opens files. Raises GuardFailed.

        A claim that an outage has used up is made once more. A store that is always so slow must
        not hold up the leader's orders, so the time may then be over, and the lines wait.
        """
        for _ in range(2):
            now = asyncio.get_running_loop().time()
            if now < self._claimed_at + self._claim_seconds / 2:
                break
            self._claims += 1
            value = b"%d.%d" % (self.guard.revision, self._claims)
            await self._store.put(self._key, value, guard=self.guard)
            self._claimed_at = now
        return self._claimed_at + self._claim_seconds

    async def release_files(self) -> None:
        """Let the next leader open the files at once, unless the leadership is already lost."""
        with suppress(TimeoutError, GuardFailed):
            async with asyncio.timeout(RESIGN_SECONDS):
                await self._store.delete(self._key, self.guard)


class _EarlierClaim:
    """The latest claim on the run's files, as a standby has seen it."""

    def __init__(self, store: Store, job: str) -> None:
        self._store = store
        self._key = writer_key(job)
        self._value: bytes | None = None
        self._seen_at = -math.inf

    async def follow(self) -> None:
        found = await self._store.get_prefix(self._key)
        self._see(found.values.get(self._key))
        async for change in self._store.watch(self._key, after=found.revision):
            self._see(change.value)

    async def outwait(self, seconds: float) -> None:
        # The watch may have missed the last claim.
        self._see(await self._store.get(self._key))
        if self._value is not None:
            await asyncio.sleep(self._seen_at + seconds - asyncio.get_running_loop().time())

    def _see(self, value: bytes | None) -> None:
        if value != self._value:
            self._value = value
            self._seen_at = asyncio.get_running_loop().time()


@asynccontextmanager
async def elected(
    store: Store, job: str, name: str, lease_seconds: float
) -> AsyncIterator[Leadership]:
    """Wait until this candidate leads `job`, and resign at the end of the block.

    `name` is the key's value. The key disappears at most `lease_seconds` after its holder.
    """
    key = leader_key(job)
    claim_seconds = lease_seconds / 2
    earlier = _EarlierClaim(store, job)
    lease = await store.lease(lease_seconds)
    try:
        async with running(earlier.follow()):
            created = await create_when_free(store, key, name.encode(), lease)
        await earlier.outwait(claim_seconds)
        leadership = Leadership(store, job, Guard(key, created), lease, claim_seconds)
        try:
            yield leadership
        finally:
            await leadership.release_files()
    finally:
        await lease.revoke()
