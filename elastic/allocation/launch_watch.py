"""How a node learns that its launch cannot continue, and why two halves of a job never both do.

A node that cannot reach etcd may only be cut off itself. The controller nodes touch a heartbeat
file as long as they reach it, so the node gives up only if that has stopped too. It then ends the
launch in the run directory, which stops every node that can read it.

That leaves nodes which have lost the run directory. They keep training through an outage of the
storage, unless they also lose etcd or most of the other nodes. Only in those two cases may the
others continue without them (`node_membership.has_majority`).
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import Callable, Sequence, Set
from contextlib import suppress
from typing import Any

from everstep.elastic.allocation.node_membership import NODES_LOST, End, NodeInfo, has_majority
from everstep.elastic.allocation.node_rendezvous import STALE_SECONDS, StartFolder
from everstep.elastic.linux.addresses import connection_error
from everstep.elastic.linux.file_systems import refresh_names_or_raise
from everstep.elastic.linux.threads import in_thread
from everstep.elastic.protocol.keys import (
    AGENTS,
    agent_key,
    controller_key,
    job_prefix,
    leader_key,
    start_key,
    stop_key,
)
from everstep.elastic.run_files.own_errors import ErrorLog
from everstep.elastic.run_files.polling import Changes
from everstep.elastic.store.etcd_client import ATTEMPT_SECONDS
from everstep.elastic.store.messages import has_plan
from everstep.elastic.store.port import Store

LOOK_SECONDS = 1.0
CALM_SECONDS = 10.0
"""The time between two reads of the run directory while the node gets its news from etcd."""
SUPERSEDED = End(
    NODES_LOST, "failed: The job has continued without this node's etcd.", meets_again=True
)


class LaunchWatch:
    """One node's watch over the launch in `folder`.

    `members` run the job's own etcd, if it has one. A silence of `silent_seconds` may yet heal.
    """

    def __init__(
        self,
        job: str,
        folder: StartFolder,
        nodes: int,
        members: Sequence[NodeInfo],
        silent_seconds: float,
    ) -> None:
        self.has_store = False
        """Whether this node reaches etcd, which its heartbeat then tells the others."""
        self._job = job
        self._folder = folder
        self._nodes = nodes
        self._members = members
        self._silent_seconds = silent_seconds
        self._unanswered_since = math.inf
        """When the node began the first look at the run directory that has not succeeded."""
        self._is_closed = threading.Event()

    def follow_folder(
        self,
        on_end: Callable[[End], object],
        errors: ErrorLog,
        is_calm: Callable[[], bool],
        *,
        is_server: bool,
    ) -> None:
        """Touch the heartbeat and look for the launch's end, until `close`. Run it in a thread."""
        folder = self._folder
        seconds = LOOK_SECONDS * (1 if is_server else 1 + self._nodes / 200)
        changes = Changes([folder.path / "end.json", folder.following().path], CALM_SECONDS)
        is_readable = True
        end = None
        while not self._is_closed.wait(seconds):
            with errors.contained("Watching the run directory"):
                self._unanswered_since = min(self._unanswered_since, time.monotonic())
                if changes.are_likely() or not (is_readable and is_calm()):
                    is_readable, end = self._look()
                if end is not None and not self._is_closed.is_set():
                    on_end(end)
                elif is_server and self.has_store:
                    folder.show_life()
                if is_readable:
                    self._unanswered_since = math.inf

    def _look(self) -> tuple[bool, End | None]:
        """Return whether the storage answers, and the launch's end if it has one."""
        folder = self._folder
        try:
            refresh_names_or_raise(folder.path)
            has_end = (folder.path / "end.json").exists()
        except OSError:
            return False, None
        end = folder.read(End) if has_end else None
        return True, end or (SUPERSEDED if folder.successor() else None)

    def close(self) -> None:
        """Stop following the run directory."""
        self._is_closed.set()

    async def until_store_is_lost(self, store: Store) -> None:
        """Wait until the job's own etcd has lost its quorum, which it then never regains."""
        while True:
            asking = asyncio.ensure_future(store.get(start_key(self._job)))
            heals_by = time.monotonic() + self._silent_seconds
            try:
                while not (await asyncio.wait([asking], timeout=ATTEMPT_SECONDS))[0]:
                    # A partition may heal, but a member that has died never votes again.
                    is_late = time.monotonic() >= heals_by
                    is_hopeless = is_late or await most_are_dead(self._members)
                    if is_hopeless and await self.is_store_lost(asking):
                        return
            finally:
                asking.cancel()
            self.has_store = True
            await asyncio.sleep(ATTEMPT_SECONDS)

    async def is_store_lost(self, asking: asyncio.Future[Any]) -> bool:
        """Return whether no controller node reaches the store, and `asking` it remains in vain."""
        self.has_store = False
        if await self._others_live():
            return False
        # etcd may have been blocked by the same stall of the file system as that check.
        await asyncio.wait([asking], timeout=ATTEMPT_SECONDS)
        return not asking.done()

    async def until_controllers_are_lost(self, store: Store) -> None:
        """Wait until all nodes that run a controller are gone, in a job with the user's etcd."""
        while True:
            await asyncio.sleep(self._silent_seconds)
            if not await self._has_controller(store) and not await self._others_live():
                return

    async def _has_controller(self, store: Store) -> bool:
        if await store.get(leader_key(self._job)):
            return True
        # No candidate leads while none can read the journal.
        return bool((await store.get_prefix(controller_key(self._job, ""))).values)

    async def until_isolated(self, store: Store) -> None:
        """Wait until this node has lost both the run directory and etcd."""
        # Attempts are counted instead of time, since the whole job may have been suspended.
        attempts = 0
        while True:
            has_folder = time.monotonic() < self._unanswered_since + LOOK_SECONDS
            if has_folder or await self._answers(store):
                attempts = 0
                await asyncio.sleep(LOOK_SECONDS)
                continue
            attempts += 1
            # Any sooner, the reboot of a switch would cost all nodes their ranks.
            has_lasted = attempts * ATTEMPT_SECONDS >= self._silent_seconds / 2
            if (has_lasted or await most_are_dead(self._members)) and self._lacks_folder:
                return

    async def _answers(self, store: Store) -> bool:
        with suppress(TimeoutError):
            await asyncio.wait_for(store.get(start_key(self._job)), ATTEMPT_SECONDS)
            return True
        return False

    async def until_outnumbered(self, store: Store, launched: Set[int]) -> None:
        """Wait until this node has lost the run directory, and its etcd most of the nodes."""
        was_minority = False
        while True:
            is_minority = self._lacks_folder and await self._is_minority(store, launched)
            # Agents whose leases etcd has ended early are back by the next look.
            if is_minority and was_minority:
                return
            was_minority = is_minority
            await asyncio.sleep(LOOK_SECONDS)

    @property
    def _lacks_folder(self) -> bool:
        return time.monotonic() > self._unanswered_since + STALE_SECONDS

    async def _is_minority(self, store: Store, launched: Set[int]) -> bool:
        with suppress(TimeoutError):
            listing = store.get_prefix(job_prefix(self._job) + AGENTS)
            agents = (await asyncio.wait_for(listing, ATTEMPT_SECONDS)).values
            absent = {n for n in range(self._nodes) if agent_key(self._job, n) not in agents}
            if has_majority(absent, self._nodes, launched):
                return await asyncio.wait_for(self._may_be_training(store), ATTEMPT_SECONDS)
        return False

    async def _may_be_training(self, store: Store) -> bool:
        """Agents are also absent if a stall keeps them from joining, and once the job is over."""
        return await has_plan(store, self._job) and await store.get(stop_key(self._job)) is None

    async def is_superseded(self, seconds: float) -> bool:
        """Return whether a later launch has the job. Waits up to `seconds` for the storage."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not await in_thread(self._folder.is_readable):
                    await asyncio.sleep(LOOK_SECONDS)
                return await in_thread(self._folder.successor) is not None
        return False

    async def until_superseded(self) -> None:
        """Wait until a later launch has the job."""
        while not await self.is_superseded(math.inf):
            await asyncio.sleep(LOOK_SECONDS)

    async def _others_live(self) -> bool:
        try:
            return await in_thread(self._folder.lives)
        except OSError:
            # A heartbeat that cannot be read proves nothing.
            return True


async def most_are_dead(members: Sequence[NodeInfo]) -> bool:
    """Return whether most members of the job's own etcd have exited on hosts that are still up."""
    tries = (connection_error(each.host, each.ports[0], LOOK_SECONDS) for each in members)
    dead = sum(isinstance(it, ConnectionRefusedError) for it in await asyncio.gather(*tries))
    return 2 * dead > len(members)
