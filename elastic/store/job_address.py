"""Asks a job's etcd whether the job runs, on behalf of a process that is no part of it.

A heartbeat in a file also stops when the storage hangs. So the file has this address too, and
whoever finds the heartbeat stale asks here before taking anything over. A copy of that file has
the address as well, so an address counts only in the place for which it was written.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

import msgspec

from everstep.elastic.config.store import StoreConfig
from everstep.elastic.linux.addresses import connection_error
from everstep.elastic.linux.file_systems import Place, outage_in
from everstep.elastic.protocol.keys import AGENTS, job_prefix, leader_key
from everstep.elastic.store.port import StoreRefused, StoreUnavailable

CONNECT_SECONDS = 2.0
ANSWER_SECONDS = 10.0
LOOK_SECONDS = 1.0
_CREDENTIALS = dict.fromkeys(("user", "password", "password_env"))
_own_stores: dict[frozenset[str], StoreConfig] = {}


def trust(store: StoreConfig) -> None:
    """Use this process's own settings, and so its password, to ask at the same endpoints."""
    _own_stores[frozenset(store.endpoints)] = store


class JobAddress(msgspec.Struct, frozen=True):
    """Where the etcd of one launch of a job is. It has no user or password."""

    job: str
    store: str
    """The store's settings as JSON."""
    lease_seconds: float
    """The longest time for which a dead process stays registered."""
    is_private: bool = False
    """Whether this etcd ends with the launch, and has a certificate that no other one has."""
    mark: tuple[str, str] = ("", "")
    """A key and its value, which tell this launch from later ones in the user's own etcd."""
    place: Place | None = None
    """The file or directory that the launch holds. everstep 0.8.0 did not record it."""

    @classmethod
    def of(cls, job: str, store: StoreConfig, lease_seconds: float) -> Self:
        """Return the address of a job, as yet without a `mark`."""
        store = store.model_copy(update=_CREDENTIALS)
        return cls(job, store.model_dump_json(exclude_defaults=True), lease_seconds)

    def marked(self, key: str, value: str) -> Self:
        """Return the address of the launch during which `key` has this value."""
        return msgspec.structs.replace(self, mark=(key, value))

    def placed(self, path: str) -> Self:
        """Return the address that counts for `path`, and for no copy of it. Raises OSError."""
        return msgspec.structs.replace(self, place=Place.of(path))

    def line(self, path: str) -> str:
        """Return the address for the file `path`, as `runs_at` takes it. Raises OSError."""
        return msgspec.json.encode(self.placed(path)).decode()

    def holds(self, path: str) -> bool:
        """Return whether the launch is alive, and `path` is no mere copy. Raises OSError."""
        if self.place is not None and Place.of(path).is_copy_of(self.place):
            return False
        return self.runs()

    def live_nodes(self) -> set[int] | None:
        """Return the nodes whose agents hold a lease, or None unless the launch answers.

        Raises OSError if an outage of the storage hides the certificate.
        """
        try:
            return asyncio.run(self._ask())
        except (ValueError, TimeoutError, StoreUnavailable, StoreRefused) as error:
            if outage := outage_in(error):
                raise outage from None
            return None

    def runs(self) -> bool:
        """Return whether the launch is alive, which may take a lease's time. Raises OSError."""
        # The user's etcd outlives a killed job, and is a little late in ending its leases.
        certain_at = time.monotonic() + self.lease_seconds + 2 * LOOK_SECONDS
        while self.live_nodes() is not None:
            if self.is_private or time.monotonic() > certain_at:
                return True
            time.sleep(LOOK_SECONDS)
        return False

    def _settings(self) -> StoreConfig:
        # Anyone may have written the address, so it must not choose which secret goes where.
        found = StoreConfig.model_validate_json(self.store).model_copy(update=_CREDENTIALS)
        own = _own_stores.get(frozenset(found.endpoints), found)
        return own.model_copy(update={"prefix": found.prefix})

    async def _ask(self) -> set[int] | None:
        config = self._settings()
        # gRPC would keep trying a port that refuses it, and so delay the start after a dead job.
        if not await _any_listens(config.endpoints):
            return None
        from everstep.elastic.store.open import open_store

        key, value = self.mark
        prefix = job_prefix(self.job) + AGENTS
        async with open_store(config, Path(os.devnull)) as store, asyncio.timeout(ANSWER_SECONDS):
            agents = (await store.get_prefix(prefix)).values
            nodes = {int(agent.removeprefix(prefix)) for agent in agents}
            if self.is_private:
                return nodes
            is_held = bool(nodes or await store.get(leader_key(self.job)))
            return nodes if is_held and await store.get(key) == value.encode() else None


def runs_at(line: str, path: str) -> bool:
    """Return whether `line` is the address of a live launch that holds `path`. Raises OSError."""
    with suppress(msgspec.DecodeError):
        return msgspec.json.decode(line, type=JobAddress).holds(path)
    return False


async def _any_listens(endpoints: Sequence[str]) -> bool:
    for answer in asyncio.as_completed([_listens(endpoint) for endpoint in endpoints]):
        if await answer:
            return True
    return False


async def _listens(endpoint: str) -> bool:
    host, _, port = endpoint.rpartition(":")
    return await connection_error(host.strip("[]"), int(port), CONNECT_SECONDS) is None
