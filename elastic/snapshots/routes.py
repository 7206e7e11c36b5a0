"""Chooses the network over which a node exchanges snapshots with another.

Plans name a snapshot server by its *main* address, which is on the network that carries the leases.
A server may listen on further addresses, and lists them on request. An agent measures the networks
on which these respond, since an interface's nominal speed says nothing about the switches.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

from everstep.elastic.linux.addresses import interface_of, own_address
from everstep.elastic.snapshots.channel import MAX_SAMPLE_BYTES, Addresses, Channel, Probe

PROBE_SECONDS = 2
"""The time after which a silent address counts as unreachable. It allows for one lost SYN."""
MIN_SAMPLE_BYTES = 64 << 10
"""More than the largest packet, so that a path with a wrong MTU counts as unreachable."""
MEASURING_SECONDS = 0.15
STREAMS = 4
"""The connections of a measurement. A single one would measure a CPU core on a fast network."""
MAX_MEASURED = 3
"""The number of further networks that are measured. A node may have an equal one for each GPU."""
MAIN_WEIGHT = 0.8
"""The factor on the main network's rate, by which snapshots avoid the leases in a near tie."""
RETRY_SECONDS = 300.0
"""The time after which a new connection measures again, since a network may have been busy."""

_log = logging.getLogger(__name__)


class Routes:
    """A node's choices of a network. Any thread may use them.

    `hosts` are the node's further addresses, the most promising first. If the user has chosen them
    (`is_named`), they are used however slow they are.
    """

    def __init__(self, token: str, hosts: Sequence[str] = (), is_named: bool = False) -> None:
        self._token = token
        self._hosts = hosts
        self._is_named = is_named
        self._choosing: dict[str, threading.Lock] = {}
        self._main_until: dict[str, float] = {}
        self._measuring = threading.Lock()
        self._rates: dict[str, float] = {}
        """The most bytes per second that each network has had, by this node's address in it."""
        self._measured_at: dict[str, float] = {}
        self._fastest = ""
        self._fastest_since = 0.0

    def to(self, server: str) -> str:
        """Return the best address that responds of the server whose main address is `server`."""
        if not self._hosts:
            return server
        with self._choosing.setdefault(server, threading.Lock()):
            if time.monotonic() < self._main_until.get(server, 0.0):
                return server
            try:
                chosen = self._choose(server)
            except OSError:
                # The caller has more patience with a slow node, and reports one that is gone.
                self._main_until[server] = time.monotonic() + PROBE_SECONDS
                return server
            if chosen == server:
                self._main_until[server] = time.monotonic() + RETRY_SECONDS
            return chosen

    def _choose(self, server: str) -> str:
        candidates = self._candidates(server)
        known = candidates.get(self._fastest)
        others = list(candidates.values())
        # A recovery changes the buddies, and should not wait for networks that are known to lose.
        if known and not self._needs_confirming:
            if self._reaches(known, server):
                return known
            others.remove(known)
        with ThreadPoolExecutor(max(len(others), 1)) as pool:
            answers = pool.map(lambda address: self._reaches(address, server), others)
            reached = [address for address, works in zip(others, answers, strict=True) if works]
        if not reached:
            if self._is_named or known:
                _log.warning(
                    "Snapshots for %s use the job's main network, because that node does not "
                    "respond on %s. Check the link, its MTU and cluster.snapshot_network.",
                    server,
                    interface_of(self._fastest or self._hosts[0]),
                )
            return server
        if self._is_named:
            return reached[0]
        with self._measuring:
            rates = {address: self._rate(address) for address in reached[:MAX_MEASURED]}
            rates = {server: MAIN_WEIGHT * self._rate(server)} | rates
            fastest = max(self._rates, key=self._rates.__getitem__, default="")
            if fastest != self._fastest:
                self._fastest = fastest
                self._fastest_since = self._measured_at.get(fastest, 0.0)
        return max(rates, key=rates.__getitem__)

    @property
    def _needs_confirming(self) -> bool:
        """Whether the fastest network has won only one measurement, and that long ago."""
        has_won_again = self._measured_at[self._fastest] > self._fastest_since
        return not has_won_again and time.monotonic() > self._fastest_since + RETRY_SECONDS

    def _candidates(self, server: str) -> dict[str, str]:
        """Return the server's further addresses, by the address from which this node gets there.

        This leaves out what only the main network's gateway leads to, and addresses that every node
        has, such as that of Docker's bridge. Both would lead to some other machine.
        """
        with closing(self._connect(server)) as channel:
            offered = _probe(channel, memoryview(b"")).further
        found = {_source(it): it for it in offered if not interface_of(it.rpartition(":")[0])}
        return {host: found[host] for host in self._hosts if host in found}

    def _reaches(self, address: str, server: str) -> bool:
        with suppress(OSError), closing(self._connect(address)) as channel:
            return _probe(channel, memoryview(bytearray(MIN_SAMPLE_BYTES))).main == server
        return False

    def _rate(self, address: str) -> float:
        """Return the bytes per second of the network that leads to `address`, or 0 if it fails."""
        source = _source(address)
        began = time.monotonic()
        if began > self._measured_at.get(source, -math.inf) + RETRY_SECONDS:
            with suppress(OSError), ThreadPoolExecutor(STREAMS) as pool:
                received = sum(pool.map(self._download, [address] * STREAMS))
                rate = received / (time.monotonic() - began)
                self._rates[source] = max(rate, self._rates.get(source, 0.0))
                self._measured_at[source] = began
                _log.info("Measured %.3g Gbit/s on %s.", rate * 8e-9, interface_of(source))
        return self._rates.get(source, 0.0)

    def _download(self, address: str) -> int:
        buffer = memoryview(bytearray(MAX_SAMPLE_BYTES))
        received = 0
        with closing(self._connect(address)) as channel:
            deadline = time.monotonic() + MEASURING_SECONDS
            while not received or time.monotonic() < deadline:
                sample = buffer[: max(MIN_SAMPLE_BYTES, received // 2)]
                _probe(channel, sample)
                received += len(sample)
        return received

    def _connect(self, address: str) -> Channel:
        return Channel.connect(address, self._token, PROBE_SECONDS)


def _probe(channel: Channel, sample: memoryview) -> Addresses:
    channel.send(Probe(len(sample)))
    addresses = channel.answer(Addresses)
    channel.receive_into(sample)
    return addresses


def _source(address: str) -> str:
    """Return this node's address on the route to host:port, or "" if there is no route."""
    with suppress(ValueError):
        return own_address(None, address.rpartition(":")[0])
    return ""
