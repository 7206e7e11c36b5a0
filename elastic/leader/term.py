"""The leader's event loop, which feeds events to the controller and carries out its decisions.

A term is one period of leadership. The controller is built from the job's keys at one revision, and
the term passes it every later change. The controller's actions (effects) are performed in order.
All writes to the store finish before the next event is handled, so a successor finds every decision
there. The same holds for the run's files while they are writable.

Every write to the store is conditional on still being the leader, so a leader that was paused for
too long and then replaced changes nothing. File writes cannot be made conditional, so a leader
writes files only while it has claimed them (`election`). Once its lease is uncertain, it writes to
the store before handling an event, and that write fails if there is a new leader.

Workers cannot report during a store outage, so an outage must not cause timeouts. The controller
therefore checks its deadlines only after the store has answered. If the answer was slow, the
controller first extends its deadlines by the length of the outage. Nor must a slow leader cause
timeouts. The time to answer an order to stop runs only once the leader's own watch has delivered
that order, and only while the leader keeps up with its ticks. If the order never arrives, the
leader could not hear the answers either, so it steps down.

Only the leader writes the run's files. It records in the store the revision up to which all
workers' reports are in the files, not counting reports that are still buffered. A new leader
rereads the changes after that revision, and adds the missing reports to the files. Its controller
does not handle these changes, because it was built from keys that include them. If the job has
already ended, or ends before they are read, `_replay` adds them all at once.

This module uses neither the machine's clocks nor its network directly. Time comes from `clock` and
the event loop, connections to agents from `roll`, and checkpoints from `save`. The
simulation runs this code in virtual time.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from functools import partial
from typing import TypeGuard

from everstep.elastic.controller.base.events import (
    AgentGone,
    Effect,
    Event,
    FindSnapshots,
    Finish,
    ForgetNode,
    ForgetPlan,
    NodeLost,
    Outage,
    Send,
    SnapshotsFound,
    Tick,
)
from everstep.elastic.controller.base.phases import Phase
from everstep.elastic.controller.controller import Controller
from everstep.elastic.leader.background_writes import BackgroundWrites
from everstep.elastic.leader.election import Leadership
from everstep.elastic.leader.roll_call import LOOK_SECONDS, Life, RollCall
from everstep.elastic.leader.save_location import (
    SaveLocation,
    SnapshotFinder,
)
from everstep.elastic.linux.tasks import running
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import FaultRefusedEntry
from everstep.elastic.protocol.journal.job import WallClockSetEntry
from everstep.elastic.protocol.keys import (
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
    LeaderAlive,
    NewFault,
    Quiesce,
    Reported,
    Requested,
)
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.profiles import ProfileRequested
from everstep.elastic.protocol.updates import SettingsChanged, TrialRequested
from everstep.elastic.run_files.debug_log import DebugLog
from everstep.elastic.run_files.journal import Recorder
from everstep.elastic.store.job_clock import JobClock
from everstep.elastic.store.port import Change, LeaseLost, Store

TICK_SECONDS = LOOK_SECONDS
"""The interval between two checks of the controller's timeouts, and so the longest delay in
noticing that one has expired."""
OUTAGE_SECONDS = 1.0
"""The response time that counts as an outage of the store. Timeouts are extended by the outage plus
this time."""
DEAF_SECONDS = 30.0
"""The time after which a leader steps down if the store answers, but its watch delivers nothing."""
PROBE_SECONDS = 5.0
"""The time between two tests of the watch while the leader waits for answers."""
CLOCK_SECONDS = 1.0
"""The drift of the wall clock from the job's clock that the journal records as a clock change."""
POSITION_SECONDS = 1.0
"""The shortest time between two records of the store revision up to which the run's files have been
written."""

ForAgents = NewFault | ProfileRequested | TrialRequested
"""The requests that the leader only journals."""


class Term:
    """One period of leadership, from the election until the job ends or the leadership is lost.

    `controller` was built from the store's contents at revision `begins_at`, and `agents` were
    alive at that revision. The workers' reports up to revision `written_to` are already in the
    run's files. `faults` has the ids of the injected faults that the job was started with. `known`
    is the latest store revision that the controller has seen.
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
        roll: RollCall,
        clock: JobClock,
        faults: Collection[int],
        save: SaveLocation | None = None,
        debug_log: DebugLog | None = None,
        on_settings: Callable[[SettingsChanged], None] = lambda _: None,
    ) -> None:
        self._on_settings = on_settings
        self._debug_log = debug_log or DebugLog()
        self.known = begins_at
        self._store = store
        self._job = job
        self._leadership = leadership
        self._controller = controller
        self._recorder = recorder
        self._writes = writes
        self._begins_at = begins_at
        self._handled = self._noted = written_to
        # Each event has the revision of its change, or 0 if it does not come from the store.
        self._events: asyncio.Queue[tuple[int, Event | ForAgents]] = asyncio.Queue()
        self._agents = tuple(agents)
        self._lives = {record.node: record.life for record in self._agents}
        """The registration of each node that the controller has last heard of."""
        self._watched_lives = dict(self._lives)
        """The same for the watch, which is ahead. A node that is about to be lost has none."""
        self._dropped: set[Life] = set()
        self._roll = roll
        self._clock = clock
        self._faults = faults
        self._monotonic = asyncio.get_running_loop().time
        self._wall_ahead = 0.0
        self._finder = SnapshotFinder(save, self.enqueue) if save else None
        # The revisions of the latest order to stop or probe, and of the watch's latest change.
        self._announced = self._watched = self._deaf_ticks = 0
        self._ticked_at = self._monotonic()
        self._newest_quiesce: Quiesce | None = None
        self._is_quiesce_overwritten = False

    def enqueue(self, event: Event) -> None:
        """Queue an event for the controller that does not come from the store."""
        self._events.put_nowait((0, event))

    async def run(self) -> Finish:
        """Lead until the job ends. Raises GuardFailed or LeaseLost if the leadership is lost.

        Any other error in the controller or in a background task ends the term too.
        """
        # From here on no change is missed, however long the first effects take.
        changes = self._store.watch(job_prefix(self._job), after=self._handled)
        for record in self._agents:
            self._record_present(record)
        jobs = [self._feed(changes), self._tick(), self._until_lost()]
        if self._finder is not None:
            jobs.append(self._finder.run())
        async with running(self._work(), *jobs) as (working, *background):
            await asyncio.wait([working, *background], return_when=asyncio.FIRST_COMPLETED)
            for task in background:
                if task.done() and not working.done():
                    task.result()
            finish: Finish = await working
            return finish

    async def conclude(self, finish: Finish) -> None:
        """Finish writing the run's files, if the previous leader died just after the job ended.

        Raises GuardFailed or LeaseLost if the leadership is lost.
        """
        await self._replay()
        self._recorder.record(self._clock.now(), finish)

    async def _work(self) -> Finish:
        is_first = self._handled == self._begins_at
        for record in self._agents:
            if record.ready and is_first:
                # The first leader replays nothing, so it would miss the workers that preceded it.
                self._recorder.record(self._clock.now(), record)
        begun = self._controller.begin(self._recorder.journaled, self._clock.now())
        finish = await self._perform(begun)
        if is_first and finish is None:
            # Without a position, a successor would take itself for the first leader.
            await self._note_position()
        while finish is None:
            revision, event = await self._events.get()
            if self._leadership.lease.lasts_until <= self._monotonic():
                # Another controller may be the leader by now.
                await self._note_position()
            if isinstance(event, NodeLost):
                await self._drop(event.node)
            elif isinstance(event, AgentRecord) and (event.node, event.life) in self._dropped:
                # The agent has registered at the very moment at which it was given up.
                await self._roll.drop(Life(event.node, event.life))
                continue
            finish = await self._perform(self._handle(revision, event))
            self._handled = max(self._handled, revision)
        return finish

    def _handle(self, revision: int, event: Event | ForAgents) -> list[Effect]:
        """Pass an event to the controller, and log it in the run's files if it is a report.

        An event from before this leader took over is only logged.
        """
        now = self._clock.now()
        self._recorder.record_user(now, event, revision)
        if isinstance(event, ForAgents):
            return []
        if is_foreign(event, self._faults):
            return [FaultRefusedEntry(fault=event.fault, component=event.component)]
        if isinstance(event, Reported):
            self._recorder.record(now, event, revision)
        if 0 < revision <= self._begins_at:
            self._recorder.record_missed_faults(now, event)
            return []
        self.known = max(self.known, revision)
        if isinstance(event, AgentRecord):
            self._lives[event.node] = event.life
        if isinstance(event, Outage):
            self._ticked_at = min(self._ticked_at + event.seconds, self._monotonic())
        if isinstance(event, Tick):
            self._note_wall_clock(now)
            event = Tick(self._lag())
        return self._debug_log.decide(self._controller.handle, event, now)

    def _lag(self) -> float:
        """Return the seconds since the last tick in which no answer could reach the controller."""
        before = self._ticked_at
        self._ticked_at = self._monotonic()
        if self._watched >= self._announced:
            return max(0.0, self._ticked_at - before - TICK_SECONDS)
        return self._ticked_at - before

    def _note_wall_clock(self, now: float) -> None:
        """Write a journal entry if the wall clock has jumped relative to the job's clock."""
        ahead = self._clock.wall_ahead()
        if abs(ahead - self._wall_ahead) > CLOCK_SECONDS:
            self._wall_ahead = ahead
            entry = WallClockSetEntry(ahead_seconds=round(ahead, 3))
            self._recorder.record(now, entry)

    async def _perform(self, effects: list[Effect]) -> Finish | None:
        store = self._store
        guard = self._leadership.guard
        for effect in effects:
            if not isinstance(effect, JournalEntry):
                await self._write_files(at_once=True)
            match effect:
                case Send((Adopt() | PlanChange()) as plan):
                    await store.create(key_of(self._job, plan), encode(plan), guard=guard)
                case Send(LeaderAlive()) if self._watched < self._announced:
                    # Agents must not rely on a leader that would not hear them.
                    continue
                case Send((Quiesce() | LeaderAlive()) as order):
                    key = key_of(self._job, order)
                    self._announced = await store.put(key, encode(order), guard=guard)
                case Send(message):
                    await store.put(key_of(self._job, message), encode(message), guard=guard)
                    if isinstance(message, SettingsChanged):
                        self._on_settings(message)
                case ForgetNode(node):
                    await self._drop(node)
                case ForgetPlan(generation):
                    await store.delete(plan_key(self._job, generation), guard=guard)
                case FindSnapshots() if self._finder is not None:
                    self._finder.wanted.set()
                case FindSnapshots():
                    self.enqueue(SnapshotsFound())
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

    async def _drop(self, node: int) -> None:
        """Bar the agent that the controller knows on a node from registering again."""
        if node in self._lives and (life := Life(node, self._lives[node])) not in self._dropped:
            self._dropped.add(life)
            await self._roll.drop(life)

    async def _write_files(self, *, at_once: bool) -> None:
        await self._writes.write(await self._leadership.claim_files(), at_once=at_once)

    async def _replay(self) -> None:
        """Write the workers' reports that are in the store but missing from the run's files."""
        prefix = job_prefix(self._job)
        changes = self._store.watch(prefix, after=self._written)
        last = await self._note_position()
        async for change in changes:
            if change.revision >= last:
                return
            message = decode(self._job, change.key, change.value) if change.value else None
            self._recorder.record_user(self._clock.now(), message, change.revision)
            if isinstance(message, Reported) and not is_foreign(message, self._faults):
                self._recorder.record(self._clock.now(), message, change.revision)
                self._recorder.record_missed_faults(self._clock.now(), message)

    @property
    def _written(self) -> int:
        """The store revision up to which all workers' reports are copied to the run's log files."""
        waits_since = self._recorder.waits_since
        return self._handled if waits_since is None else min(self._handled, waits_since - 1)

    async def _note_position(self) -> int:
        """Save how far the workers' reports have been copied from the store to the run's files.

        The position is a store revision, and is itself saved in the store. Returns the revision of
        that write.
        """
        self._noted = self._written
        value = str(self._noted).encode()
        guard = self._leadership.guard
        return await self._store.put(position_key(self._job), value, guard=guard)

    async def _feed(self, changes: AsyncIterator[Change]) -> None:
        async for change in changes:
            self._watched = change.revision
            self._deaf_ticks = 0
            event: object = None
            # An older record is gone, or among the agents with which the term began.
            is_new = change.revision > self._begins_at
            if change.value is not None:
                event = decode(self._job, change.key, change.value)
            elif is_new and (node := node_of_agent(self._job, change.key)) is not None:
                life = Life(node, self._watched_lives.get(node, 0))
                if self._roll.answers(life):
                    self._roll.record_absent(life, change.revision)
                else:
                    self._lose(life, change.revision)
            if isinstance(event, AgentRecord) and is_new:
                self._record_present(event)
            if isinstance(event, Quiesce):
                newest = self._newest_quiesce or event
                self._is_quiesce_overwritten = event.generation < newest.generation
                self._newest_quiesce = newest if self._is_quiesce_overwritten else event
            if isinstance(event, Reported | Requested | ForAgents):
                self._events.put_nowait((change.revision, event))

    def _record_present(self, record: AgentRecord) -> None:
        """Keep in touch with an agent that has a record, and give up its node's earlier one."""
        life = Life(record.node, record.life)
        if (before := self._watched_lives.get(life.node, life.number)) != life.number:
            self._lose(Life(life.node, before))
        self._watched_lives[life.node] = life.number
        self._roll.record_present(life)
        if life not in self._dropped:
            self._roll.connect(life, record.rendezvous, partial(self.enqueue, AgentGone(*life)))

    def _lose(self, life: Life, revision: int = 0) -> None:
        """Stop waiting for an agent that has no record, and queue the loss of its node."""
        self._roll.disconnect(life)
        self._watched_lives.pop(life.node, None)
        lost = NodeLost(life.node, "its agent's lease ended", is_host_silent=True)
        self._events.put_nowait((revision, lost))

    async def _tick(self) -> None:
        noted_at = self._monotonic()
        while True:
            await asyncio.sleep(TICK_SECONDS)
            asked_at = self._monotonic()
            await self._store.get(leader_key(self._job))
            overdue = await self._roll.overdue()
            silent = self._monotonic() - asked_at
            if silent > OUTAGE_SECONDS:
                self.enqueue(Outage(silent + OUTAGE_SECONDS))
            self._deaf_ticks += self._watched < self._announced
            if self._deaf_ticks * TICK_SECONDS > DEAF_SECONDS:
                raise LeaseLost(f"Its watch of the store was silent for {DEAF_SECONDS:g} s.")
            self.enqueue(Tick())
            for life in overdue:
                self._lose(life)
            if self._is_quiesce_overwritten and (order := self._newest_quiesce):
                # A retried write has landed late, and would mislead a new agent or leader.
                key = key_of(self._job, order)
                await self._store.put(key, encode(order), guard=self._leadership.guard)
            age = self._monotonic() - noted_at
            hears = self._watched >= self._announced
            if age > PROBE_SECONDS and hears and self._controller.phase is Phase.QUIESCING:
                # The watch may fall silent after it has delivered the order.
                noted_at = self._monotonic()
                self._announced = max(await self._note_position(), self._announced)
            elif age > POSITION_SECONDS and self._written > self._noted:
                noted_at = self._monotonic()
                await self._note_position()

    async def _until_lost(self) -> None:
        await self._leadership.lease.wait_lost()
        raise LeaseLost("The leader's lease has expired.")


def is_foreign(event: object, faults: Collection[int]) -> TypeGuard[ComponentFault]:
    """Return whether `event` injects a fault that is unknown to the job and must be rejected.

    `faults` has the ids of the faults that the job was started with. Faults that were added to the
    running job are also known.
    """
    return (
        isinstance(event, ComponentFault)
        and event.fault not in faults
        and event.fault < FIRST_INJECTED
    )
