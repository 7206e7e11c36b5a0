"""Keeps a node's snapshots for as long as its agent runs, and saves them before it exits.

The snapshots outlive the agent's registration, so a node that was dropped brings them back when it
rejoins. Normally the controller says which snapshot to write to disk. If it cannot, each agent
writes all that it holds. That needs no agreement: once one node accepts no more snapshots, the job
can commit none that this node lacks, so every node still has its shards of the last committed one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from everstep.elastic.agent.events import Event
from everstep.elastic.agent.processes import NodeSpec
from everstep.elastic.protocol.messages import SnapshotWritten, WriteSnapshot
from everstep.elastic.protocol.snapshots import NO_NODE, HeldSnapshot, SnapshotId
from everstep.elastic.snapshots.notice_period import NoticePeriod, backup_delay
from everstep.elastic.snapshots.server import SnapshotServer
from everstep.health.formatting import duration

FIRST_PAUSE_SECONDS = 1.0
LONGEST_PAUSE_SECONDS = 30.0

_log = logging.getLogger(__name__)


class SnapshotKeeper:
    """The snapshot server of a node, for one launch of the job. Use it from the event loop."""

    def __init__(
        self, spec: NodeSpec, make_server: Callable[..., SnapshotServer], must_exit: asyncio.Event
    ) -> None:
        self.token = spec.token
        self.deliver: Callable[[Event], None] = lambda _: None
        """The receiver of the server's reports, which is the agent's current registration."""
        self.never_gives_up = False
        """Whether `save` has no time limit, because nobody but the agent wants it to exit."""
        self._spec = spec
        self._must_exit = must_exit
        self._loop = asyncio.get_running_loop()
        self.save_seconds = spec.save_seconds
        self._saving = asyncio.Lock()
        self._saved: tuple[HeldSnapshot, ...] = ()
        notify = partial(self._from_thread, lambda report: self.deliver(report))
        self.server = make_server(spec.node, spec.token, notify)
        self.notice_period = NoticePeriod(self.server, self._write_shards, spec.clock.now)
        self.address = self.server.start(spec.host)
        if spec.snapshot_hosts:
            self.server.add_networks(spec.snapshot_hosts, is_named=spec.names_snapshot_network)

    def write(self, order: WriteSnapshot) -> None:
        """Start to write the shards that the controller has asked for, and report the result."""
        began_at = self._loop.time()

        def done(answer: SnapshotWritten) -> None:
            self.deliver(answer)
            pause = backup_delay(self._loop.time() - began_at)
            self._loop.call_later(pause, self._write_backups, order.snapshot)

        self.server.write(order, partial(self._from_thread, done))

    def _write_backups(self, snapshot: SnapshotId) -> None:
        """Add the shards that slow nodes have left out, since their other copies will be gone."""
        if self._must_exit.is_set():
            for held in self.server.fence(snapshot.generation + 1):
                if held.snapshot == snapshot:
                    self.server.write(self._order_for(held), lambda _: None)

    async def save(self) -> bool:
        """Stop accepting snapshots and write those held to disk. Return whether there were any.

        In a notice period, the ranks first finish their step.
        Failed writes are retried for checkpoint.timeout_seconds.
        """
        spec = self._spec
        if not spec.save:
            return False
        async with self._saving:
            if self.server.needed(with_backups=True):
                await self.notice_period.wait_for_step()
            held = self.server.freeze()
            if not held or held == self._saved:
                return bool(held)
            try:
                async with asyncio.timeout(None if self.never_gives_up else self.save_seconds):
                    await self._write_until_done()
                self._saved = held
                _log.warning("Node %d has saved its snapshots in %s.", spec.node, spec.save)
            except TimeoutError:
                waited = duration(self.save_seconds)
                _log.error("Node %d could not save its snapshots within %s.", spec.node, waited)
            return True

    async def _write_until_done(self) -> None:
        pause = FIRST_PAUSE_SECONDS
        while problem := await self._write_held():
            limit = f" for up to {duration(self.save_seconds)} (checkpoint.timeout_seconds)"
            _log.warning(
                "Node %d holds on to its snapshots, and keeps trying to save them%s: %s",
                self._spec.node,
                "" if self.never_gives_up else limit,
                problem,
            )
            await asyncio.sleep(pause)
            pause = min(2 * pause, LONGEST_PAUSE_SECONDS)

    async def _write_held(self) -> str:
        """Write the oldest snapshot first, as all nodes have it. Return the first problem."""
        for held in self.server.freeze():
            if problem := await self._write_shards(held):
                return problem
        return ""

    async def _write_shards(self, held: HeldSnapshot) -> str:
        answers: asyncio.Queue[SnapshotWritten] = asyncio.Queue()
        self.server.write(self._order_for(held), partial(self._from_thread, answers.put_nowait))
        return (await answers.get()).problem

    def _order_for(self, held: HeldSnapshot) -> WriteSnapshot:
        node = self._spec.node
        ranks = range(held.world_size)
        writers = tuple(node if rank in held.ranks else NO_NODE for rank in ranks)
        return WriteSnapshot(held.snapshot, writers, held.snapshot.folder_in(self._spec.save))

    def _from_thread(self, receive: Callable[..., None], report: Event) -> None:
        # A write to a slow disk may end after the event loop.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(receive, report)
