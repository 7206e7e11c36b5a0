"""Opening the store that a run's settings describe."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from everstep.elastic.config.store import StoreConfig
from everstep.elastic.store.memory import MemoryStore
from everstep.elastic.store.port import Store


@asynccontextmanager
async def open_store(config: StoreConfig, log: Path) -> AsyncIterator[Store]:
    """Open the store that `config` describes, and close it on exit. A private etcd logs to `log`.

    Raises:
        ValueError: A certificate or password is missing, or there is no etcd binary to start.
        StoreUnavailable: etcd does not respond or does not start.
        StoreRefused: etcd rejects this user.
    """
    if config.kind == "memory":
        memory = MemoryStore()
        try:
            yield memory
        finally:
            await memory.close()
        return
    # Importing gRPC takes longer than all imports of a run without etcd, so it is deferred.
    from everstep.elastic.store.etcd import open_etcd

    async with open_etcd(config, log) as (etcd, _, _):
        yield etcd
