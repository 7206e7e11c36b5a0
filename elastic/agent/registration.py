"""An agent's record in the store, which it writes again if its lease ends.

etcd may end a lease that was renewed in time, so the end of one does not end the agent's life. What
does is the loss of its *permit*, a key without a lease that the leader deletes before it continues
without the node (`elastic.leader.roll_call`). Every write of the record is conditional on the
permit, so a life that the job has given up never returns.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from everstep.elastic.protocol.keys import encode, key_of, permit_key
from everstep.elastic.protocol.messages import AgentRecord
from everstep.elastic.store.port import (
    AlreadyExists,
    Guard,
    GuardFailed,
    Lease,
    LeaseLost,
    Store,
    create_when_free,
)

_log = logging.getLogger(__name__)


class Dropped(Exception):
    """The job has continued without this life of the agent, or another agent has its node."""


class Registration:
    """The registration of one life, at first under `lease`. Its coroutines raise Dropped."""

    def __init__(
        self, store: Store, job: str, record: AgentRecord, lease: Lease, lease_seconds: float
    ) -> None:
        self.lease = lease
        self._store = store
        self._job = job
        self._record = record
        self._key = key_of(job, record)
        self._lease_seconds = lease_seconds
        self._writing = asyncio.Lock()

    async def begin(self) -> None:
        """Wait until the node has no other agent, and register."""
        record = self._record
        key = permit_key(self._job, record.node, record.life)
        try:
            self._created = await create_when_free(
                self._store, self._key, encode(record), self.lease
            )
            # No permit may appear after the leader has seen the record go.
            guard = Guard(self._key, self._created)
            created = await self._store.create(key, record.rendezvous.encode(), guard=guard)
        except (LeaseLost, GuardFailed) as error:
            raise Dropped from error
        self._permit = Guard(key, created)

    async def write(self, record: AgentRecord) -> None:
        """Replace the record."""
        async with self._writing:
            self._record = record
            try:
                await self._store.put(self._key, encode(record), self.lease, self._permit)
            except LeaseLost:
                await self._restore()
            except GuardFailed as error:
                raise Dropped from error

    async def follow_lease(self) -> None:
        """Restore the record whenever a renewal shows that the lease has ended."""
        while True:
            lease = self.lease
            await lease.wait_lost()
            async with self._writing:
                if lease is self.lease:
                    await self._restore()

    async def follow_record(self) -> None:
        """Restore the record whenever it is deleted, which a watch shows sooner than a renewal."""
        async for change in self._store.watch(self._key, after=self._created):
            if change.key == self._key and change.value is None:
                async with self._writing:
                    if change.revision > self._created:
                        await self._restore()

    async def _restore(self) -> None:
        while True:
            await self.lease.revoke()
            self.lease = await self._store.lease(self._lease_seconds)
            value = encode(self._record)
            with suppress(LeaseLost):
                try:
                    created = await self._store.create(self._key, value, self.lease, self._permit)
                except (AlreadyExists, GuardFailed) as error:
                    raise Dropped from error
                self._created = created
                says = "The lease of node %d ended, and its agent has taken a new one."
                _log.warning(says, self._record.node)
                return
