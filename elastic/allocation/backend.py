"""A torchrun rendezvous backend on etcd, for scripts that do not use everstep.

Each torchrun agent registers a `Seat` in etcd under a lease. A background thread watches all keys,
so torchrun's ten polls per second cost nothing. Any agent that sees that a rendezvous round is due
(`elastic.allocation.rounds`) tries to create the round's key, and the first one wins. A rendezvous
is never closed to agents that arrive later, so the same ``--rdzv-id`` can be reused.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import sys
import threading
from collections.abc import Coroutine
from contextlib import suppress
from datetime import timedelta
from itertools import count
from typing import Any, TypeVar
from urllib.parse import quote
from uuid import uuid4

import msgspec
from pydantic import ValidationError
from torch.distributed import DistError, TCPStore
from torch.distributed.elastic import rendezvous

from everstep.elastic.allocation.rounds import Round, Seat, next_round, waiting, working
from everstep.elastic.config.base import LeaseSeconds, Seconds, Text
from everstep.elastic.config.store import StoreConfig
from everstep.elastic.linux.addresses import own_address
from everstep.elastic.store.etcd import EtcdStore
from everstep.elastic.store.etcd_access import read_access
from everstep.elastic.store.port import AlreadyExists, Lease, LeaseLost

Result = TypeVar("Result")
LOOK_SECONDS = 0.1
OF_TORCHRUN = ("timeout", "rank")
"""The options that torchrun itself adds to --rdzv-conf."""

_log = logging.getLogger(__name__)


class _Options(StoreConfig):
    # These three mean the same as for c10d.
    join_timeout: Seconds = 600.0
    last_call_timeout: Seconds = 30.0
    read_timeout: Seconds = 60.0
    # The time until a silent agent counts as lost.
    lease_seconds: LeaseSeconds = 15.0
    # Like cluster.network.
    network: Text | None = None
    # The identity by which a node keeps its rank across rounds. The default is its host name.
    name: Text | None = None


class EtcdRounds(rendezvous.RendezvousHandler):
    """The rendezvous handler for ``torchrun --rdzv-backend everstep``.

    The constructor raises ValueError for invalid options, and any error from opening the store.
    """

    def __init__(self, parameters: rendezvous.RendezvousParameters) -> None:
        self._parameters = parameters
        self._options = options = _options(parameters)
        peer = options.endpoints[0].rpartition(":")[0]
        self._host = parameters.local_addr or own_address(options.network, peer)
        self._prefix = f"/everstep-rendezvous/{quote(parameters.run_id, safe='')}/"
        self._round = Round()
        self._seats: dict[str, Seat] = {}
        self._own: Seat | None = None
        self._name = ""
        self._lease: Lease | None = None
        self._is_closed = False
        self._loop = asyncio.new_event_loop()
        self._came_at = self._loop.time()
        threading.Thread(target=self._loop.run_forever, name="rendezvous", daemon=True).start()
        self._store = self._call(EtcdStore.connect(read_access(options), options.prefix))
        self._following = self._call(self._follow())

    def get_backend(self) -> str:
        """Return the backend's name."""
        return "everstep"

    def get_run_id(self) -> str:
        """Return the value of --rdzv-id."""
        return self._parameters.run_id

    def next_rendezvous(self) -> rendezvous.RendezvousInfo:
        """Wait for a rendezvous round that includes this agent."""
        timeout = timedelta(seconds=self._options.read_timeout)
        while True:
            # Each round gets a new TCPStore, so that it never sees another round's keys.
            server = TCPStore(self._host, 0, None, True, timeout, wait_for_workers=False)
            self._own = Seat(uuid4().hex, self._host, server.port)
            seats = self._call(self._join(self._own))
            rank = seats.index(self._own)
            first = seats[0]
            try:
                store = TCPStore(first.host, first.port, timeout=timeout) if rank else server
                where = rendezvous.RendezvousStoreInfo.build(rank, store, self._host)
            except DistError as error:
                _log.warning("Rank 0 was lost at the start of the rendezvous round: %s", error)
            else:
                return rendezvous.RendezvousInfo(store, rank, len(seats), where)

    def num_nodes_waiting(self) -> int:
        """Return a positive number if this agent must stop its workers for the next round."""
        last = self._round
        seats = self._seats.copy()
        if seats.get(self._name) != self._own:
            # This agent's lease has ended, so the other agents do not count it.
            return 1
        return waiting(last, seats, self._parameters.max_nodes)

    def is_closed(self) -> bool:
        """Return whether the script has completed since this agent joined."""
        return self._is_closed

    def set_closed(self) -> None:
        """Close the rendezvous for the agents that are currently waiting."""
        self._call(self._store.put(f"{self._prefix}closed", b""), self._options.lease_seconds)

    def shutdown(self) -> bool:
        """Leave the rendezvous, and close it if the script has completed.

        In every other case, torchrun calls this method while an exception is propagating.
        """
        with suppress(TimeoutError):
            if sys.exception() is None and self._own is not None:
                self.set_closed()
        if self._lease is not None:
            self._call(self._lease.revoke())
        self._loop.call_soon_threadsafe(self._following.cancel)
        self._call(self._store.close())
        return True

    def _call(self, work: Coroutine[Any, Any, Result], seconds: float | None = None) -> Result:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(seconds)

    async def _follow(self) -> asyncio.Task[None]:
        found = await self._store.get_prefix(self._prefix)
        for key, value in found.values.items():
            self._learn(key, value)
        self._is_closed = False

        async def follow() -> None:
            async for change in self._store.watch(self._prefix, after=found.revision):
                self._learn(change.key, change.value)

        return asyncio.create_task(follow())

    def _learn(self, key: str, value: bytes | None) -> None:
        match key.removeprefix(self._prefix).split("/", 1), value:
            case ["seats", name], bytes(content):
                self._seats[name] = msgspec.json.decode(content, type=Seat)
                self._came_at = self._loop.time()
            case ["seats", name], None:
                self._seats.pop(name, None)
            case ["rounds", number], bytes(content) if int(number) > self._round.number:
                self._round = msgspec.json.decode(content, type=Round)
            case ["closed"], bytes():
                self._is_closed = True

    async def _join(self, own: Seat) -> list[Seat]:
        """Wait for a rendezvous round that includes this agent, and return its agents by rank."""
        least = self._parameters.min_nodes
        most = self._parameters.max_nodes
        options = self._options
        clock = self._loop.time
        try:
            async with asyncio.timeout(options.join_timeout) as deadline:
                while own not in self._round.seats.values():
                    if self._following.done():
                        self._following.result()
                    if self._is_closed:
                        raise rendezvous.RendezvousClosedError(
                            "The other nodes have already completed the script."
                        )
                    due = next_round(self._round, self._seats, least, most)
                    is_quiet = clock() > self._came_at + options.last_call_timeout
                    if self._seats.get(self._name) != own:
                        await self._sit(own)
                    elif due is not None and (is_quiet or len(due.seats) == most):
                        with suppress(AlreadyExists):
                            key = f"{self._prefix}rounds/{due.number}"
                            await self._store.create(key, msgspec.json.encode(due))
                    elif working(self._round, self._seats) == most:
                        # A spare node waits without a time limit.
                        deadline.reschedule(clock() + options.join_timeout)
                    await asyncio.sleep(LOOK_SECONDS)
        except TimeoutError:
            raise rendezvous.RendezvousTimeoutError(
                f"The rendezvous {self.get_run_id()} did not start within "
                f"{options.join_timeout:g} s. {len(self._seats)} agents have joined, and {least} "
                "are needed. Start more agents, or raise join_timeout in --rdzv-conf."
            ) from None
        return list(self._round.seats.values())

    async def _sit(self, own: Seat) -> None:
        value = msgspec.json.encode(own)
        with suppress(LeaseLost):
            if self._lease is not None:
                await self._store.put(f"{self._prefix}seats/{self._name}", value, self._lease)
                return
        self._lease = await self._store.lease(self._options.lease_seconds)
        host = self._options.name or os.environ.get("SLURMD_NODENAME") or socket.gethostname()
        # A host may have several agents.
        for number in count():
            self._name = f"{host}/{number}"
            with suppress(AlreadyExists):
                await self._store.create(f"{self._prefix}seats/{self._name}", value, self._lease)
                return


def _options(parameters: rendezvous.RendezvousParameters) -> _Options:
    given = {name: value for name, value in parameters.config.items() if name not in OF_TORCHRUN}
    if "password" in given:
        raise ValueError(
            "--rdzv-conf: Other users can read a password on the command line. Use password_env "
            "instead."
        )
    try:
        return _Options.model_validate({**given, "endpoints": parameters.endpoint.split(",")})
    except ValidationError as error:
        found = "; ".join(" ".join(map(str, (*e["loc"][:1], e["msg"]))) for e in error.errors())
        known = _Options.model_fields.keys() - {"kind", "controllers", "endpoints", "password"}
        raise ValueError(
            f"{found}. --rdzv-endpoint must be etcd's host:port, and --rdzv-conf accepts "
            f"{', '.join(sorted(known))}."
        ) from None
