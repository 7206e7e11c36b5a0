"""Keys that show that a process is alive, even if etcd ends their leases early."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from everstep.elastic.linux.tasks import running
from everstep.elastic.store.port import AlreadyExists, LeaseLost, Store


@asynccontextmanager
async def held(
    store: Store, key: str, value: bytes, lease_seconds: float, *, is_exclusive: bool
) -> AsyncIterator[int]:
    """Keep `key` under a lease during the block, and under a new one whenever that ends.

    Yields the revision of the first write. A key that `is_exclusive` is never taken from another
    holder, and raises AlreadyExists if it has one at the start.
    """
    write = store.create if is_exclusive else store.put
    lease = await store.lease(lease_seconds)

    async def take() -> int:
        nonlocal lease
        while True:
            with suppress(LeaseLost):
                return await write(key, value, lease)
            lease = await store.lease(lease_seconds)

    async def take_again() -> None:
        nonlocal lease
        with suppress(AlreadyExists):
            while True:
                await lease.wait_lost()
                await lease.revoke()
                lease = await store.lease(lease_seconds)
                await take()

    try:
        revision = await take()
        async with running(take_again()):
            yield revision
    finally:
        await lease.revoke()
