"""A real controller with its own store, driven event by event.

`Stage` plays all other processes. As the agents, it writes the records that say which workers are
ready. As the workers, it answers, finishes the phases of a layout change and commits steps. A test
sets the time through `now`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from builders import (
    LIMITS,
    answer,
    devices_of,
    factory_for,
    failed,
    job_shape,
    member_on,
    stall,
    step_done,
)
from msgspec.structs import replace

from everstep.elastic.agent.progress import fresh_status, updated_status
from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.checkpoint.node_local import LocalCheckpoint
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.controller.controller import Controller
from everstep.elastic.controller.events import (
    AgentGone,
    CheckpointsFound,
    CleanCheckpoints,
    Effect,
    Event,
    ForgetNode,
    ForgetPlan,
    NodeLost,
    Send,
    Tick,
)
from everstep.elastic.controller.phases import Phase
from everstep.elastic.controller.saves import NO_SAVES
from everstep.elastic.controller.takeover import EMPTY_SNAPSHOT, JobSnapshot, read_snapshot
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.protocol.journal.encoding import ENTRY_DECODER, encode_entry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.keys import agent_key, key_of, plan_key
from everstep.elastic.protocol.messages import (
    AgentRecord,
    ComponentFault,
    ConnectionLost,
    DrainRequested,
    Failed,
    Finalized,
    NodeAlive,
    NodeProgress,
    NodeReport,
    PhaseDone,
    Quiesced,
    RecoveryPhase,
    SaveFailed,
    SaveSkipped,
    ScaleRequested,
    ShardWritten,
    StopRequested,
    StoreMessage,
    TimeLimitNear,
    WorkerStatus,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import INCARNATIONS_PER_LIFE, Member
from everstep.elastic.protocol.updates import UpdateRequested
from everstep.health.events import DeviceId
from everstep.ntp.layout.geometry import SlotRef
from everstep.trainer.own_loop.controller.stage_updates import NO_STAGING
from everstep.trainer.own_loop.planning.session import Session


class Stage:
    """Drives one controller; `stored` is what the store would hold.

    `effects` are those of the last event, and `outcomes` all effects and changes of the phase. With
    `successors`, each event but the passing of time, which deadlines count from their start, is
    taken by a new controller, built on what is stored. `spares`: devices of one more node.

    `location` has the sizes of the checkpoints that are complete; None: nobody has listed them yet.
    """

    successors = False
    staging = NO_STAGING

    def __init__(
        self,
        shape: JobShape,
        limits: HealthConfig = LIMITS,
        spares: int = 0,
        checkpoints: CheckpointConfig = NO_SAVES,
    ) -> None:
        self.shape = shape
        self.devices = devices_of(shape, spares=spares)
        self.limits = limits
        self.checkpoints = checkpoints
        self.now = 0.0
        self.controller = self._new_controller(EMPTY_SNAPSHOT)
        self.location: dict[CheckpointId, int] | None = None
        self.stored: dict[str, StoreMessage] = {}
        self.journaled = Journaled()
        self._statuses: dict[Member, WorkerStatus] = {}
        self.effects: list[Effect] = []
        self.outcomes: list[Effect | Phase] = []
        self._ready = {device: Member(device, 1) for device in self.devices}
        self._lives = dict.fromkeys((device.node for device in self.devices), 1)
        self._draining: set[int] = set()
        self._parts: dict[int, tuple[LocalCheckpoint, ...]] = {}

    def _new_controller(self, recorded: JobSnapshot) -> Controller:
        settings = self.limits, self.now, recorded, self.checkpoints
        create_job = factory_for(self.shape, self.staging)
        return Controller(self.shape, self.devices, *settings, create_job=create_job)

    def member(self, node: int, index: int, incarnation: int = 1) -> Member:
        return member_on(node, index, incarnation)

    @property
    def plan(self) -> Plan:
        plan = self.controller.plan
        assert plan is not None, "there is no plan yet"
        return plan

    @property
    def placed(self) -> list[Member]:
        return [assignment.member for assignment in self.plan.placement]

    def handle(self, event: Event) -> list[Effect]:
        """The controller handles one event; returns its effects."""
        before = self.controller.phase
        over = before in (Phase.COMPLETED, Phase.HALTED)
        if self.successors and self.stored and not over and not isinstance(event, Tick):
            self.succeed()
        self.effects = self.controller.handle(event, self.now)
        self._store(event)
        self.outcomes += self.effects
        if self.controller.phase is not before:
            self.outcomes.append(self.controller.phase)
        return self.effects

    def succeed(self) -> list[Effect]:
        """Another controller takes over, from the store alone."""
        recorded = read_snapshot(self.stored.values())
        self.controller = self._new_controller(recorded)
        effects = self.controller.begin(self.journaled, self.now)
        if self.location is not None:
            effects += self.controller.handle(self._found(), self.now)
        if recorded.stop_requested is not None:
            effects += self.controller.handle(recorded.stop_requested, self.now)
            self._keep(effects)
        self._keep(effects)
        return effects

    def _store(self, event: Event) -> None:
        match event:
            case Failed():
                self.stored[key_of("job", event)] = event
            case NodeProgress(node, notes, _, stall):
                for note in notes:
                    if isinstance(note, Finalized) and self.location is not None:
                        self.location[note.checkpoint] = note.size
                    known = self._statuses.get(note.member, fresh_status(note.member))
                    self._statuses[note.member] = updated_status(known, note)
                summed = NodeProgress(node, notes, tuple(self._statuses.values()), stall)
                self.stored[key_of("job", summed)] = summed
            case AgentRecord() | NodeReport() | NodeAlive() | ComponentFault() | TimeLimitNear():
                self.stored[key_of("job", event)] = event
            case StopRequested() | DrainRequested() | ScaleRequested() | UpdateRequested():
                self.stored[key_of("job", event)] = event
            case NodeLost(node):
                self.stored.pop(agent_key("job", node), None)
            case _:
                pass
        self._keep(self.effects)

    def _keep(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                self.stored[key_of("job", effect.message)] = effect.message
            elif isinstance(effect, ForgetNode):
                self.stored.pop(agent_key("job", effect.node), None)
            elif isinstance(effect, ForgetPlan):
                self.stored.pop(plan_key("job", effect.generation), None)
            elif isinstance(effect, CleanCheckpoints) and self.location is not None:
                for each in effect.surplus:
                    self.location.pop(each, None)
            elif isinstance(effect, JournalEntry):
                # As a successor reads it.
                self.journaled.add(ENTRY_DECODER.decode(encode_entry(effect)))

    def wait(self, seconds: float) -> list[Effect]:
        self.now += seconds
        return self.handle(Tick())

    # Checkpoints.

    def found(self, *checkpoints: CheckpointId) -> list[Effect]:
        """The leader lists the location, which has these."""
        self.location = dict.fromkeys(checkpoints, 100)
        return self.handle(self._found())

    def _found(self) -> CheckpointsFound:
        assert self.location is not None
        return CheckpointsFound(dict(self.location), frozenset())

    def written(
        self, checkpoint: CheckpointId, members: Iterable[Member], tier: Tier = Tier.SHARED
    ) -> list[Effect]:
        """Workers report their shards of a checkpoint, each of 25 bytes."""
        shards = tuple(ShardWritten(checkpoint, m, 25, 3, 0.01, 0.5, tier) for m in members)
        return self.handle(NodeProgress(0, shards))

    def has_on_disk(self, node: int, *checkpoints: CheckpointId) -> list[Effect]:
        """The disk of `node` has its half of these checkpoints, of 50 bytes each."""
        self._parts[node] = tuple(
            LocalCheckpoint(each, f"node{node}/{each.folder}", (f"{node}-0", f"{node}-1"), 4, 50)
            for each in checkpoints
        )
        return self.ready(node)

    def finalized(self, checkpoint: CheckpointId, member: Member | None = None) -> list[Effect]:
        """The first rank, or another one, reports that the manifest is written."""
        return self.handle(NodeProgress(0, (Finalized(checkpoint, member or self.placed[0], 100),)))

    def save_fails(self, checkpoint: CheckpointId, member: Member, reason: str) -> list[Effect]:
        return self.handle(NodeProgress(0, (SaveFailed(checkpoint, member, reason),)))

    def save_skipped(self, checkpoint: CheckpointId, writing: int) -> list[Effect]:
        return self.handle(NodeProgress(0, (SaveSkipped(checkpoint, self.placed[0], writing),)))

    # Agents.

    def record(
        self, node: int, members: tuple[Member, ...], life: int, *, draining: bool = False
    ) -> list[Effect]:
        """The agent of `node` says who is ready."""
        devices = tuple(device for device in self.devices if device.node == node)
        record = AgentRecord(node, life, devices, members, f"node{node}:7", draining)
        parts = self._parts.get(node, ())
        return self.handle(replace(record, files=f"node{node}:8", parts=parts))

    def ready(self, node: int) -> list[Effect]:
        """All of a node are ready that were not lost."""
        members = tuple(m for device, m in sorted(self._ready.items()) if device.node == node)
        return self.record(node, members, self._lives[node], draining=node in self._draining)

    def starts_others(self, node: int, ready: Iterable[Member] = ()) -> list[Effect]:
        """The agent of a node starts workers beside those that are ready."""
        devices = tuple(device for device in self.devices if device.node == node)
        record = AgentRecord(node, self._lives[node], devices, tuple(ready), f"node{node}:7")
        return self.handle(replace(record, starting=True))

    def newcomers(self, node: int) -> dict[Member, Session | None]:
        """The ready workers of a node, which hold no state."""
        return {member: None for device, member in self._ready.items() if device.node == node}

    def drains(self, node: int) -> list[Effect]:
        self._draining.add(node)
        return self.ready(node)

    def returns(self, node: int, index: int, incarnation: int) -> list[Effect]:
        self._ready[DeviceId(node, index)] = member_on(node, index, incarnation)
        return self.ready(node)

    def node_lost(self, node: int) -> list[Effect]:
        self._ready = {d: m for d, m in self._ready.items() if d.node != node}
        return self.handle(NodeLost(node, "its agent's lease ended"))

    def agent_gone(self, node: int, life: int | None = None) -> list[Effect]:
        """By default the present one, whose workers end with it."""
        if life is None:
            life = self._lives[node]
            self._ready = {d: m for d, m in self._ready.items() if d.node != node}
        return self.handle(AgentGone(node, life))

    def node_alive(self, node: int) -> list[Effect]:
        return self.handle(NodeAlive(self.controller.generation, node))

    def node_returns(self, node: int) -> list[Effect]:
        incarnation = self._lives[node] * INCARNATIONS_PER_LIFE + 1
        self._lives[node] += 1
        self._draining.discard(node)
        for device in self.devices:
            if device.node == node:
                self._ready[device] = Member(device, incarnation)
        return self.ready(node)

    def stalled(self, node: int, generation: int, seconds: float = 11.0) -> list[Effect]:
        return self.handle(NodeProgress(node, (), (), stall(node, generation, seconds)))

    def goes_on(self, node: int) -> list[Effect]:
        return self.handle(NodeProgress(node, ()))

    # Workers.

    def failed(self, member: Member, *, hang: bool = False) -> list[Effect]:
        self._ready.pop(member.device, None)
        return self.handle(failed(member, self.now, hang=hang))

    def answers(
        self, sessions: Mapping[Member, Session | None], *, generation: int | None = None
    ) -> list[Effect]:
        """One report a node; None: the worker holds no state. All hold the newest layout."""
        generation = generation or self.controller.generation
        effects: list[Effect] = []
        for node in sorted({member.device.node for member in sessions}):
            of_node = {m: session for m, session in sessions.items() if m.device.node == node}
            effects += self.report(node, generation, of_node)
        return effects

    def report(
        self,
        node: int,
        generation: int,
        sessions: Mapping[Member, Session | None],
        *,
        intact: bool = True,
    ) -> list[Effect]:
        """What the workers of a node answer to the quiesce of `generation`."""
        slots = {
            assignment.member: assignment.coordinate.slot_ref for assignment in self.plan.placement
        }
        workers = tuple(
            answer(
                generation,
                member,
                None if session is None else slots[member],
                session or Session(),
                self.plan.generation,
                intact=intact,
                at=self.now,
            )
            for member, session in sessions.items()
        )
        return self.handle(NodeReport(generation, node, workers))

    def initial_answers(self, members: Iterable[Member], *, received: bool) -> list[NodeReport]:
        """Reports of workers that passed no barrier yet; `received`: the first shards in full."""
        generation = self.controller.generation
        reports: dict[int, tuple[Quiesced, ...]] = {}
        for each in members:
            slot = SlotRef(*each.device) if received else None
            answered = answer(generation, each, slot, Session(), 0, 1, intact=False, at=self.now)
            reports[each.device.node] = (*reports.get(each.device.node, ()), answered)
        return [NodeReport(generation, n, r) for n, r in reports.items()]

    def phases(self, *phases: RecoveryPhase) -> None:
        """All workers of the plan finish these parts of the recovery, by default each."""
        for phase in phases or RecoveryPhase:
            notes = tuple(
                PhaseDone(self.controller.generation, member, phase, self.now)
                for _, member in self.plan.participants
            )
            self.handle(NodeProgress(0, notes))

    def steps(self, step: int, members: Iterable[Member] | None = None) -> list[Effect]:
        members = self.placed if members is None else members
        notes = tuple(step_done(self.controller.generation, m, step, self.now) for m in members)
        return self.handle(NodeProgress(0, notes))

    def connection_lost(self, member: Member, generation: int | None = None) -> list[Effect]:
        generation = generation or self.controller.generation
        note = ConnectionLost(generation, member, "closed by peer")
        return self.handle(NodeProgress(0, (note,)))

    def stop(self, reason: str, *, save: bool = False) -> list[Effect]:
        return self.handle(StopRequested(reason, save=save))

    def start(self) -> None:
        """All workers become ready and the first generation runs."""
        for node in sorted({device.node for device in self.devices}):
            self.now += 1
            self.ready(node)
        self.phases()


def running(**shape: Any) -> Stage:
    """The first generation of a job runs."""
    stage = Stage(job_shape(**shape))
    stage.start()
    return stage
