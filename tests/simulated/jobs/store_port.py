"""The simulated store behind `elastic.store.port`, for one process that runs product code.

The simulated store holds messages; behind the port there are bytes.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from typing import Any

from sim_process import Process, Wait
from sim_store import SimChange, SimLease, SimStore

from everstep.elastic.protocol.keys import decode, encode
from everstep.elastic.protocol.messages import StoreMessage
from everstep.elastic.store.port import Change, Guard, Lease, Snapshot

JOB = "job"


class _Answer:
    """The answer of the store to an operation, as a future."""

    token = 0

    def __init__(self, process: Process) -> None:
        self.future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._process = process

    def advance(self, token: int, value: Any = None, error: Exception | None = None) -> None:
        self._process.call(self._resolve, value, error)

    def _resolve(self, value: Any, error: Exception | None) -> None:
        if error is None and not self.future.done():
            self.future.set_result(value)
        elif not self.future.done():
            self.future.set_exception(error)


class PortLease:
    """A lease of the simulated store."""

    def __init__(self, port: StorePort, lease: SimLease) -> None:
        self.lease = lease
        self._port = port
        self._ended = asyncio.Event()
        port.store.leases_end(lease, self._ended.set)

    @property
    def lasts_until(self) -> float:
        return asyncio.get_running_loop().time() + self._port.store.left(self.lease)

    async def wait_lost(self) -> None:
        await self._ended.wait()

    async def revoke(self) -> None:
        await self._port.ask(self._port.store.revoke(self.lease))


class StorePort:
    """The port of `process`. What a dead process asks for does not happen."""

    def __init__(self, store: SimStore, process: Process) -> None:
        self.store = store
        self._process = process

    async def ask(self, wait: Wait) -> Any:
        """The store's answer to an operation."""
        if self._process.dead:
            return None
        answer = _Answer(self._process)
        wait(answer)
        return await answer.future

    async def get(self, key: str) -> bytes | None:
        value = await self.ask(self.store.get(self._process, key))
        return None if value is None else _bytes(value)

    async def get_prefix(self, prefix: str) -> Snapshot:
        values, revision = await self.ask(self.store.get_prefix(self._process, prefix))
        return Snapshot({key: _bytes(value) for key, value in values.items()}, revision)

    async def put(
        self,
        key: str,
        value: bytes,
        lease: PortLease | None = None,
        guard: Guard | None = None,
    ) -> int:
        return await self._write(self.store.put, key, value, lease, guard)

    async def create(
        self,
        key: str,
        value: bytes,
        lease: PortLease | None = None,
        guard: Guard | None = None,
    ) -> int:
        return await self._write(self.store.create, key, value, lease, guard)

    async def delete(self, key: str, guard: Guard | None = None) -> bool:
        await self.ask(self.store.delete(self._process, key, guard))
        return True

    async def lease(self, time_to_live_seconds: float) -> Lease:
        lease = await self.ask(self.store.lease(self._process, time_to_live_seconds))
        return PortLease(self, lease)

    def watch(self, prefix: str, after: int | None = None) -> AsyncGenerator[Change, None]:
        changes: asyncio.Queue[Change] = asyncio.Queue()

        def add(change: SimChange) -> None:
            value = None if change.value is None else _bytes(change.value)
            changes.put_nowait(Change(change.key, value, change.revision))

        return _drain(changes, self.store.watch(self._process, prefix, after, add))

    async def _write(
        self,
        operation: Callable[..., Wait],
        key: str,
        value: bytes,
        lease: PortLease | None,
        guard: Guard | None,
    ) -> int:
        message = decode(JOB, key, value) or value.decode("latin-1")
        under = None if lease is None else lease.lease
        revision: int = await self.ask(operation(self._process, key, message, under, guard))
        return revision


async def _drain(
    changes: asyncio.Queue[Change], end: Callable[[], None]
) -> AsyncGenerator[Change, None]:
    try:
        while True:
            yield await changes.get()
    finally:
        end()


def _bytes(value: StoreMessage | str) -> bytes:
    return value.encode("latin-1") if isinstance(value, str) else encode(value)
