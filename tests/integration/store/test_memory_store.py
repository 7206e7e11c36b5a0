"""The embedded store also delivers changes in the same turn, and its leases never time out.

The port's own promises are tested on every store in tests/integration/store.
"""

from __future__ import annotations

import asyncio

from everstep.elastic.store.memory import HISTORY_CHANGES, MemoryLease, MemoryStore


def test_a_change_is_told_before_its_write_returns() -> None:
    async def main() -> None:
        store = MemoryStore()
        changes = store.watch("/")
        told: list[str] = []

        async def listen() -> None:
            async for change in changes:
                told.append(change.key)

        listening = asyncio.create_task(listen())
        await store.put("/a", b"x")
        await store.put("/b", b"x")
        await asyncio.sleep(0)
        assert told == ["/a", "/b"]
        listening.cancel()

    asyncio.run(main())


def test_each_key_under_an_expired_lease_goes_in_order() -> None:
    async def main() -> None:
        store = MemoryStore()
        lease = await store.lease(5.0)
        assert isinstance(lease, MemoryLease)
        for key in ("/agents/1", "/agents/0"):
            await store.put(key, b"here", lease)
        changes = store.watch("/")
        assert not lease.ended
        lease.expire()
        assert lease.ended
        await lease.wait_lost()
        told = [await anext(changes) for _ in range(2)]
        assert [(change.key, change.value) for change in told] == [
            ("/agents/0", None),
            ("/agents/1", None),
        ]
        lease.expire()
        assert (await store.get_prefix("/")).revision == told[-1].revision

    asyncio.run(main())


def test_a_watch_from_before_the_history_gets_the_current_values() -> None:
    async def main() -> None:
        store = MemoryStore()
        await store.put("/old", b"old")
        for number in range(HISTORY_CHANGES + 1):
            await store.put("/a", b"%d" % number)
        assert (await anext(store.watch("/", after=2))).value == b"1"
        changes = store.watch("/", after=0)
        assert [(await anext(changes)).value for _ in range(2)] == [b"old", b"1"]

    asyncio.run(main())
