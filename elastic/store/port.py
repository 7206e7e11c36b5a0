"""The interface of the key-value store through which a job's processes coordinate.

Keys are strings, and values are bytes. Every write gets a revision, which is a number that only
increases. Watches yield changes in revision order. There are two implementations: `memory`, in the
launcher's process, and `etcd`. One test suite checks these guarantees for both:

- **Compare-and-swap.** If several writers `create` the same key, exactly one succeeds.
- **Fencing.** The revision that `create` returns identifies one record. A key that is deleted and
  created again gets a different revision. A write with a `Guard` succeeds only while the guard's
  record exists, so a leader that has unknowingly lost its lease cannot write.
- **Snapshot and watch.** `get_prefix` returns the revision at which it read. A watch that starts
  `after` that revision misses no change.
- **Leases.** The implementation renews a lease however busy the event loop is. A lease ends with
  its process, but etcd may also end it early, so its holder must be ready to take another.

Operations wait while the store does not respond, so an outage delays a job but does not end it. An
implementation may therefore retry an operation without telling the caller. The caller gets the
result of the retry even if the first attempt reached the store. Each method documents the effect.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from dataclasses import dataclass
from typing import Protocol


class AlreadyExists(ValueError):
    """`create` was called for a key that already exists."""


class GuardFailed(RuntimeError):
    """A conditional write was rejected because its `Guard`'s key was deleted or created again."""


class LeaseLost(RuntimeError):
    """A write was rejected because its lease has ended. The lease's keys have been deleted."""


class StoreUnavailable(RuntimeError):
    """The store could not be opened in time. Once it is open, operations wait instead."""


class StoreRefused(RuntimeError):
    """The store rejected a request because of credentials, permissions or limits.

    Retrying would not help.
    """


class StoreForbidden(StoreRefused):
    """The user lacks permission to read or write a key. The message names the user and the key."""


@dataclass(frozen=True, slots=True)
class Change:
    """One write to the store. `value` is None if the key was deleted or its lease ended."""

    key: str
    value: bytes | None
    revision: int


@dataclass(frozen=True, slots=True)
class Snapshot:
    """All keys under a prefix, sorted, with their values at `revision`."""

    values: dict[str, bytes]
    revision: int


@dataclass(frozen=True, slots=True)
class Guard:
    """A precondition of a write: `key` must exist and have been created at `revision`."""

    key: str
    revision: int


class Lease(Protocol):
    """A lease, whose keys are deleted when it ends. It is renewed until `revoke` is called."""

    @property
    def lasts_until(self) -> float:
        """The event loop time until which the lease lasts even if the store becomes unreachable.

        This is the time at which the latest renewal was sent, plus the time to live.
        """

    async def wait_lost(self) -> None:
        """Wait until the lease is known to have been revoked or to have expired."""

    async def revoke(self) -> None:
        """End the lease and delete its keys. If the store does not respond, the keys expire."""


class Store(Protocol):
    """The key-value store through which a job's processes coordinate."""

    async def get(self, key: str) -> bytes | None:
        """Return the value of `key`, or None if the key does not exist.

        The value reflects every write that returned before this call.
        """

    async def get_prefix(self, prefix: str) -> Snapshot:
        """Return all keys that begin with `prefix`, with their values."""

    async def put(
        self, key: str, value: bytes, lease: Lease | None = None, guard: Guard | None = None
    ) -> int:
        """Write `key`, optionally under `lease`, and return the revision of the write.

        Raises:
            GuardFailed: the guard does not hold.
            LeaseLost: the lease has ended.
        """

    async def create(
        self, key: str, value: bytes, lease: Lease | None = None, guard: Guard | None = None
    ) -> int:
        """Write `key` if it does not exist, and return its creation revision for use in a `Guard`.

        A retry that finds the same value under the same lease assumes that the first attempt
        succeeded. Writers that compete for a key must therefore use different values or leases.

        Raises:
            AlreadyExists: the key is taken.
            GuardFailed: the guard does not hold.
            LeaseLost: the lease has ended.
        """

    async def delete(self, key: str, guard: Guard | None = None) -> bool:
        """Delete `key`, and return whether it existed.

        The result is False if the call was retried and its first attempt deleted the key.

        Raises:
            GuardFailed: the guard does not hold.
        """

    async def lease(self, time_to_live_seconds: float) -> Lease:
        """Grant a lease that expires unless it is renewed within its time to live.

        A store may round the time up.
        """

    def watch(self, prefix: str, after: int | None = None) -> AsyncGenerator[Change, None]:
        """Yield every change under `prefix` after revision `after`, in revision order, forever.

        If `after` is None, the watch starts at this call. It misses no later change, however late
        the iterator is first awaited. It may also yield other clients' writes from shortly before
        this call.
        """

    async def close(self) -> None:
        """End the watches, and stop renewing the leases without revoking them."""


async def create_when_free(store: Store, key: str, value: bytes, lease: Lease) -> int:
    """Wait until `key` is free, create it under `lease`, and return its creation revision."""
    # The watch begins before the first attempt, so that no deletion is missed.
    async with aclosing(store.watch(key)) as changes:
        while True:
            try:
                return await store.create(key, value, lease)
            except AlreadyExists:
                await _until_gone(changes, key)


async def _until_gone(changes: AsyncIterator[Change], key: str) -> None:
    async for change in changes:
        if change.key == key and change.value is None:
            return
