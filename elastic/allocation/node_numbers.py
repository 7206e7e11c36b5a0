"""Numbers the nodes of a job whose launcher does not, as with ``--rdzv-backend c10d``.

A node claims a number by creating the file ``NUMBER.TURN``, and touches that as its heartbeat. The
highest turn holds the number. No file is replaced or removed, so only one newcomer can succeed a
node that is gone, and a frozen node finds its successor's file when it wakes.

While the job runs, a stale heartbeat may only mean that the node's storage hangs. Its number is
then free once the job's etcd has lost the node too.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import NamedTuple

from xxhash import xxh3_64_hexdigest

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.allocation.node_membership import End, NodeMembership
from everstep.elastic.allocation.node_rendezvous import (
    STALE_SECONDS,
    StartFolder,
    changed_at,
    current_start,
    names_in,
    server_time,
)
from everstep.elastic.linux.file_systems import refresh_names_or_raise
from everstep.elastic.linux.threads import Beats, heartbeat

HEARTBEAT_SECONDS = 1.5


class Claim(NamedTuple):
    """A node's number, which `turn` other nodes have had before."""

    node: int
    turn: int


class NodeNumbers:
    """One node's view of the numbers of its `allocation`, in which `node` is only a preference."""

    def __init__(self, allocation: Allocation, run_dir: Path) -> None:
        self._allocation = allocation
        self._run_dir = run_dir
        name = xxh3_64_hexdigest(allocation.name.encode())
        self._path = run_dir / "allocations" / f"numbers-{name}"
        self._launch: StartFolder | None = None
        """The latest launch that this node has seen running."""
        self._free: set[Claim] = set()

    def wait(self, notify: Callable[[str], None]) -> Claim | End:
        """Wait for a number, or for the end of a job that has not needed this node."""
        found = self.look()
        if found is None:
            notify(f"Waiting to replace a node of {self._allocation.name}, once one is gone.")
        while found is None:
            time.sleep(2 * HEARTBEAT_SECONDS)
            # A spare outlasts an outage of the storage.
            with suppress(OSError):
                found = self.look()
        return found

    def look(self) -> Claim | End | None:
        """Try once to claim a number. Raises OSError."""
        free_before = self._free
        self._free = set()
        self._path.mkdir(parents=True, exist_ok=True)
        launch = current_start(self._run_dir, self._allocation)
        membership = launch.read_or_raise(NodeMembership)
        running = None
        if membership is not None and membership.allocation == self._allocation.name:
            self._launch = launch
            running = membership.address
        end = self._launch.read_or_raise(End) if self._launch else None
        if end is not None and not end.meets_again:
            return end
        free = self._unclaimed()
        if free and running is not None and end is None:
            # Without an answer, or before any agent has registered, no node is known to be lost.
            alive = running.live_nodes() or range(self._allocation.nodes)
            free = {claim for claim in free if not claim.turn or claim.node not in alive}
        self._free = free
        for claim in sorted(self._free, key=lambda it: (it.node != self._allocation.node, it)):
            # After a stall of the storage, all heartbeats are old until the next ones arrive.
            if claim.turn and claim not in free_before:
                break
            with suppress(FileExistsError):
                self._file(claim).touch(exist_ok=False)
                return claim
        return None

    def _unclaimed(self) -> set[Claim]:
        """Return the next claim to each number that has no fresh heartbeat."""
        now = server_time(self._path)
        names = (name for name in names_in(self._path) if name[0].isdecimal())
        claims = (Claim(*map(int, name.split("."))) for name in names)
        latest = {claim.node: claim for claim in sorted(claims)}
        free = set()
        for node in range(self._allocation.nodes):
            if node not in latest:
                free.add(Claim(node, 0))
            elif changed_at(self._file(latest[node])) < now - STALE_SECONDS:
                free.add(Claim(node, latest[node].turn + 1))
        return free

    def holding(
        self, claim: Claim, on_replaced: Callable[[], object]
    ) -> AbstractContextManager[None]:
        """Keep a number during a `with` block. A thread reports if another node has taken it."""
        return heartbeat("node-number", self._touches(claim, on_replaced), HEARTBEAT_SECONDS)

    def _touches(self, claim: Claim, on_replaced: Callable[[], object]) -> Beats:
        touched_at = time.monotonic()
        in_doubt_until = touched_at
        while True:
            yield
            with suppress(OSError):
                os.utime(self._file(claim))
                if time.monotonic() - touched_at > STALE_SECONDS / 2:
                    in_doubt_until = time.monotonic() + STALE_SECONDS
                touched_at = time.monotonic()
                if touched_at < in_doubt_until:
                    # This costs the server, and only a node that was silent can have a successor.
                    refresh_names_or_raise(self._path)
                if self._file(Claim(claim.node, claim.turn + 1)).exists():
                    on_replaced()

    def _file(self, claim: Claim) -> Path:
        return self._path / f"{claim.node}.{claim.turn}"
