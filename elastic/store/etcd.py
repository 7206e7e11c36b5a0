"""The etcd implementation of the store.

Every write is a transaction, so its conditions (an absent key, or a guard's creation revision) are
checked atomically with the write. A configurable prefix is prepended to every key, so that several
clusters, or users with different permissions, can share one etcd.

During an outage, calls wait (`etcd_client`). Afterward, watches continue where they stopped
(`etcd_watch`), and leases are renewed (`etcd_lease`).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Self

from everstep.elastic.config.manual import MANUAL
from everstep.elastic.config.store import StoreConfig
from everstep.elastic.linux.file_systems import outage_in
from everstep.elastic.linux.threads import in_thread
from everstep.elastic.store.etcd_access import EtcdAccess, read_access
from everstep.elastic.store.etcd_api import COMPARE_CREATE, RANGE, TXN, Fields, Method, under
from everstep.elastic.store.etcd_client import LONGEST_PAUSE_SECONDS, EtcdCalls
from everstep.elastic.store.etcd_lease import EtcdLease, grant_lease
from everstep.elastic.store.etcd_watch import EtcdWatch
from everstep.elastic.store.port import (
    AlreadyExists,
    Change,
    Guard,
    GuardFailed,
    Lease,
    Snapshot,
    StoreForbidden,
    StoreUnavailable,
)
from everstep.elastic.store.private_etcd import LOOPBACK, PrivateEtcd

CONNECT_SECONDS = 10.0
"""The timeout for etcd's first response. At startup, silence more likely means a wrong address than
an outage."""


class EtcdStore:
    """A store in etcd. Create it with `connect`."""

    def __init__(self, access: EtcdAccess, prefix: str) -> None:
        self._access = access
        self._prefix = prefix
        self._calls = EtcdCalls(access)
        self._leases: list[EtcdLease] = []

    @classmethod
    async def connect(
        cls, access: EtcdAccess, prefix: str = "", timeout_seconds: float = CONNECT_SECONDS
    ) -> Self:
        """Connect to etcd, and return a store whose keys are under `prefix`.

        Raises:
            StoreUnavailable: etcd did not respond within `timeout_seconds`.
            StoreRefused: etcd does not allow this client to read.
        """
        store = cls(access, prefix)
        try:
            async with asyncio.timeout(timeout_seconds):
                await store.get("/everstep/")
        except TimeoutError as error:
            reason = store._calls.outage.reason
            await store.close()
            remedy = (
                "Check that etcd is running, and that store.endpoints and store.ca are correct."
            )
            if access.services:
                remedy = "Check etcd's pods and their volumes with `kubectl get pods,pvc`."
            raise StoreUnavailable(
                f"{access} did not respond within {timeout_seconds:g} s ({reason}). {remedy}"
            ) from error
        except BaseException:
            await store.close()
            raise
        return store

    async def get(self, key: str) -> bytes | None:
        """Return the value of `key`, or None if the key does not exist."""
        name = self._prefix + key
        answer, _ = await self._ask("read", name, RANGE, key=name.encode())
        return answer.kvs[0].value if answer.kvs else None

    async def get_prefix(self, prefix: str) -> Snapshot:
        """Return all keys that begin with `prefix`, with their values."""
        start = self._prefix + prefix
        answer, _ = await self._ask("read", start, RANGE, **under(start))
        values = {pair.key.decode().removeprefix(self._prefix): pair.value for pair in answer.kvs}
        return Snapshot(values, answer.header.revision)

    async def put(
        self, key: str, value: bytes, lease: Lease | None = None, guard: Guard | None = None
    ) -> int:
        """Write `key`. Raises GuardFailed, LeaseLost."""
        name = self._prefix + key
        write = _put(name, value, _lease_id(lease))
        answer, _ = await self._commit(name, self._holds(guard), write)
        if not answer.succeeded:
            raise _failed(guard)
        return int(answer.header.revision)

    async def create(
        self, key: str, value: bytes, lease: Lease | None = None, guard: Guard | None = None
    ) -> int:
        """Write `key` if it does not exist. Raises AlreadyExists, GuardFailed, LeaseLost."""
        name = self._prefix + key
        lease_id = _lease_id(lease)
        absent = _created_at(name, 0)
        write = _put(name, value, lease_id)
        names = [name] if guard is None else [name, self._prefix + guard.key]
        reads = [{"request_range": {"key": read_name.encode()}} for read_name in names]
        answer, repeated = await self._commit(name, [absent, *self._holds(guard)], write, reads)
        if answer.succeeded:
            return int(answer.header.revision)
        existing, *guards = (read.response_range.kvs for read in answer.responses)
        if repeated and existing and (existing[0].value, existing[0].lease) == (value, lease_id):
            # An earlier attempt wrote the key, but its response was lost.
            return int(existing[0].create_revision)
        if guard is not None and [pair.create_revision for pair in guards[0]] != [guard.revision]:
            raise _failed(guard)
        raise AlreadyExists(f"The key {key} already exists.")

    async def delete(self, key: str, guard: Guard | None = None) -> bool:
        """Delete `key`, and return whether it existed. Raises GuardFailed."""
        name = self._prefix + key
        remove = {"request_delete_range": {"key": name.encode()}}
        answer, _ = await self._commit(name, self._holds(guard), remove)
        if not answer.succeeded:
            raise _failed(guard)
        return bool(answer.responses[0].response_delete_range.deleted)

    async def lease(self, time_to_live_seconds: float) -> Lease:
        """Grant a lease. Its time to live is rounded up as in `grant_lease`."""
        lease = await grant_lease(self._calls, self._access, time_to_live_seconds)
        self._leases.append(lease)
        return lease

    def watch(self, prefix: str, after: int | None = None) -> AsyncGenerator[Change, None]:
        """Yield the changes under `prefix` in revision order. See `Store.watch`."""
        start = self._calls.revision if after is None else after
        return EtcdWatch(self._calls, self._prefix, prefix, start).changes()

    async def close(self) -> None:
        """Close the watches and the connection. Leases are left to expire."""
        for lease in self._leases:
            await lease.abandon()
        await self._calls.close()

    async def _commit(
        self, name: str, compares: list[Fields], write: Fields, otherwise: Sequence[Fields] = ()
    ) -> tuple[Any, bool]:
        """Run `write` on the key `name` if all comparisons succeed, and `otherwise` if not."""
        return await self._ask(
            "write", name, TXN, compare=compares, success=[write], failure=otherwise
        )

    async def _ask(self, right: str, name: str, method: Method, **request: Any) -> tuple[Any, bool]:
        """Call `EtcdCalls.ask`, and name the user, key and missing permission in StoreForbidden."""
        try:
            return await self._calls.ask(method, **request)
        except StoreForbidden as error:
            raise StoreForbidden(
                f"{error} The user {self._access.user} may not {right} {name}. Set store.user to "
                "a user who may, or give this user a role with that permission "
                f"({MANUAL}/security.md)."
            ) from None

    def _holds(self, guard: Guard | None) -> list[Fields]:
        if guard is None:
            return []
        return [_created_at(self._prefix + guard.key, guard.revision)]


@asynccontextmanager
async def open_etcd(
    config: StoreConfig, log: Path, host: str = LOOPBACK
) -> AsyncIterator[tuple[EtcdStore, tuple[str, ...], PrivateEtcd | None]]:
    """Connect to the configured etcd, or start a private etcd if no endpoints are configured.

    Yields the store, its endpoints, and the private etcd or None. A private etcd listens on `host`
    and logs to `log`. Raises the same errors as `elastic.store.open.open_store`.
    """
    private = None if config.endpoints else await in_thread(PrivateEtcd, log, None, host)
    try:
        if private is not None:
            await private.start()
            config = config.model_copy(update={"endpoints": (private.endpoint,)})
        store = await EtcdStore.connect(await _read_access(config), config.prefix)
        try:
            yield store, config.endpoints, private
        finally:
            await store.close()
    finally:
        if private is not None:
            await private.stop()


async def _read_access(config: StoreConfig) -> EtcdAccess:
    try:
        return await in_thread(read_access, config)
    except ValueError as error:
        if not outage_in(error):
            raise
        # Callers try again at once, since a failed connection has taken its time.
        await asyncio.sleep(LONGEST_PAUSE_SECONDS)
        raise StoreUnavailable(str(error)) from error


def _put(name: str, value: bytes, lease_id: int) -> Fields:
    return {"request_put": {"key": name.encode(), "value": value, "lease": lease_id}}


def _created_at(name: str, revision: int) -> Fields:
    """Return the condition that `revision` created the key `name`, or with 0 that it is absent."""
    return {"key": name.encode(), "target": COMPARE_CREATE, "create_revision": revision}


def _lease_id(lease: Lease | None) -> int:
    if lease is None:
        return 0
    assert isinstance(lease, EtcdLease), lease
    return lease.id


def _failed(guard: Guard | None) -> GuardFailed:
    assert guard is not None, "a transaction without conditions succeeds"
    return GuardFailed(
        f"The key {guard.key}, created at revision {guard.revision}, was deleted or replaced."
    )
