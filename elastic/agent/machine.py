"""The decision logic of a node's agent, as a state machine without I/O.

One instance lasts for one registration of the agent in the store, which is called a *life*. It
turns events into an ordered list of actions (effects). `elastic.agent.life` and
`elastic.agent.processes` deliver the events and perform the effects. `elastic.agent.devices` makes
the decisions about failures, hardware and injected faults.

In each life, the agent registers, catches up on the store, waits for a fork server, and then runs
workers. If the fork server exits, workers keep running, and new workers start once the next fork
server is ready. While the agent drains, workers keep running and no new ones start. A life can end
in any state: when the registration is lost, the job ends, the leader dismisses the node, or the
drain times out.

- **Announcements** (`Quiesce`, the controller's order to stop for a new plan) are answered with one
  report, once every worker that was ready at the time has answered or died. Until then, the
  controller may mistake a worker that has already answered for a hung one, and order it killed. The
  agent then keeps that worker alive, and writes the report with the answers so far.
- **Plans** are read separately and may arrive before their announcement, so the agent holds a plan
  until its announcement arrives. A worker that becomes ready gets the latest plan in full, because
  the next plan is sent only as a difference.
- **Snapshots** are listed in each answer to an announcement. Only then are the old ranks barred
  from adding snapshots, because ranks that are asked to pause still commit their step. A plan drops
  the snapshots that it does not restore.
- **Progress** is written at once if somebody waits for it, and otherwise in batches after
  `report_seconds`. All progress is written before the answer to an announcement.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import assert_never

from msgspec.structs import replace

from everstep.elastic.agent import events
from everstep.elastic.agent.devices import NodeDevices
from everstep.elastic.agent.events import Departure, Effect, Event, InjectedFault, Notice, Timer
from everstep.elastic.agent.late_orders import LateOrders, Repeatable
from everstep.elastic.agent.progress import PendingProgress, WorkerReport, is_awaited
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.messages import (
    Adopt,
    AgentMessage,
    AgentRecord,
    BurnInVerdict,
    CheckpointRequested,
    ComponentFault,
    DrainRequested,
    Failed,
    FaultFired,
    FaultFiredNotice,
    Fence,
    ForkServerLost,
    ForkServerReady,
    HealRequested,
    Hung,
    LeaderAlive,
    Leave,
    NewFault,
    NodeAlive,
    NodeNotice,
    NodeProgress,
    NodeReport,
    ProbeChanged,
    Quiesce,
    Quiesced,
    Ready,
    RollbackRequested,
    SaveRequested,
    ScaleRequested,
    ScaleState,
    SnapshotDamaged,
    SnapshotRequested,
    SnapshotWritten,
    StepDone,
    Stop,
    StopRequested,
    StorageHolds,
    StoreMessage,
    TimeLimitNear,
    WarmSpares,
    WholePlan,
    WorkerHeartbeat,
    WorkerMessage,
    WriteSnapshot,
)
from everstep.elastic.protocol.pair_tests import RunPairTest
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.plan_history import (
    PlanHistory,
    generation_of,
    history_of,
    rank_setup_of,
)
from everstep.elastic.protocol.profiles import ProfileRequested
from everstep.elastic.protocol.proofs import CheckLevelChanged
from everstep.elastic.protocol.topology import Member
from everstep.elastic.protocol.updates import (
    CheckUpdate,
    SettingsChanged,
    SettingsRequested,
    TrialRequested,
    UpdateChecked,
    UpdateRequested,
)
from everstep.health.classify import Fenced
from everstep.health.events import DeviceId, FaultKind
from everstep.health.hardware import HardwareHealth
from everstep.health.rules import NO_RULES, Rules
from everstep.health.signals import HardwareSignal, is_bad_access, without_memory_pressure


class State(StrEnum):
    """The phase of an agent, from its registration in the store to the end of that registration."""

    CATCHING_UP = "catching up"
    WAITING = "waiting for a fork server"
    SERVING = "serving"
    DRAINING = "draining"
    ENDED = "ended"


_NEXT: Mapping[tuple[State, object], State] = {
    (State.CATCHING_UP, events.Recorded): State.WAITING,
    (State.WAITING, Notice.FORK_SERVER_READY): State.SERVING,
    (State.WAITING, events.ForkServerEnded): State.WAITING,
    (State.WAITING, events.AskedToLeave): State.DRAINING,
    (State.SERVING, events.ForkServerEnded): State.WAITING,
    (State.SERVING, events.AskedToLeave): State.DRAINING,
    (State.DRAINING, Notice.FORK_SERVER_READY): State.DRAINING,
    (State.DRAINING, events.ForkServerEnded): State.DRAINING,
}
_STEPS = {kind for _, kind in _NEXT}


@dataclass(slots=True)
class _Answers:
    """The replies of a node's workers to the controller's latest order to stop training.

    The agent collects the replies until all of its workers have answered.
    """

    generation: int = 0
    awaited: set[Member] = field(default_factory=set)
    given: list[Quiesced] = field(default_factory=list)


class AgentMachine:
    """The state machine of a node's agent, for the duration of one registration in the store.

    `life` numbers the node's registrations, from 1. The agent's registration (`AgentRecord`)
    publishes the addresses of its servers (`rendezvous` and `snapshots`), and its location (`host`,
    `rack` and `kube_node`).

    `faults` are the injected faults that may fire in any worker of the job. `rules` classify
    hardware problems. `hardware` is the hardware's health as of this process's previous
    registration, and `failures` counts the failures in all registrations by device and kind.

    The attribute `fault_has_fired` says whether an injected fault has fired on the node, and `stop`
    how the job has ended.
    """

    def __init__(
        self,
        node: int,
        life: int,
        devices: tuple[DeviceId, ...],
        rendezvous: str,
        faults: Iterable[InjectedFault],
        health: HealthConfig,
        kube_node: str = "",
        rules: Rules = NO_RULES,
        hardware: HardwareHealth | None = None,
        failures: Counter[tuple[DeviceId, FaultKind]] | None = None,
        snapshots: str = "",
        rack: str = "",
        host: str = "",
        absent: tuple[DeviceId, ...] = (),
    ) -> None:
        self.state = State.CATCHING_UP
        self.hardware = hardware or HardwareHealth(node, life, devices, rules)
        self._node = node
        self._life = life
        self._health = health
        self._first_record = AgentRecord(
            node,
            life,
            devices,
            (),
            rendezvous,
            kube_node=kube_node,
            snapshots=snapshots,
            rack=rack,
            host=host,
            absent=absent,
        )
        self._gpus: dict[DeviceId, str] = {}
        failures = Counter() if failures is None else failures
        self.devices = NodeDevices(
            self, node, life, devices, faults, health, self.hardware, failures
        )
        self.orders = LateOrders()
        self._spared: dict[Fence, int] = {}
        """The generation in which each of these orders to kill a worker proved mistaken."""
        self._announced = 0
        self._staying: frozenset[Member] = frozenset()
        """The workers in a recovery in place, from the order to stop until the next step."""
        self._drains_since: float | None = None
        self._held: list[Adopt | PlanChange] = []
        self._plans = PlanHistory()
        self._answers = _Answers()
        self._progress = PendingProgress(node)
        self._report_is_due = False
        self._lost_fork_servers = 0
        self._storage_hangs = False
        self.fault_has_fired = False
        self.stop: Stop | None = None

    @property
    def record(self) -> AgentRecord:
        """The agent's registration record, as it should currently be in the store."""
        return replace(
            self._first_record,
            ready=self.devices.ready,
            draining=self.state is State.DRAINING,
            starting=self.devices.is_starting,
            degraded=tuple(sorted(self.hardware.degraded)),
            drains_since=self._drains_since,
            fabric=self.devices.fabric,
            gpus=tuple(self._gpus.items()),
            needs_repair=bool(self.hardware.broken),
            failed_burn_ins=() if self.devices.is_testing else self.devices.failed_burn_ins,
        )

    @property
    def is_serving(self) -> bool:
        return self.state is State.SERVING

    @property
    def awaits_fork_server(self) -> bool:
        return self.state is State.WAITING

    @property
    def committed(self) -> int:
        """The last step that a worker committed since the agent last registered, or -1."""
        return self._progress.committed

    def flush_progress(self, *, thins: bool = True) -> NodeProgress | None:
        """Return the progress reports that are not yet in the store, or None if there are none."""
        return self._progress.flush(thins=thins)

    def handle(self, event: Event) -> list[Effect]:
        """Return the actions for an event, in order, or none once the registration has ended."""
        if self.state is State.ENDED:
            return []
        if isinstance(event, CheckUpdate) and event.member.device.node != self._node:
            return []
        if isinstance(event, Repeatable) and not self.orders.admit(event):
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
            case BurnInVerdict():
                self.devices.burn_in = event
                return [it for held in self.devices.failed_burn_ins for it in self._admit(held)]
            case FaultFiredNotice():
                self.devices.exclude_fault(event)
                # Workers that are still starting were also given this fault.
                return [events.SendToWorkers(event, self.devices.members)]
            case SaveRequested() | CheckUpdate() | ProfileRequested():
                return [self._send_to_ready(event)]
            case SnapshotRequested() | StorageHolds() | CheckLevelChanged():
                return [self._send_to_ready(event)]
            case SettingsChanged():
                # Workers that are still starting have the old timeouts too.
                return [events.SendToWorkers(event, self.devices.members)]
            case WarmSpares():
                idle = tuple(member for member in self.devices.ready if member in event.members)
                return [events.SendToWorkers(event, idle)]
            case RunPairTest():
                return self._pass_pair_on(event)
            case HealRequested(number):
                return [self._send_to_ready(event), *self.devices.heal_now(number)]
            case WriteSnapshot():
                return [events.WriteShards(event)]
            case SnapshotWritten():
                self.orders.record_answer(event)
                return self.notify(event)
            case SnapshotDamaged():
                return self.notify(event)
            case NodeProgress():
                return self.devices.heal(event)
            case Leave():
                meant = (event.node, event.life) == (self._node, self._life)
                return self._end(Departure.DRAINED) if meant else []
            case Stop():
                return [self._send_to_ready(event), *self._stop(event)]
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
                return self.devices.see_hardware(self._unexcused(signals), at)
            case events.ProbeNews(change, at):
                notice = ProbeChanged(self._node, change.probe, change.state, change.reason, at)
                return self.notify(notice)
            case events.MemoryShort():
                return self.devices.free_memory(event, self.committed)
            case events.StallChecked():
                at_once = self._progress.record_stall(event.stall)
                return self._report_progress() if at_once else []
            case events.StorageNews(report):
                self._storage_hangs = bool(report.what)
                return self.notify(report)
            case events.AskedToLeave(at):
                return self._drain(at)
            case Notice.MUST_EXIT | Notice.KILL_EXPECTED:
                return self._ask_ranks_for_snapshot(is_urgent=event is Notice.KILL_EXPECTED)
            case Notice.LEADER_SILENT:
                return self._ask_ranks_to_save()
            case events.TimerExpired(timer):
                return self._timer_expired(timer)
            case WholePlan() | StopRequested() | DrainRequested() | ComponentFault() | NewFault():
                return []
            case AgentRecord() | Failed() | NodeAlive() | NodeReport() | UpdateRequested():
                return []
            case ScaleRequested() | ScaleState() | LeaderAlive() | RollbackRequested():
                return []
            case FailureRecord() | TimeLimitNear() | CheckpointRequested():
                return []
            case SettingsRequested() | TrialRequested():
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
                case BurnInVerdict():
                    self.devices.burn_in = message
                case NewFault():
                    # It was for an earlier life, and so are its copies.
                    self.orders.admit(message)
                case Stop():
                    return self._stop(message)
                case _:
                    # Earlier orders were for an earlier life.
                    continue
        if self._announced:
            # The controller may be waiting for this node's snapshots from its previous life.
            return [events.ReportWithSnapshots(NodeReport(self._announced, self._node, ()))]
        return []

    def _start(self) -> list[Effect]:
        effects: list[Effect] = []
        if self._lost_fork_servers:
            effects += self.notify(ForkServerReady(self._node))
        return effects + self.devices.spawn_due()

    def _drain(self, now: float) -> list[Effect]:
        self._drains_since = now
        timeout = events.StartTimer(Timer.DRAIN, self._health.drain_timeout_seconds)
        return [events.Write(self.record), timeout]

    def _ask_ranks_for_snapshot(self, *, is_urgent: bool) -> list[Effect]:
        """Ask at once, since there is no time for that when the leader turns out to be gone."""
        if (plan := self._plans.newest()) is None:
            return []
        request = SnapshotRequested(plan.generation, is_urgent, is_node_leaving=True)
        return [self._send_to_ready(request)]

    def _ask_ranks_to_save(self) -> list[Effect]:
        """Ask for a checkpoint in the leader's place. The ranks' vote spreads the request."""
        if (plan := self._plans.newest()) is None:
            return []
        reason = f"node{self._node} must exit, and no controller answers"
        return [self._send_to_ready(SaveRequested(plan.generation, self.committed, reason))]

    def _timer_expired(self, timer: Timer | events.Retry) -> list[Effect]:
        if isinstance(timer, events.Retry):
            return self.devices.retry(timer.device)
        if timer is Timer.DRAIN:
            return self._end(Departure.UNDRAINED, saves=True)
        self._report_is_due = False
        return self._report_progress()

    def _stop(self, stop: Stop) -> list[Effect]:
        self.stop = stop
        departure = Departure.SAVED if stop.outcome == "saved" else Departure.JOB_OVER
        # A job fails when everstep itself breaks, which leaves the leader no chance to save.
        saves = stop.outcome == "failed" or stop.saves_snapshots
        return self._end(departure, saves=saves)

    def _end(self, departure: Departure | None, *, saves: bool = False) -> list[Effect]:
        self.state = State.ENDED
        return [events.EndLife(departure, saves)]

    # Announcements, plans and fences.

    def _announce(self, quiesce: Quiesce) -> list[Effect]:
        if quiesce.generation <= self._announced:
            # A write that had timed out has landed twice, or late. Workers answer only once.
            return []
        self._announced = quiesce.generation
        self._answers = _Answers(quiesce.generation, set(self.devices.ready))
        if quiesce.in_place:
            self._staying = frozenset(self.devices.ready)
        effects: list[Effect] = []
        if quiesce.ask_agents:
            effects.append(events.Write(NodeAlive(quiesce.generation, self._node)))
        effects += self._report_if_complete()
        effects.append(self._send_to_ready(quiesce))
        return effects + self._pass_plans_on()

    def _pass_plans_on(self) -> list[Effect]:
        effects: list[Effect] = []
        # The first plan of a job is not announced, because no worker has to stop for it.
        while self._held and (
            self._plans.is_empty or generation_of(self._held[0]) <= self._announced
        ):
            plan = self._held.pop(0)
            if self._plans.add(plan):
                megatron_part = rank_setup_of(plan)
                if not megatron_part.in_place:
                    self._staying = frozenset()
                kept = megatron_part.restore, megatron_part.fallback
                effects.append(events.KeepSnapshot(generation_of(plan), *kept))
                effects.append(self._send_to_ready(plan))
        return effects

    def _pass_pair_on(self, order: RunPairTest) -> list[Effect]:
        ready = set(self.devices.ready)
        for pair in order.pairs:
            if own := tuple(member for member in pair.members if member in ready):
                return [events.SendToWorkers(replace(order, pairs=(pair,)), own)]
        return []

    def _unexcused(self, signals: Iterable[HardwareSignal]) -> tuple[HardwareSignal, ...]:
        """Leave out the XIDs of kernels that may have run on garbage from an aborted collective."""
        if self._storage_hangs:
            signals = map(without_memory_pressure, signals)
        excused = {member.device for member in self._staying}
        return tuple(it for it in signals if not (it.device in excused and is_bad_access(it)))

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
        return [*self._report_progress(), events.ReportWithSnapshots(report)]

    def _has_answered(self, member: Member) -> bool:
        return any(answer.member == member for answer in self._answers.given)

    def _fence(self, fence: Fence) -> list[Effect]:
        member = fence.member
        if self._spared.get(fence, self._announced) < self._announced:
            # This copy is about an earlier announcement, which the worker did answer.
            return []
        if fence.kind is FaultKind.HANG and not fence.is_certain and self._has_answered(member):
            self._spared[fence] = self._announced
            # The worker's answer is only held up by another worker, which is fenced too.
            return self._report_answers()
        signal = Fenced(member.device, member.incarnation, fence.kind, fence.evidence)
        return self.devices.kill(member, signal)

    # Progress.

    def notify(self, notice: NodeNotice) -> list[Effect]:
        """Send the controller a report at once. The report comes from the agent, not a worker."""
        self._progress.add_notice(notice)
        return self._report_progress()

    def _add_report(self, member: Member, report: WorkerReport) -> list[Effect]:
        self._progress.add_report(member, report)
        if self._staying and isinstance(report, StepDone) and report.generation >= self._announced:
            self._staying = frozenset()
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
            case Ready():
                return self._admit(message)
            case Quiesced():
                return self._answered(message)
            case FaultFired():
                self.fault_has_fired = True
                effects = [
                    events.Write(FaultFiredNotice(message.fault)),
                    *self._add_report(member, message),
                ]
                return [*effects, *self.devices.fault_fired(member, message)]
            case UpdateChecked():
                self.orders.record_answer(message)
                return self._add_report(member, message)
            case WorkerHeartbeat():
                return []
            case _:
                return self._add_report(member, message)

    def _admit(self, report: Ready) -> list[Effect]:
        member = report.member
        if report.accelerator:
            self._gpus[member.device] = report.accelerator
        if (barred := self.devices.bar(report)) is not None:
            return barred
        self.devices.mark_ready(report)
        known = [events.Identify(member.device, report.accelerator)] if report.accelerator else []
        return [*known, events.Write(self.record), *self._send_newest_plan(member)]

    def _send_newest_plan(self, member: Member) -> list[Effect]:
        # The latest plan does not include this worker, but the next plan is a change to it.
        plan = self._plans.newest()
        return [events.SendToWorkers(Adopt(plan), (member,))] if plan is not None else []

    def _worker_ended(self, event: events.WorkerEnded) -> list[Effect]:
        failed, replacement = self.devices.worker_ended(event)
        self._progress.remove_worker(event.member)
        if failed is None:
            return replacement
        self._answers.awaited.discard(event.member)
        answers = self._report_if_complete()
        return [events.Write(failed), *answers, events.Write(self.record), *replacement]

    def _send_to_ready(self, message: AgentMessage) -> Effect:
        return events.SendToWorkers(message, self.devices.ready)
