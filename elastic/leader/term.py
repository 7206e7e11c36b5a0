"""One term of a leader: the loop around the controller. Store changes and time in, effects out.

The term begins with the job's keys as they were at one revision, on which the controller is built,
and goes on with every change after it. Effects are performed in the controller's order, and all
writes to the store are done before the next event is handled, so a successor finds every decision
there; so are those to the run's files, if these can be written. Every write to the store carries
the guard of the lead, so a leader that was paused for too long, and still takes itself for the
leader, changes nothing. Files have no guard, so a leader writes them only while its lease surely
lasts. If that is over, it writes to the store before it handles an event, which fails if another
one leads.

Deadlines hold only while everybody can report. The store must answer before the controller gets a
tick; if the answer took long, the controller first gets the length of the outage, and postpones its
deadlines.

Only the leader writes the run's files. It notes in the store the revision up to which all reports
are in the files; reports that wait for others are not. A successor reads the changes after that
revision again, and writes to the files what they lack: its controller knows these changes from the
snapshot, and does not handle them. `_replay` does this at once, for a job that is over already, and
for a term that ends before it has read these changes: it has no successor.

Nothing here depends on the machine's clocks or network: time comes from `clock` and the event loop,
and connections to agents through `agent_refuses`. Checkpoints are behind a port. The simulation
runs this code in virtual time.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterable
from typing import Any, TypeGuard

from everstep.elastic.controller.controller import Controller
from everstep.elastic.controller.events import (
    AgentGone,
    CleanCheckpoints,
    Effect,
    Event,
    Finish,
    ForgetNode,
    ForgetPlan,
    NodeLost,
    Outage,
    Send,
    Tick,
)
from everstep.elastic.controller.journal_entries import fault_refused_entry
from everstep.elastic.leader.background_writes import BackgroundWrites
from everstep.elastic.leader.checkpoint_location import FolderLocation, LocationKeeper
from everstep.elastic.leader.election import Leadership
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.job import WallClockSetEntry
from everstep.elastic.protocol.keys import (
    agent_key,
    decode,
    encode,
    job_prefix,
    key_of,
    leader_key,
    node_of_agent,
    plan_key,
    position_key,
)
from everstep.elastic.protocol.messages import (
    FIRST_INJECTED,
    Adopt,
    AgentRecord,
    ComponentFault,
    Reported,
    Requested,
    Stop,
)
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.run_files.journal import Recorder
from everstep.elastic.run_files.output import log_error
from everstep.elastic.store.job_clock import JobClock
from everstep.elastic.store.port import Change, GuardFailed, LeaseLost, Store

TICK_SECONDS = 0.25
"""Interval between two checks of the deadlines; a deadline is noticed up to this much later."""
OUTAGE_SECONDS = 1.0
"""A store that takes longer than this to answer was out; reports get as long again to arrive."""
CLOCK_SECONDS = 1.0
"""A wall clock that moves by more than this against the job's was set, and the journal says so."""
POSITION_SECONDS = 1.0
"""Shortest time between two notes of the position up to which the run's files are written."""

AwaitRefusal = Callable[[str], Coroutine[Any, Any, None]]
"""Returns once the agent at an address (host:port) is gone; see `agent_connections`."""


class Term:
    """One term. `controller` was built on the keys at the revision `begins_at`, when the `agents`
    were alive; the run's files have all reports up to the revision `written_to`. `faults` are the
    ids of those that the job was started with.

    `known` is the revision of the newest change that the controller knows.
    """

    def __init__(
        self,
        store: Store,
        job: str,
        leadership: Leadership,
        controller: Controller,
        recorder: Recorder,
        writes: BackgroundWrites,
        *,
        agents: Iterable[AgentRecord],
        begins_at: int,
        written_to: int,
        agent_refuses: AwaitRefusal,
        clock: JobClock,
        checkpoints: FolderLocation | None,
        faults: Collection[int],
    ) -> None:
        self.known = begins_at
        self._store = store
        self._job = job
        self._leadership = leadership
        self._controller = controller
        self._recorder = recorder
        self._writes = writes
        self._begins_at = begins_at
        self._handled = self._noted = written_to
        # With the revision of the change that it comes from; 0 for events outside the store.
        self._events: asyncio.Queue[tuple[int, Event]] = asyncio.Queue()
        self._agents = tuple(agents)
        self._agent_refuses = agent_refuses
        self._clock = clock
        self._faults = faults
        self._monotonic = asyncio.get_running_loop().time
        self._wall_ahead = 0.0
        self._location = LocationKeeper(checkpoints, self.enqueue) if checkpoints else None
        # By node, with the life of its agent.
        self._connections: dict[int, tuple[int, asyncio.Task[None]]] = {}

    def enqueue(self, event: Event) -> None:
        """Add an event from outside the store behind those that wait already."""
        self._events.put_nowait((0, event))

    async def run(self) -> Finish:
        """Lead until the job is over. Raises GuardFailed or LeaseLost when the lead is lost."""
        # From here on no change is missed, however long the first effects take.
        changes = self._store.watch(job_prefix(self._job), after=self._handled)
        for record in self._agents:
            self._hold_connection(record)
        working = asyncio.create_task(self._work())
        beside = [
            asyncio.create_task(self._feed(changes)),
            asyncio.create_task(self._tick()),
            asyncio.create_task(self._until_lost()),
        ]
        if self._location is not None:
            beside.append(asyncio.create_task(self._location.run()))
        try:
            await asyncio.wait([working, *beside], return_when=asyncio.FIRST_COMPLETED)
            for task in beside:
                if task.done() and not working.done():
                    task.result()
            finish = await working
            if self._location is not None:
                await self._location.finish()
            return finish
        except (GuardFailed, LeaseLost):
            raise
        except Exception as error:
            # A bug must end the run's files too, with the reason.
            finish = Finish("failed", log_error(error, self._recorder.run_dir / "logs"))
            await self._perform([Send(Stop(finish.reason, finish.outcome)), finish])
            return finish
        finally:
            everything: list[asyncio.Task[Any]] = [working, *beside]
            everything += [connection for _, connection in self._connections.values()]
            for each in everything:
                each.cancel()
            await asyncio.gather(*everything, return_exceptions=True)

    async def conclude(self, finish: Finish) -> None:
        """Write the end of the run's files: the job is over, but its leader was lost before that.

        Raises GuardFailed or LeaseLost when the lead is lost.
        """
        await self._replay()
        self._recorder.record(self._clock.now(), finish)

    async def _work(self) -> Finish:
        begun = self._controller.begin(self._recorder.journaled, self._clock.now())
        finish = await self._perform(begun)
        while finish is None:
            revision, event = await self._events.get()
            if self._leadership.lease.lasts_until <= self._monotonic():
                # Another one may lead.
                await self._note_position()
            finish = await self._perform(self._handle(revision, event))
            self._handled = max(self._handled, revision)
        return finish

    def _handle(self, revision: int, event: Event) -> list[Effect]:
        """Record a report in the run's files; pass the event on if the controller lacks it."""
        now = self._clock.now()
        if is_foreign(event, self._faults):
            return [fault_refused_entry(event)]
        if isinstance(event, Reported):
            self._recorder.record(now, event, revision)
        if 0 < revision <= self._begins_at:
            self._recorder.record_missed_faults(now, event)
            return []
        self.known = max(self.known, revision)
        if isinstance(event, Tick):
            self._note_wall_clock(now)
        return self._controller.handle(event, now)

    def _note_wall_clock(self, now: float) -> None:
        """Record how the times of the journal differ from a wall clock that was set."""
        ahead = self._clock.wall_ahead()
        if abs(ahead - self._wall_ahead) > CLOCK_SECONDS:
            self._wall_ahead = ahead
            entry = WallClockSetEntry(ahead_seconds=round(ahead, 3))
            self._recorder.record(now, entry)

    async def _perform(self, effects: list[Effect]) -> Finish | None:
        store, guard = self._store, self._leadership.guard
        for effect in effects:
            if not isinstance(effect, JournalEntry):
                await self._write_files(at_once=True)
            match effect:
                case Send((Adopt() | PlanChange()) as plan):
                    await store.create(key_of(self._job, plan), encode(plan), guard=guard)
                case Send(message):
                    await store.put(key_of(self._job, message), encode(message), guard=guard)
                case ForgetNode(node):
                    await store.delete(agent_key(self._job, node), guard=guard)
                case ForgetPlan(generation):
                    await store.delete(plan_key(self._job, generation), guard=guard)
                case CleanCheckpoints():
                    assert self._location is not None
                    self._location.clean(effect)
                case JournalEntry():
                    self._recorder.record(self._clock.now(), effect)
                case Finish():
                    if self._handled < self._begins_at:
                        await self._replay()
                    self._recorder.record(self._clock.now(), effect)
                    return effect
        # Steps are read again from the store, so their lines may wait a moment.
        await self._write_files(at_once=bool(effects))
        return None

    async def _write_files(self, *, at_once: bool) -> None:
        await self._writes.write(self._leadership.lease.lasts_until, at_once=at_once)

    async def _replay(self) -> None:
        """Write to the run's files all reports that they lack."""
        prefix = job_prefix(self._job)
        changes = self._store.watch(prefix, after=self._written)
        last = await self._note_position()
        async for change in changes:
            if change.revision >= last:
                return
            message = decode(self._job, change.key, change.value) if change.value else None
            if isinstance(message, Reported) and not is_foreign(message, self._faults):
                self._recorder.record(self._clock.now(), message, change.revision)
                self._recorder.record_missed_faults(self._clock.now(), message)

    @property
    def _written(self) -> int:
        """The revision up to which the run's files are written."""
        waits_since = self._recorder.waits_since
        return self._handled if waits_since is None else min(self._handled, waits_since - 1)

    async def _note_position(self) -> int:
        """Write to the store up to which revision the run's files are written; returns the
        revision of this write."""
        self._noted = self._written
        value = str(self._noted).encode()
        guard = self._leadership.guard
        return await self._store.put(position_key(self._job), value, guard=guard)

    async def _feed(self, changes: AsyncIterator[Change]) -> None:
        async for change in changes:
            event: object = None
            # An older record is gone, or among the agents with which the term began.
            is_new = change.revision > self._begins_at
            if change.value is not None:
                event = decode(self._job, change.key, change.value)
            elif (node := node_of_agent(self._job, change.key)) is not None:
                event = NodeLost(node, "its agent's lease ended")
                if is_new:
                    self._release_connection(node)
            if isinstance(event, AgentRecord) and is_new:
                self._hold_connection(event)
            if isinstance(event, Reported | NodeLost | Requested):
                self._events.put_nowait((change.revision, event))

    def _hold_connection(self, record: AgentRecord) -> None:
        """Connect to this life of an agent, in place of an earlier one."""
        life, _ = self._connections.get(record.node, (0, None))
        if record.life <= life:
            return
        self._release_connection(record.node)
        held = asyncio.create_task(self._await_refusal(record))
        self._connections[record.node] = (record.life, held)

    def _release_connection(self, node: int) -> None:
        """The node's record is gone: its lease ended, or this leader deleted it."""
        if (held := self._connections.pop(node, None)) is not None:
            held[1].cancel()

    async def _await_refusal(self, record: AgentRecord) -> None:
        await self._agent_refuses(record.rendezvous)
        self.enqueue(AgentGone(record.node, record.life))

    async def _tick(self) -> None:
        noted_at = self._monotonic()
        while True:
            await asyncio.sleep(TICK_SECONDS)
            asked_at = self._monotonic()
            await self._store.get(leader_key(self._job))
            silent = self._monotonic() - asked_at
            if silent > OUTAGE_SECONDS:
                self.enqueue(Outage(silent + OUTAGE_SECONDS))
            self.enqueue(Tick())
            if self._monotonic() - noted_at > POSITION_SECONDS and self._written > self._noted:
                noted_at = self._monotonic()
                await self._note_position()

    async def _until_lost(self) -> None:
        await self._leadership.lease.wait_lost()
        raise LeaseLost("the lease of the lead ended")


def is_foreign(event: object, faults: Collection[int]) -> TypeGuard[ComponentFault]:
    """Whether somebody injected a fault through the store that is none of the job's `faults`."""
    return (
        isinstance(event, ComponentFault)
        and event.fault not in faults
        and event.fault < FIRST_INJECTED
    )
