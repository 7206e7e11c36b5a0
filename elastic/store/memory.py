"""The in-memory store of a single-node run, which is a dictionary in the launcher's process.

Each watch is a queue that is filled before a write returns, so a watcher gets the change in the
next iteration of the event loop. A lease lives in the same process as its holder, so it never
expires. Only `revoke` ends it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator
from dataclasses import dataclass

from everstep.elastic.store.port import (
    AlreadyExists,
    Change,
    Guard,
    GuardFailed,
    Lease,
    LeaseLost,
    Snapshot,
)

HISTORY_CHANGES = 10_000
"""The number of changes to keep for watches that start at an earlier revision."""


@dataclass(frozen=True, slots=True)
class _Record:
    """A key's value and lease, and the revisions of its first and last write."""

    value: bytes
    created: int
    written: int
    lease: MemoryLease | None


@dataclass(frozen=True, slots=True, eq=False)
class _Watcher:
    """A watch's prefix and its queue of pending changes. None in the queue ends the watch."""

    prefix: str
    changes: asyncio.Queue[Change | None]


class MemoryLease:
    """A lease on keys of a MemoryStore, which always has `seconds` left until it is revoked."""

    def __init__(self, store: MemoryStore, seconds: float) -> None:
        self._store = store
        self._seconds = seconds
        self._ended = asyncio.Event()
        # The loop is saved because any thread may read `lasts_until`.
        self._loop = asyncio.get_running_loop()

    @property
    def lasts_until(self) -> float:
        """The event loop time until which the lease is guaranteed to last."""
        return self._loop.time() + self._seconds

    @property
    def ended(self) -> bool:
        """Whether the lease is over."""
        return self._ended.is_set()

    async def wait_lost(self) -> None:
        """Return once the lease has ended."""
        await self._ended.wait()

    async def revoke(self) -> None:
        """End the lease and delete its keys."""
        self.expire()

    def expire(self) -> None:
        """End the lease as `revoke` does. Tests call this to simulate a missed renewal."""
        self._ended.set()
        self._store.drop(self)


class MemoryStore:
    """An in-process implementation of `Store`."""

    def __init__(self) -> None:
        self._records: dict[str, _Record] = {}
        self._revision = 0
        self._history: deque[Change] = deque(maxlen=HISTORY_CHANGES)
        self._watchers: list[_Watcher] = []

    async def get(self, key: str) -> bytes | None:
        """Return the value of `key`, or None if the key does not exist."""
        record = self._records.get(key)
        return record.value if record is not None else None

    async def get_prefix(self, prefix: str) -> Snapshot:
        """Return all keys that begin with `prefix`, with their values."""
        keys = sorted(key for key in self._records if key.startswith(prefix))
        return Snapshot({key: self._records[key].value for key in keys}, self._revision)

    async def put(
        self, key: str, value: bytes, lease: Lease | None = None, guard: Guard | None = None
    ) -> int:
        """Write `key`. Raises GuardFailed, LeaseLost."""
        self._check(guard)
        self._write(key, value, lease)
        return self._revision

    async def create(
        self, key: str, value: bytes, lease: Lease | None = None, guard: Guard | None = None
    ) -> int:
        """Write `key` if it does not exist. Raises AlreadyExists, GuardFailed, LeaseLost."""
        self._check(guard)
        if key in self._records:
            raise AlreadyExists(f"The key {key} already exists.")
        self._write(key, value, lease)
        return self._revision

    async def delete(self, key: str, guard: Guard | None = None) -> bool:
        """Delete `key`, and return whether it existed. Raises GuardFailed."""
        self._check(guard)
        if self._records.pop(key, None) is None:
            return False
        self._record_change(key, None)
        return True

    async def lease(self, time_to_live_seconds: float) -> Lease:
        """Grant a new lease."""
        return MemoryLease(self, time_to_live_seconds)

    def watch(self, prefix: str, after: int | None = None) -> AsyncGenerator[Change, None]:
        """Yield the changes under `prefix` in revision order. See `Store.watch`."""
        start = self._revision if after is None else after
        watcher = _Watcher(prefix, asyncio.Queue())
        for change in self._since(start):
            if change.key.startswith(prefix):
                watcher.changes.put_nowait(change)
        self._watchers.append(watcher)
        return self._drain(watcher)

    async def close(self) -> None:
        """End the watches."""
        for watcher in self._watchers:
            watcher.changes.put_nowait(None)

    def drop(self, lease: MemoryLease) -> None:
        """Delete the keys of a lease that has ended."""
        for key in sorted(key for key, record in self._records.items() if record.lease is lease):
            del self._records[key]
            self._record_change(key, None)

    def _check(self, guard: Guard | None) -> None:
        if guard is None:
            return
        record = self._records.get(guard.key)
        if record is None or record.created != guard.revision:
            raise GuardFailed(
                f"The key {guard.key}, created at revision {guard.revision}, was "
                + ("deleted." if record is None else f"replaced at revision {record.created}.")
            )

    def _write(self, key: str, value: bytes, lease: Lease | None) -> None:
        assert lease is None or isinstance(lease, MemoryLease), lease
        if lease is not None and lease.ended:
            raise LeaseLost(f"The key {key} was not written, because its lease has ended.")
        before = self._records.get(key)
        created = before.created if before is not None else self._revision + 1
        self._records[key] = _Record(value, created, self._revision + 1, lease)
        self._record_change(key, value)

    def _record_change(self, key: str, value: bytes | None) -> None:
        self._revision += 1
        change = Change(key, value, self._revision)
        self._history.append(change)
        for watcher in self._watchers:
            if key.startswith(watcher.prefix):
                watcher.changes.put_nowait(change)

    def _since(self, revision: int) -> list[Change]:
        """Return the store's writes after `revision`. Each revision has exactly one write."""
        count = self._revision - revision
        assert count >= 0, f"revision {revision} is after the last one, {self._revision}"
        if count <= len(self._history):
            return list(self._history)[len(self._history) - count :]
        # As after etcd's compaction, only the current values remain of the forgotten writes.
        older = [
            Change(key, record.value, record.written)
            for key, record in self._records.items()
            if revision < record.written < self._history[0].revision
        ]
        return [*sorted(older, key=lambda change: change.revision), *self._history]

    async def _drain(self, watcher: _Watcher) -> AsyncGenerator[Change, None]:
        try:
            while (change := await watcher.changes.get()) is not None:
                yield change
        finally:
            self._watchers.remove(watcher)
