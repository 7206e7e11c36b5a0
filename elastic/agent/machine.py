"""The decisions of an agent during one life, from its registration to the end of its record.

Pure: events in, effects out, in order. The shell (`elastic.agent.agent`, `elastic.agent.processes`)
delivers what happens in the store and to the processes, and performs the effects.

A life registers, catches up on what the store holds, waits for a fork server, and serves. If the
server ends, the processes go on, and those that are due then are started when the next one is
ready. When the life drains, its processes go on and none is started (`_NEXT`). It ends in any
state: with its record, with the job, when the leader dismisses the node, or when the drain timeout
is over.

- **Announcements.** Each is answered with one report of all workers that were ready when it came,
  once each of them answered or died. A fence of a worker that answered only waits for the rest of
  its node: it is not killed, and the report is written as it is.
- **Plans** are watched apart from announcements and may arrive before theirs; they are held until
  then. A worker that becomes ready gets the newest plan whole, as the next one is a change to it.
- **Failures** are reported when the process is gone, so a reported failure is a fenced one. A
  device gets a replacement at once, long before a plan wants it: a process that failed by itself
  leaves a healthy device. One that computes wrongly gets none in this life. An injected fault
  defines the step at which the device heals, unless a user heals it sooner.
- **Hardware** is judged by `health.hardware`. The workers of a device that failed are killed, and
  it gets none until the driver says that it is well. What is degraded is in the node's record.
- **Checkpoints** on the node's disk are in its record, which is written anew once a worker has
  sealed what the node has of one, and when some are removed.
- **Snapshots** of a job on Megatron's own loop are listed in each answer to an announcement. They
  are fenced only then, as ranks that are asked to pause still commit their step. A plan drops
  those that it does not restore.
- **Progress** that somebody waits for is written at once, other reports together after
  `report_seconds`. All reports are written before the answers to an announcement.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Protocol, assert_never

from everstep.elastic.agent import events
from everstep.elastic.agent.events import Departure, Effect, Event, InjectedFault, Notice, Timer
from everstep.elastic.agent.progress import PendingProgress, WorkerReport, is_awaited
from everstep.elastic.checkpoint.manifest import Tier
from everstep.elastic.checkpoint.node_local import LocalCheckpoint
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.protocol.messages import (
    Adopt,
    AgentMessage,
    AgentRecord,
    Anomaly,
    CheckpointRefused,
    ComponentFault,
    ConnectionLost,
    DeviceNotice,
    DrainRequested,
    Failed,
    FaultFired,
    FaultFiredNotice,
    Fence,
    Finalize,
    Finalized,
    ForkServerLost,
    ForkServerReady,
    GuestsRefused,
    HealRequested,
    Hung,
    Leave,
    NewFault,
    NodeAlive,
    NodeNotice,
    NodeProgress,
    NodeReport,
    PhaseDone,
    ProbeChanged,
    Quiesce,
    Quiesced,
    Ready,
    RemoveOld,
    SaveFailed,
    SaveRequested,
    SaveSkipped,
    ScaleRequested,
    ScaleState,
    ScriptEnded,
    ScriptRaised,
    ShardWritten,
    SignsDropped,
    SnapshotDamaged,
    SnapshotInterval,
    SnapshotWritten,
    StepDone,
    Stop,
    StopRequested,
    StoreMessage,
    UserCodeSlow,
    WholePlan,
    WorkerHeartbeat,
    WorkerMessage,
    WriteSnapshot,
)
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.plan_history import PlanHistory, generation_of, history_of
from everstep.elastic.protocol.profiles import ProfileProgress, ProfileRequested
from everstep.elastic.protocol.topology import INCARNATIONS_PER_LIFE, Member
from everstep.elastic.protocol.updates import CheckUpdate, UpdateChecked, UpdateRequested
from everstep.health.classify import Fenced, Signal, classify
from everstep.health.events import DeviceId, FailureEvent, FaultKind, Scope, Severity
from everstep.health.hardware import Cleared, Dropped, HardwareHealth
from everstep.health.rules import NO_RULES, Rules
from everstep.health.signals import HardwareSignal


class State(StrEnum):
    """Where a life is."""

    CATCHING_UP = "catching up"
    WAITING = "waiting for a fork server"
    SERVING = "serving"
    DRAINING = "draining"
    ENDED = "ended"


class DeviceState(StrEnum):
    """What a node's device does."""

    READY = "ready"
    DEGRADED = "degraded"
    """Its worker is ready, and another device would be better."""
    STARTING = "starting"
    FAILED = "failed"
    EMPTY = "empty"
    """It has no worker, and none is starting."""


_NEXT: Mapping[tuple[State, object], State] = {
    (State.CATCHING_UP, events.Recorded): State.WAITING,
    (State.WAITING, Notice.FORK_SERVER_READY): State.SERVING,
    (State.WAITING, events.ForkServerEnded): State.WAITING,
    (State.WAITING, Notice.DRAIN_REQUESTED): State.DRAINING,
    (State.SERVING, events.ForkServerEnded): State.WAITING,
    (State.SERVING, Notice.DRAIN_REQUESTED): State.DRAINING,
    (State.DRAINING, Notice.FORK_SERVER_READY): State.DRAINING,
    (State.DRAINING, events.ForkServerEnded): State.DRAINING,
}
_STEPS = {kind for _, kind in _NEXT}


@dataclass(slots=True)
class WorkerEntry:
    """A process. `fault` made it fail; `killed_for` is why the agent killed it."""

    member: Member
    ready: bool = False
    fault: FaultFired | None = None
    killed_for: Signal | None = None


@dataclass(slots=True)
class DeviceEntry:
    """A device's processes so far. `heals_at` is the step from which a lost one may be used.

    `is_due`: a process is to be started once a fork server is ready. `is_on_trial`: it has to pass
    all checks first. `is_out`: it gets no more processes in this life. `injected` is what its
    hardware is made to report, and `held_by` the last injected fault that may keep it out.
    """

    incarnations: int
    is_due: bool = True
    failed_spawns: int = 0
    worker: WorkerEntry | None = None
    heals_at: int | None = None
    is_on_trial: bool = False
    is_out: bool = False
    injected: FaultFired | None = None
    held_by: int | None = None

    @property
    def is_starting(self) -> bool:
        """Whether a process of it is to be ready soon."""
        return self.is_due if self.worker is None else not self.worker.ready


@dataclass(slots=True)
class _Answers:
    """Answers to the newest announcement, until all of this node's workers gave one."""

    generation: int = 0
    awaited: set[Member] = field(default_factory=set)
    given: list[Quiesced] = field(default_factory=list)


class Owner(Protocol):
    """The part of `AgentMachine` that `NodeDevices` uses."""

    @property
    def is_serving(self) -> bool:
        """Whether workers can be started at once."""

    @property
    def awaits_fork_server(self) -> bool:
        """Whether workers can be started once a fork server is ready."""

    @property
    def record(self) -> AgentRecord:
        """The agent's current record."""

    def notify(self, notice: NodeNotice) -> list[Effect]:
        """Report a notice to the controller at once."""


class NodeDevices:
    """The devices of a node and their workers, during one life of its agent."""

    def __init__(
        self,
        owner: Owner,
        node: int,
        life: int,
        devices: tuple[DeviceId, ...],
        faults: Iterable[InjectedFault],
        health: HealthConfig,
        hardware: HardwareHealth,
        failures: Counter[tuple[DeviceId, FaultKind]],
    ) -> None:
        self._owner = owner
        self._node = node
        self._health = health
        self._hardware = hardware
        self._failures = failures
        self._faults = {fault.id: fault for fault in faults}
        # Each life numbers its processes in a range of its own.
        first = (life - 1) * INCARNATIONS_PER_LIFE
        self.by_id = {device: DeviceEntry(first) for device in devices}
        self._may_fire = frozenset(self._faults)

    @property
    def members(self) -> tuple[Member, ...]:
        """All workers that have not ended, including those that are still starting."""
        return tuple(worker.member for worker in self._workers())

    @property
    def ready(self) -> tuple[Member, ...]:
        """The workers that can take a plan."""
        return tuple(worker.member for worker in self._workers() if worker.ready)

    @property
    def is_starting(self) -> bool:
        """Whether another worker will be ready soon."""
        return any(device.is_starting for device in self.by_id.values())

    @property
    def needs_progress(self) -> bool:
        """Whether it has to see the NodeProgress of all nodes: a device may heal at a step."""
        return any(fault.heal_at_step for fault in self._faults.values())

    @property
    def awaits_healing(self) -> bool:
        """Whether one of its devices is to heal at a step."""
        return any(device.heals_at is not None for device in self.by_id.values())

    # Workers.

    def spawn_due(self) -> list[Effect]:
        """Start the workers that were waiting for a fork server."""
        effects: list[Effect] = []
        for id in [id for id, device in self.by_id.items() if device.is_due]:
            effects += self._spawn(id)
        return effects

    def not_forked(self, member: Member) -> list[Effect]:
        """Replace a worker whose fork server ended before it could fork the worker."""
        self.by_id[member.device].worker = None
        return self._spawn(member.device)

    def mark_ready(self, member: Member) -> None:
        device = self.by_id[member.device]
        assert device.worker is not None
        device.worker.ready = True
        device.failed_spawns, device.is_on_trial, device.held_by = 0, False, None

    def kill(self, member: Member, signal: Signal) -> list[Effect]:
        """Kill a worker because of `signal`. Its failure is reported once it is gone."""
        worker = self.worker(member)
        if worker is None:
            return []
        worker.killed_for = signal
        return [events.Kill(member)]

    def worker_ended(self, event: events.WorkerEnded) -> tuple[Failed, list[Effect]]:
        """Return the report of a worker's failure, and the effects that replace the worker."""
        member = event.member
        worker, device = self.worker(member), self.by_id[member.device]
        assert worker is not None, f"{member} ended twice"
        device.worker = None
        fired = worker.fault
        is_broken = member.device in self._hardware.failed
        # A device that computes wrongly does so with another process too.
        is_wrong = isinstance(worker.killed_for, Fenced) and worker.killed_for.kind is FaultKind.SDC
        heal = None if is_broken or is_wrong else 0
        if is_broken:
            fired = device.injected
        if fired is not None:
            heal = self._faults[fired.fault].heal_at_step
        failure = classify(
            worker.killed_for or event.exited, device_healthy=heal == 0, now=event.at
        )
        failure = replace(failure, log=event.exited.log)
        if worker.killed_for is None:
            same_as = self._hardware.exited(member.device, failure.id, event.at)
            failure = replace(failure, same_as=same_as)
        self._count(failure)
        failed = Failed(
            failure,
            fired.fault if fired else None,
            fired.at if fired else None,
            fired.phase if fired else None,
            fired.step if fired else None,
        )
        next_one: list[Effect] = []
        if not worker.ready:
            device.failed_spawns += 1
        if heal == 0 and is_broken:
            next_one = self._readmit(member.device)
        elif heal == 0 and device.failed_spawns < self._health.spawn_attempts:
            next_one = self._spawn(member.device)
        elif heal:
            device.heals_at = heal
        elif heal is None and not is_broken:
            device.is_out = True
        return failed, next_one

    def _spawn(self, id: DeviceId) -> list[Effect]:
        device = self.by_id[id]
        is_broken = id in self._hardware.failed
        device.is_due = self._owner.awaits_fork_server and not is_broken
        if is_broken or not self._owner.is_serving:
            return []
        device.incarnations += 1
        device.worker = WorkerEntry(Member(id, device.incarnations))
        return [events.Spawn(device.worker.member, self._may_fire, device.is_on_trial)]

    def worker(self, member: Member) -> WorkerEntry | None:
        """The worker, unless it ended."""
        device = self.by_id.get(member.device)
        worker = device.worker if device is not None else None
        return worker if worker is not None and worker.member == member else None

    def _workers(self) -> list[WorkerEntry]:
        return [d.worker for d in self.by_id.values() if d.worker is not None]

    # Hardware.

    def see_hardware(self, signals: tuple[HardwareSignal, ...], at: float) -> list[Effect]:
        effects: list[Effect] = []
        before = self._hardware.degraded
        for outcome in self._hardware.observe(signals, at):
            match outcome:
                case FailureEvent():
                    effects += self._hardware_failed(outcome)
                case Cleared(device):
                    effects += self._readmit(device)
                case Dropped(count):
                    effects += self._owner.notify(SignsDropped(self._node, count))
        if self._hardware.degraded != before:
            effects.append(events.Write(self._owner.record))
        return effects

    def _hardware_failed(self, failure: FailureEvent) -> list[Effect]:
        self._count(failure)
        hurt = tuple(self.by_id) if failure.scope.has_all_devices else (failure.device,)
        effects: list[Effect] = []
        if failure.severity is Severity.FATAL:
            for id in hurt:
                device = self.by_id[id]
                device.is_due = False
                if device.worker is not None:
                    signal = Fenced(
                        id,
                        device.worker.member.incarnation,
                        failure.kind,
                        failure.evidence,
                        failure.scope,
                        failure.signals,
                        (failure.id, *failure.same_as),
                    )
                    effects += self.kill(device.worker.member, signal)
        if effects:
            return effects
        fired = self.by_id[failure.device].injected
        if fired is None:
            return self._owner.notify(DeviceNotice(failure))
        return self._owner.notify(
            DeviceNotice(failure, fired.fault, fired.at, fired.phase, fired.step)
        )

    def _count(self, failure: FailureEvent) -> None:
        """Count a failure, unless an earlier one turned out to be the same."""
        if not failure.same_as:
            self._failures[failure.device, failure.kind] += 1

    def _readmit(self, id: DeviceId) -> list[Effect]:
        """The hardware of a device is well again."""
        device = self.by_id[id]
        effects: list[Effect] = []
        if device.injected is not None:
            device.injected = None
            effects.append(events.Inject(id, None))
        self._hardware.readmit(id)
        if device.worker is not None or device.is_out or device.heals_at is not None:
            return [*effects, events.Write(self._owner.record)]
        device.is_on_trial = True
        return effects + self._spawn(id)

    # Injected faults.

    def add_fault(self, fault: InjectedFault, waits: bool) -> None:
        """Add a fault to a running job. If it `waits` for a step, later workers get it too."""
        self._faults[fault.id] = fault
        self._may_fire |= {fault.id} if waits else set()

    def fault_fired(self, member: Member, fired: FaultFired) -> list[Effect]:
        """Record that a fault fired in a worker. The probes report a hardware fault."""
        self._may_fire -= {fired.fault}
        fault, device = self._faults[fired.fault], self.by_id[member.device]
        assert device.worker is not None
        if fault.fails_worker:
            device.worker.fault = fired
        if fault.may_hold_device:
            device.held_by = fault.id
        if not fault.is_of_hardware:
            return []
        device.injected = fired
        if fault.heal_at_step:
            device.heals_at = fault.heal_at_step
        return [events.Inject(member.device, fault.id)]

    def exclude_fault(self, struck: FaultFiredNotice) -> None:
        """The fault struck somewhere: it is not to strike here, if it strikes one worker only."""
        known = self._faults.get(struck.fault)
        if struck.everywhere or (known is not None and known.strikes_one):
            self._may_fire -= {struck.fault}

    def heal(self, progress: NodeProgress) -> list[Effect]:
        lost = {id: d.heals_at for id, d in self.by_id.items() if d.heals_at is not None}
        steps = (
            report.step for report in progress.reports if lost and isinstance(report, StepDone)
        )
        committed = max(steps, default=-1)
        effects: list[Effect] = []
        for device, heals_at in lost.items():
            if committed >= heals_at:
                self.by_id[device].heals_at = None
                effects += self._readmit(device)
        return effects

    def heal_now(self, fault: int) -> list[Effect]:
        """Return the devices that this injected fault took, unless they are really broken."""
        if not any(device.held_by == fault for device in self.by_id.values()):
            return []
        # A worker that it struck may not have ended yet.
        known = self._faults[fault] = replace(self._faults[fault], heal_at_step=0)
        # An error of an NVSwitch also takes the devices whose workers it did not strike.
        has_node = known.is_of_hardware and not known.strikes_one
        effects: list[Effect] = []
        for id, device in self.by_id.items():
            has_other_trouble = id in self._hardware.failed and device.injected is None
            if not (has_node if has_other_trouble else device.held_by == fault):
                continue
            device.held_by, device.heals_at, device.is_out = None, None, False
            effects += self._readmit(id)
        return effects


class AgentMachine:
    """Life number `life` (from 1) of the agent of `node`.

    `rendezvous` is the address of its rendezvous store, `faults` are all that a worker of the job
    may be struck by. `files` is where others can read the checkpoints on the node's disk, of which
    it has these `parts`. `kube_node` is the Kubernetes node on which it runs. `rules` are those
    about hardware trouble, and `hardware` has what an earlier life of this process knew of it;
    `failures` counts those of all lives by device and kind. `was_struck`: an injected fault has
    struck on the node. `snapshots` is the address of its snapshot memory, if the job has snapshots,
    and `rack` is the node's rack.
    """

    def __init__(
        self,
        node: int,
        life: int,
        devices: tuple[DeviceId, ...],
        rendezvous: str,
        faults: Iterable[InjectedFault],
        health: HealthConfig,
        files: str = "",
        kube_node: str = "",
        parts: tuple[LocalCheckpoint, ...] = (),
        rules: Rules = NO_RULES,
        hardware: HardwareHealth | None = None,
        failures: Counter[tuple[DeviceId, FaultKind]] | None = None,
        snapshots: str = "",
        rack: str = "",
    ) -> None:
        self.state = State.CATCHING_UP
        self.hardware = hardware or HardwareHealth(node, life, devices, rules)
        self._node = node
        self._life = life
        self._rendezvous = rendezvous
        self._health = health
        self._files = files
        self._kube_node = kube_node
        self._snapshots = snapshots
        self._rack = rack
        self._parts = parts
        failures = Counter() if failures is None else failures
        self.devices = NodeDevices(
            self, node, life, devices, faults, health, self.hardware, failures
        )
        self._announced = 0
        self._held: list[Adopt | PlanChange] = []
        self._plans = PlanHistory()
        self._answers = _Answers()
        self._progress = PendingProgress(node)
        self._report_is_due = False
        self._lost_fork_servers = 0
        self.was_struck = False

    @property
    def record(self) -> AgentRecord:
        """The record as it has to be in the store now."""
        return AgentRecord(
            self._node,
            self._life,
            tuple(self.devices.by_id),
            self.devices.ready,
            self._rendezvous,
            self.state is State.DRAINING,
            self.devices.is_starting,
            self._files,
            self._parts,
            tuple(sorted(self.hardware.degraded)),
            self._kube_node,
            self._snapshots,
            self._rack,
        )

    def device_states(self) -> dict[DeviceId, DeviceState]:
        """What each device of the node does."""
        return {id: self._device_state(id, device) for id, device in self.devices.by_id.items()}

    def _device_state(self, id: DeviceId, device: DeviceEntry) -> DeviceState:
        if id in self.hardware.failed or device.is_out:
            return DeviceState.FAILED
        if device.is_starting:
            return DeviceState.STARTING
        if device.worker is None:
            return DeviceState.EMPTY
        return DeviceState.DEGRADED if id in self.hardware.degraded else DeviceState.READY

    @property
    def is_serving(self) -> bool:
        return self.state is State.SERVING

    @property
    def awaits_fork_server(self) -> bool:
        return self.state is State.WAITING

    @property
    def committed(self) -> int:
        """The last step that a worker of this life committed; -1 if none did."""
        return self._progress.committed

    def flush_progress(self) -> NodeProgress | None:
        """The progress that was not written yet; None if there is none."""
        return self._progress.flush()

    def handle(self, event: Event) -> list[Effect]:
        """What is to be done about an event, in order. After the end of the life: nothing."""
        if self.state is State.ENDED:
            return []
        kind = event if isinstance(event, Notice) else type(event)
        if kind in _STEPS:
            assert (self.state, kind) in _NEXT, f"{event} in the state {self.state}"
            self.state = _NEXT[self.state, kind]
        match event:
            case events.Recorded():
                return self._catch_up(event.messages)
            case Notice.FORK_SERVER_READY:
                return self._start()
            case events.ForkServerEnded(how):
                self._lost_fork_servers += 1
                number = self._lost_fork_servers
                return self.notify(ForkServerLost(self._node, self._life, number, how))
            case events.NotForked(member):
                return self.devices.not_forked(member)
            case Quiesce():
                return self._announce(event)
            case Adopt() | PlanChange():
                self._held.append(event)
                return self._pass_plans_on()
            case Fence():
                return self._fence(event)
            case FaultFiredNotice():
                self.devices.exclude_fault(event)
                # Processes that are about to be ready were started with it too.
                return [events.SendToWorkers(event, self.devices.members)]
            case SaveRequested() | Finalize() | CheckUpdate() | ProfileRequested():
                return [self._send_to_ready(event)]
            case HealRequested(number):
                return [self._send_to_ready(event), *self.devices.heal_now(number)]
            case RemoveOld():
                return [events.LookAtDisk(event)]
            case events.DiskListed(parts):
                if parts == self._parts:
                    return []
                self._parts = parts
                return [events.Write(self.record)]
            case WriteSnapshot():
                return [events.WriteShards(event)] if self._node in event.writers else []
            case SnapshotDamaged() | SnapshotWritten():
                return self.notify(event)
            case NodeProgress():
                return self.devices.heal(event)
            case Leave():
                meant = (event.node, event.life) == (self._node, self._life)
                return self._end(Departure.DRAINED) if meant else []
            case Stop():
                return [self._send_to_ready(event), *self._end(_departure(event))]
            case Notice.RECORD_GONE:
                return self._end(None)
            case events.WorkerWrote():
                return self._worker_wrote(event.member, event.message)
            case events.WorkerHangs(signal, hang):
                named = self.notify(Hung(hang)) if hang is not None else []
                return named + self.devices.kill(Member(signal.device, signal.incarnation), signal)
            case events.FaultAdded(fault, order, waits):
                self.devices.add_fault(fault, waits)
                return [events.SendToWorkers(order, self.devices.members)]
            case events.WorkerEnded():
                return self._worker_ended(event)
            case events.HardwareSeen(signals, at):
                if not signals and not self.hardware.is_waiting:
                    return []
                self._progress.throttle_reasons.observe(signals)
                return self.devices.see_hardware(signals, at)
            case events.ProbeNews(change, at):
                notice = ProbeChanged(self._node, change.probe, change.state, change.reason, at)
                return self.notify(notice)
            case events.StallChecked():
                at_once = self._progress.record_stall(event.stall)
                return self._report_progress() if at_once else []
            case Notice.DRAIN_REQUESTED:
                return self._drain()
            case events.TimerExpired(timer):
                return self._timer_expired(timer)
            case WholePlan() | StopRequested() | DrainRequested() | ComponentFault() | NewFault():
                return []
            case AgentRecord() | Failed() | NodeAlive() | NodeReport() | UpdateRequested():
                return []
            case ScaleRequested() | ScaleState():
                return []
        assert_never(event)

    # The life.

    def _catch_up(self, messages: Iterable[StoreMessage]) -> list[Effect]:
        self._plans = history_of(messages)
        for message in messages:
            match message:
                case Quiesce(generation):
                    self._announced = max(self._announced, generation)
                case FaultFiredNotice():
                    self.devices.exclude_fault(message)
                case Stop():
                    return self._end(_departure(message))
                case _:
                    # Earlier orders were for an earlier life.
                    continue
        if self._snapshots and self._announced:
            # The controller may wait to hear what this node holds, which in a new life is nothing.
            return [events.ReportWithSnapshots(NodeReport(self._announced, self._node, ()))]
        return []

    def _start(self) -> list[Effect]:
        effects: list[Effect] = []
        if self._lost_fork_servers:
            effects += self.notify(ForkServerReady(self._node))
        return effects + self.devices.spawn_due()

    def _drain(self) -> list[Effect]:
        timeout = events.StartTimer(Timer.DRAIN, self._health.drain_timeout_seconds)
        return [events.Write(self.record), timeout]

    def _timer_expired(self, timer: Timer) -> list[Effect]:
        if timer is Timer.DRAIN:
            return self._end(Departure.UNDRAINED)
        self._report_is_due = False
        return self._report_progress()

    def _end(self, departure: Departure | None) -> list[Effect]:
        self.state = State.ENDED
        return [events.EndLife(departure)]

    # Announcements, plans and fences.

    def _announce(self, quiesce: Quiesce) -> list[Effect]:
        self._announced = max(self._announced, quiesce.generation)
        self._answers = _Answers(quiesce.generation, set(self.devices.ready))
        effects: list[Effect] = []
        if quiesce.ask_agents:
            effects.append(events.Write(NodeAlive(quiesce.generation, self._node)))
        effects += self._report_if_complete()
        effects.append(self._send_to_ready(quiesce))
        return effects + self._pass_plans_on()

    def _pass_plans_on(self) -> list[Effect]:
        effects: list[Effect] = []
        # The first plan of a job, which nobody has to stop for, is not announced.
        while self._held and (
            self._plans.is_empty or generation_of(self._held[0]) <= self._announced
        ):
            plan = self._held.pop(0)
            if self._plans.add(plan):
                snapshots = (plan.plan if isinstance(plan, Adopt) else plan).snapshots
                if snapshots is not None:
                    kept = snapshots.restore, snapshots.fallback
                    effects.append(events.KeepSnapshot(generation_of(plan), *kept))
                effects.append(self._send_to_ready(plan))
        return effects

    def _answered(self, answer: Quiesced) -> list[Effect]:
        if answer.generation != self._answers.generation:
            return []
        self._answers.given.append(answer)
        self._answers.awaited.discard(answer.member)
        return self._report_if_complete()

    def _report_if_complete(self) -> list[Effect]:
        complete = self._answers.generation and not self._answers.awaited
        return self._report_answers() if complete else []

    def _report_answers(self) -> list[Effect]:
        # The leader plans the next generation from all reports of this one.
        answers = self._answers
        report = NodeReport(answers.generation, self._node, tuple(answers.given))
        write = events.ReportWithSnapshots(report) if self._snapshots else events.Write(report)
        return [*self._report_progress(), write]

    def _has_answered(self, member: Member) -> bool:
        return any(answer.member == member for answer in self._answers.given)

    def _fence(self, fence: Fence) -> list[Effect]:
        member = fence.member
        if fence.kind is FaultKind.HANG and not fence.is_certain and self._has_answered(member):
            # Its answer only waits for another worker of the node, which is fenced too.
            return self._report_answers()
        signal = Fenced(member.device, member.incarnation, fence.kind, fence.evidence)
        return self.devices.kill(member, signal)

    # Progress.

    def notify(self, notice: NodeNotice) -> list[Effect]:
        self._progress.add_notice(notice)
        return self._report_progress()

    def _add_report(self, member: Member, report: WorkerReport) -> list[Effect]:
        self._progress.add_report(member, report)
        if is_awaited(report):
            return self._report_progress()
        if self._report_is_due:
            return []
        self._report_is_due = True
        return [events.StartTimer(Timer.REPORT, self._health.report_seconds)]

    def _report_progress(self) -> list[Effect]:
        effects: list[Effect] = []
        if self._report_is_due:
            self._report_is_due = False
            effects.append(events.CancelTimer(Timer.REPORT))
        if not self._progress.is_empty:
            effects.append(events.WriteProgress())
        return effects

    # Workers.

    def _worker_wrote(self, member: Member, message: WorkerMessage) -> list[Effect]:
        is_alive = self.devices.worker(member) is not None
        assert is_alive, f"{member} ended, and wrote {type(message).__name__}"
        match message:
            case Ready(accelerator=accelerator, defect=defect):
                if defect:
                    signal = Fenced(*member, FaultKind.SDC, defect, Scope.DEVICE)
                    return self.devices.kill(member, signal)
                self.devices.mark_ready(member)
                known = [events.Identify(member.device, accelerator)] if accelerator else []
                return [*known, events.Write(self.record), *self._send_newest_plan(member)]
            case Quiesced():
                return self._answered(message)
            case FaultFired():
                self.was_struck = True
                effects = [
                    events.Write(FaultFiredNotice(message.fault)),
                    *self._add_report(member, message),
                ]
                return [*effects, *self.devices.fault_fired(member, message)]
            case PhaseDone() | ConnectionLost() | StepDone() | Anomaly() | UserCodeSlow():
                return self._add_report(member, message)
            case ScriptEnded() | ScriptRaised() | SnapshotInterval() | GuestsRefused():
                return self._add_report(member, message)
            case UpdateChecked() | ProfileProgress():
                return self._add_report(member, message)
            case Finalized(tier=Tier.LOCAL):
                return [events.LookAtDisk()]
            case ShardWritten() | Finalized() | SaveFailed() | SaveSkipped() | CheckpointRefused():
                return self._add_report(member, message)
            case WorkerHeartbeat():
                return []
        assert_never(message)

    def _send_newest_plan(self, member: Member) -> list[Effect]:
        # It does not place this worker, but the next one is a change to it.
        plan = self._plans.newest()
        return [events.SendToWorkers(Adopt(plan), (member,))] if plan is not None else []

    def _worker_ended(self, event: events.WorkerEnded) -> list[Effect]:
        failed, replacement = self.devices.worker_ended(event)
        self._progress.remove_worker(event.member)
        self._answers.awaited.discard(event.member)
        answers = self._report_if_complete()
        return [events.Write(failed), *answers, events.Write(self.record), *replacement]

    def _send_to_ready(self, message: AgentMessage) -> Effect:
        return events.SendToWorkers(message, self.devices.ready)


def _departure(stop: Stop) -> Departure:
    return Departure.SAVED if stop.outcome == "saved" else Departure.JOB_OVER
