"""The agent of a node, which connects the node's workers to the job's key-value store.

An agent's *life* (`elastic.agent.life`) ends when the job has continued without the node, because
its lease expired or it did not answer (`elastic.agent.registration`). The agent then kills its
workers and starts a new life with new workers. It never adopts processes from an earlier life. Its
snapshots stay, however (`elastic.agent.snapshot_keeper`). If an error ends a life, the agent saves
them before it starts the next.

An agent that is asked to leave drains. It marks its record as draining and starts no more workers.
Its workers keep running and hand over their state, until the leader dismisses the unused node or
`drain_timeout_seconds` have passed. If it holds snapshots and no leader answers, it writes them to
disk and exits.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

from everstep.elastic.agent.devices import DeviceState, Outage
from everstep.elastic.agent.events import Departure, Notice
from everstep.elastic.agent.hardware import NodeHardware
from everstep.elastic.agent.job_token import join_token
from everstep.elastic.agent.life import Life, storage_faults
from everstep.elastic.agent.machine import State
from everstep.elastic.agent.processes import NodeProcesses, NodeSpec
from everstep.elastic.agent.snapshot_keeper import SnapshotKeeper
from everstep.elastic.agent.spawn import Spawner
from everstep.elastic.linux.tasks import cancel
from everstep.elastic.linux.threads import Threads
from everstep.elastic.protocol.messages import (
    Stop,
)
from everstep.elastic.rendezvous.server import RendezvousServer
from everstep.elastic.run_files.own_errors import Backoff, ErrorLog
from everstep.elastic.snapshots.server import SnapshotServer
from everstep.elastic.store.port import (
    Store,
    StoreRefused,
)
from everstep.health.events import DeviceId, FaultKind
from everstep.health.hardware import HardwareHealth

LEADER_SECONDS = 6.0
"""The silence of the leader after which an agent that must exit saves on its own. It outlasts an
election, and leaves most of a spot instance's notice of 30 seconds."""
AGENT_RESTARTS = 5
"""The `NodeSpec.restarts` of a real job. One more error makes the agent exit."""


_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class AgentStats:
    """The current statistics of a node's agent."""

    node: int
    state: State | None
    """The agent's lifecycle phase, or None while the agent is not registered in the store."""
    devices: Mapping[DeviceId, DeviceState]
    failures: Mapping[tuple[DeviceId, FaultKind], int]
    """The number of failures by device and kind."""
    lease_seconds: float
    """The time for which the agent's registration in the store is guaranteed to last."""
    refused: int = 0
    """The number of clients that were rejected at the agent's ports since the agent last joined the
    job."""
    fault_has_fired: bool = False
    """Whether an injected fault has fired on the node since the agent last joined the job."""
    outage: Outage | None = None


class Agent:
    """The agent of one node. `run` returns once the agent is not needed and has no workers left.

    `drain`, `expect_end` and `save_snapshots` may be called at any time from the event loop.
    """

    def __init__(
        self,
        spec: NodeSpec,
        store: Store,
        spawner: Spawner,
        make_processes: Callable[..., NodeProcesses] = NodeProcesses,
        make_rendezvous: Callable[[str], RendezvousServer] = RendezvousServer,
        make_hardware: Callable[..., NodeHardware] = NodeHardware,
        make_snapshots: Callable[..., SnapshotServer] = SnapshotServer,
    ) -> None:
        self._spec = spec
        self._store = store
        self._spawner = spawner
        self._make_processes = make_processes
        self._make_rendezvous = make_rendezvous
        self._make_hardware = make_hardware
        self._make_snapshots = make_snapshots
        Threads().submit(storage_faults(spec).start, spec.faults)
        self._asked_to_leave = asyncio.Event()
        self._must_exit = asyncio.Event()
        self._leader_is_alive = asyncio.Event()
        self._snapshots: SnapshotKeeper | None = None
        self._life: Life | None = None
        self._backoff = Backoff()
        self._failures: Counter[tuple[DeviceId, FaultKind]] = Counter()
        self.stop: Stop | None = None
        """How the job has ended, if that is why `run` has returned."""
        self.awaits_replacement = False
        """Whether the agent has handed over its snapshots, and its pod should now be replaced."""

    def stats(self) -> AgentStats:
        """Return the agent's current statistics. Any thread may call this method."""
        node = self._spec.node
        life = self._life
        if life is None or life.lease is None:
            empty = dict.fromkeys(self._spec.devices, DeviceState.EMPTY)
            return AgentStats(node, None, empty, dict(self._failures), 0.0)
        return AgentStats(
            node,
            life.machine.state,
            life.machine.devices.states(),
            dict(self._failures),
            life.lease_seconds,
            life.refused,
            life.machine.fault_has_fired,
            life.machine.devices.outage,
        )

    @property
    def has_lease(self) -> bool:
        """Whether the agent is certain to be registered. Any thread may ask."""
        life = self._life
        return life is not None and not life.is_over and life.lease_seconds > 0

    def drain(self) -> None:
        """Ask the agent to hand over the node's work and exit."""
        self._asked_to_leave.set()
        self.expect_end()

    def give_up_host(self) -> None:
        """Drain of the agent's own accord, so that it stays until its snapshots are safe."""
        if self._snapshots is not None:
            self._snapshots.never_gives_up = not self._must_exit.is_set()
        self._asked_to_leave.set()

    def expect_end(self) -> None:
        """Warn the agent that it will be killed, so that it saves if no leader does."""
        if self._must_exit.is_set():
            return
        self._must_exit.set()
        # Even without --save, ranks that have got the same signal must not end the whole job.
        if self._life is not None and self._life.lease is not None:
            self._life.deliver(Notice.MUST_EXIT)

    def stop_training(self) -> None:
        """Kill the node's workers and accept no more snapshots, but keep those that it holds."""
        if self._snapshots is not None:
            self._snapshots.server.freeze()
        if self._life is not None and self._life.lease is not None:
            self._life.kill_workers()

    def expect_kill(self) -> None:
        """Begin to write the snapshots at once, and have the ranks commit their running step."""
        self.expect_end()
        if self._spec.save and self._life is not None and self._life.lease is not None:
            self._life.deliver(Notice.KILL_EXPECTED)

    async def save_snapshots(self) -> bool:
        """Write the node's snapshots to disk, which ends training. Return whether it has any."""
        return self._snapshots is not None and await self._snapshots.save()

    async def run(self, before_rejoining: Callable[[], Awaitable[None]] | None = None) -> Departure:
        """Serve the node until the job ends or the agent leaves, registering again if needed.

        `before_rejoining` is awaited once the store answers again. It may call `drain`.
        """
        tasks = [asyncio.create_task(self._serve(before_rejoining))]
        if self._spec.save:
            tasks.append(asyncio.create_task(self._save_without_leader()))
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            return next(task for task in tasks if task.done()).result()
        except Exception:
            await self.save_snapshots()
            raise
        finally:
            await cancel(*tasks)
            if self._snapshots is not None:
                self._snapshots.server.close()

    async def _save_without_leader(self) -> Departure:
        """Once the agent must exit, save whenever the leader falls silent. Returns to leave."""
        await self._must_exit.wait()
        has_asked_ranks = False
        while True:
            self._leader_is_alive.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._leader_is_alive.wait(), LEADER_SECONDS)
                continue
            life = self._life
            if life is not None and life.is_over:
                continue
            self.expect_kill()
            if await self.save_snapshots() or life is None or life.lease is None:
                if self._asked_to_leave.is_set() and not self._leader_is_alive.is_set():
                    return Departure.UNDRAINED
            elif not has_asked_ranks:
                has_asked_ranks = True
                life.deliver(Notice.LEADER_SILENT)

    async def _serve(self, before_rejoining: Callable[[], Awaitable[None]] | None) -> Departure:
        hardware: HardwareHealth | None = None
        life: Life | None = None
        while not self._asked_to_leave.is_set():
            # The job may have been restarted with another token since the last life.
            token = await join_token(self._store, self._spec.job)
            spec = replace(self._spec, token=token)
            if life is not None:
                await life.report_last_steps(token)
            if life is not None and before_rejoining is not None:
                await before_rejoining()
                if self._asked_to_leave.is_set():
                    break
            make = self._make_processes, self._make_hardware
            snapshots = await self._snapshots_for(spec)
            rendezvous = self._make_rendezvous(token)
            life = Life(
                spec, self._store, self._spawner, *make, snapshots, rendezvous, self._failures
            )
            self._life = life
            try:
                departure = await life.run(self._asked_to_leave, self._leader_is_alive, hardware)
            except Exception as error:
                # An agent that cannot even register has a wrong address or the like.
                if life.lease is None or not await self._recover_from(error):
                    raise
                hardware = life.machine.hardware
                continue
            self._life = None
            # A failed device stays failed in the next life.
            hardware = life.machine.hardware
            if departure is not None:
                self.stop = life.machine.stop
                return departure
            _log.warning(
                "The job continued without node %d, so its agent killed the node's workers. "
                "The last step that they committed was %d.",
                self._spec.node,
                life.machine.committed,
            )
        await self.save_snapshots()
        return Departure.UNDRAINED

    async def _recover_from(self, error: Exception) -> bool:
        """Return whether to register again after an error, and save and pause first if so."""
        self._life = None
        self._backoff.add_error(asyncio.get_running_loop().time())
        if isinstance(error, StoreRefused) or self._backoff.errors > self._spec.restarts:
            return False
        line = ErrorLog(self._spec.logs).add(error)
        says = "The agent of node %d failed, and starts again with new workers: %s"
        _log.error(says, self._spec.node, line, exc_info=error)
        # The job may end while this node is away.
        await self.save_snapshots()
        await asyncio.sleep(self._backoff.seconds)
        return True

    async def _snapshots_for(self, spec: NodeSpec) -> SnapshotKeeper:
        """Return the node's snapshots. A new launch of the job can only read old ones from disk."""
        if self._snapshots is not None and self._snapshots.token != spec.token:
            await self._snapshots.save()
            self._snapshots.server.close()
            self._snapshots = None
        self._snapshots = self._snapshots or SnapshotKeeper(
            spec, self._make_snapshots, self._must_exit
        )
        return self._snapshots
