"""The decisions of a worker, as a pure state machine from events to actions.

The worker never touches the GPU. For each plan that includes it, it has a *rank*, a process that
runs the user's script. Killing that process is always safe, because all state that matters is in
the agents' memory (`elastic.snapshots`) or in checkpoints.

If the controller's order to stop allows it, the rank leaves the script and *rests* until its next
plan. One that cannot, crashes or takes too long is replaced, which is no failure of its GPU. The
worker answers the order once its rank rests or is gone. A spare rests too, after a warm-up.

A plan in place is an *attempt* until it commits a step. Any rank's error may then come from some
kept process, so the worker reports it only as `InPlaceFailed`. A real error comes back with the
new processes that follow. The exception is an anomaly that the plan had reason to expect.

At a job's start, a process may warm up before it becomes its rank. If that fails, another process
takes the rank, and if the script raises afterwards, that too is only a failed attempt. A recovery
with new processes never warms them up, since it may be meant to rule out a script that ran twice.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TypeAlias

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.elastic.protocol.messages import (
    Adopt,
    Anomaly,
    CheckpointRefused,
    CommunicatorCounts,
    ConnectionLost,
    FaultFired,
    GpuDraining,
    GuestsRefused,
    HandlesSigterm,
    InPlaceFailed,
    Left,
    Origin,
    PhaseDone,
    Quiesce,
    Quiesced,
    RankMessage,
    RankStarted,
    RecoveryPhase,
    ScriptRaised,
    SnapshotInterval,
    StepDone,
    StorageHolds,
    WarmedUp,
    WarmSpares,
    WorkerHeartbeat,
    WorkerMessage,
)
from everstep.elastic.protocol.pair_tests import RunPairTest
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import INCARNATIONS_PER_LIFE, Member
from everstep.elastic.protocol.updates import Update
from everstep.health.error_causes import OF_NCCL, ErrorCause
from everstep.health.formatting import duration
from everstep.ntp.layout.coordinate import Coordinate

HANDLER_SECONDS = 10.0
"""The time for a script's handler of SIGTERM. The snapshot must be written within the same notice
period, which may be 30 seconds."""


@dataclass(frozen=True, slots=True)
class RankEnded:
    """The event that the rank's process has ended. `how` matters unless its worker killed it."""

    how: str = ""
    by_sigkill: bool = False
    by_network: bool = False
    """Whether a broken connection crashed it, as in a coalesced collective or in ncclCommSplit."""


@dataclass(frozen=True, slots=True)
class Tick:
    """The event that time has passed."""


@dataclass(frozen=True, slots=True)
class StartRank:
    """Give the rank at `place` to the resting process, or to a new one if there is none."""

    plan: Plan
    place: Coordinate


@dataclass(frozen=True, slots=True)
class StartWarmUp:
    """Have a new process warm up, with the changes of `command`."""

    command: Update | None
    then: StartRank | None = None
    """The start that follows, or None for a spare."""
    stage: int | None = None
    """The pipeline stage that a spare will take, if that is known."""


@dataclass(frozen=True, slots=True)
class StopRank:
    """Pass the controller's order to stop on to the rank."""

    order: Quiesce


@dataclass(frozen=True, slots=True)
class RestAsSpare:
    """Tell the resting process that the plan has no rank for it, so that it frees host memory."""


@dataclass(frozen=True, slots=True)
class KillRank:
    """Kill the process that runs the training script. `RankEnded` follows."""

    may_hang: bool = False
    """Whether it or the job has missed a deadline, so that its stacks are dumped first."""


Event: TypeAlias = Quiesce | Adopt | WarmSpares | StorageHolds | RankEnded | Tick | RankMessage
Effect: TypeAlias = StartRank | StartWarmUp | StopRank | RestAsSpare | KillRank | WorkerMessage
"""The actions that `Restarts` asks for. The messages among them must be sent to the agent."""


class Stage(Enum):
    """What a worker's process is doing."""

    ABSENT = auto()
    WARMING = auto()
    RUNNING = auto()
    PAUSED = auto()
    """It has paused by the ranks' vote, before the order to stop has reached this worker."""
    LEAVING = auto()
    RESTING = auto()
    KILLED = auto()


@dataclass(slots=True)
class _Run:
    """What a worker knows of its rank in one plan."""

    plan: Plan
    is_attempt: bool
    listens: bool
    """Whether the process reads messages, which a new one does not while it imports."""
    is_starting: bool = True
    has_fault: bool = False
    handles_sigterm: bool = False
    got_sigterm: bool = False
    is_gpu_busy: bool = False
    held_at: float = -math.inf
    communicators: CommunicatorCounts = field(default_factory=CommunicatorCounts)


class Restarts:
    """The state machine that starts, keeps and ends the training script's processes on one GPU.

    `may_stay` is the job's `megatron.may_stay`. An urgent order leaves a command without hooks
    `grace_seconds` to handle SIGTERM. The job's first ranks get `warm_up_seconds` to warm up,
    unless that is 0. `now` is a time on the job's clock.
    """

    def __init__(
        self,
        member: Member,
        health: HealthConfig,
        *,
        may_stay: bool,
        grace_seconds: float = 0.0,
        warm_up_seconds: float = 0.0,
    ) -> None:
        self.stage = Stage.ABSENT
        self.needs_store = False
        """Whether the TCPStore of the last rank must live on, if it had one."""
        self.why_cold = ""
        """Why the warm-up at the job's start has come to nothing, until a step is committed."""
        self._member = member
        is_first = member.incarnation % INCARNATIONS_PER_LIFE == 1
        self._warm_up_seconds = warm_up_seconds if is_first else 0.0
        self._is_warm_up_unproven = False
        self._may_stay = may_stay
        self._health = health
        self._grace_seconds = grace_seconds
        self._handler_seconds = min(HANDLER_SECONDS, health.quiesce_timeout_seconds / 2)

        # The controller's orders.
        self._generation = self._planned = 0
        self._command: Update | None = None
        self._order: Quiesce | None = None
        """The order to stop, until its plan arrives."""
        self._is_answered = True
        self._next: StartRank | None = None
        self._tested_at = -math.inf
        self._early_warm_up: WarmSpares | None = None
        """An order that has overtaken its plan, as it may on the way to a new worker."""

        # The process.
        self._run: _Run | None = None
        self._origin = Origin.NEW
        self._since = 0.0
        self._kill_at = math.inf
        self._late_at = math.inf
        """The deadline of the present phase in an attempt. Hang detection covers the first step."""
        self._why_new = ""
        self._leave_took = 0.0
        self._was_gpu_busy = self._is_by_choice = False

    @property
    def deadline(self) -> float:
        """The time at which the next `Tick` matters."""
        return min(self._kill_at, self._late_at)

    @property
    def pause_seconds(self) -> float:
        """The time for finishing a step. An evaluation may outlast the controller's patience."""
        return self._health.pause_timeout_seconds * 2 / 3

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Handle one event, and return the actions to take, in order."""
        match event:
            case Quiesce():
                effects = self._stop(event, now) if event.generation > self._generation else []
            case Adopt(plan):
                is_new = plan.generation > self._planned
                effects = self._adopt(plan, now) if is_new else []
                if self._early_warm_up is not None:
                    effects += self._warm_up(self._early_warm_up, now)
            case WarmSpares():
                effects = self._warm_up(event, now)
            case StorageHolds():
                self._wait_for_storage(now)
                effects = []
            case Tick():
                effects = self._time_out(now) if now >= self.deadline else []
            case RankEnded(how, by_network=True):
                effects = self._report_network_error(how)
                self._enter(Stage.ABSENT, now)
            case RankEnded(how):
                effects = self._report_loss(f"it crashed: {how}", now)
                self._enter(Stage.ABSENT, now)
            case _:
                effects = self._hear(event, now)
        is_free = self.stage in (Stage.ABSENT, Stage.WARMING, Stage.RESTING)
        return effects + self._carry_on(now) if is_free else effects

    def _enter(self, stage: Stage, now: float, seconds: float = math.inf) -> None:
        if self.stage is Stage.LEAVING:
            self._leave_took = now - self._since
        if stage is Stage.ABSENT:
            self._origin = Origin.NEW
            self._run = None
        self.stage = stage
        self._since = now
        self._kill_at = now + seconds
        self._late_at = math.inf

    def _carry_on(self, now: float) -> list[Effect]:
        """Answer the order to stop, and start the next rank, now that the last one is over."""
        effects: list[Effect] = []
        if self.stage is Stage.WARMING and self._next is not None:
            return effects
        if not self._is_answered:
            is_late = bool(self._why_new) and self._leave_took >= self._health.leave_seconds
            process = self._origin, self._why_new, is_late, is_late and self._was_gpu_busy
            effects.append(
                Quiesced(self._generation, self._member, now, *process, self._is_by_choice)
            )
        # Other ranks may still use the store while they leave.
        self.needs_store &= self._order is not None and self._order.in_place
        self._is_answered = True
        if self._next is not None:
            effects.append(self._start(self._next, now))
        return effects

    def _start(self, start: StartRank, now: float) -> Effect:
        plan = start.plan
        seconds = self._warm_up_seconds
        self._warm_up_seconds = 0.0
        self.needs_store = True
        if seconds and _is_first_start(start):
            self._is_warm_up_unproven = True
            self._enter(Stage.WARMING, now, seconds)
            return StartWarmUp(self._command, start)
        is_resting = self.stage is Stage.RESTING
        if self._is_warm_up_unproven and not is_resting:
            self.why_cold = self.why_cold or "the start with one has failed"
        self._run = _Run(plan, plan.is_in_place or is_resting, listens=is_resting)
        self._next = None
        self._enter(Stage.RUNNING, now)
        self._begin_phase(plan, now)
        return start

    # The controller's orders.

    def _stop(self, order: Quiesce, now: float) -> list[Effect]:
        self._generation = order.generation
        self._order = order
        self._is_answered = False
        is_for_rank = self._next is not None
        self._next = None
        if self.stage is Stage.WARMING and is_for_rank:
            return self._kill(now)
        if self._run is None or self.stage is Stage.KILLED:
            return []
        if order.urgent and order.in_place and self._run.is_starting:
            # Nothing else frees the ranks that wait in the store for a lost one.
            self.needs_store = False
        seconds = self._grace_seconds if order.urgent else self.pause_seconds
        if order.after_sigterm and self._run.handles_sigterm:
            seconds = self._handler_seconds
            self._run.got_sigterm = True
        if self.stage is Stage.RUNNING and seconds:
            self._kill_at = min(self._kill_at, now + seconds)
            return [StopRank(order)]
        return self._leave(order, now) or [StopRank(order)]

    def _leave(self, order: Quiesce, now: float) -> list[Effect]:
        """Start the rank's time for leaving, or kill it if it may not stay."""
        assert self._run is not None
        if not (order.in_place and self._run.listens) or self._member in order.replaced:
            # The controller aborts everything if it cannot tell who holds up the job.
            may_hang = order.abort_all or self.stage is Stage.LEAVING
            # In a start in place, another worker's deadline may just have come first.
            has_start_failed = not order.in_place and self._late_at < math.inf
            return self._kill(now, may_hang=may_hang or has_start_failed)
        if self.stage is not Stage.LEAVING:
            self._enter(Stage.LEAVING, now, self._health.leave_seconds)
        return []

    def _adopt(self, plan: Plan, now: float) -> list[Effect]:
        is_usable = plan.is_in_place and plan.megatron.command == self._command
        self._planned = plan.generation
        self._command = plan.megatron.command
        # The order to stop for a later plan may have overtaken this one.
        if plan.generation >= self._generation:
            self._generation = plan.generation
            self._order = None
            self._why_new = ""
            self._is_by_choice = False
            places = (place for place, member in plan.placement if member == self._member)
            self._next = next((StartRank(plan, place) for place in places), None)
        is_idle = self.stage is Stage.RESTING or (self.stage is Stage.WARMING and not self._next)
        if not (is_usable and is_idle):
            return self._kill(now)
        return [RestAsSpare()] if self._origin is Origin.KEPT and not self._next else []

    def _warm_up(self, order: WarmSpares, now: float) -> list[Effect]:
        self._early_warm_up = order if order.generation > self._planned else None
        if not order.generation == self._planned == self._generation:
            return []
        if self.stage is Stage.RESTING:
            return [WarmedUp(self._generation, self._member)]
        if self.stage is not Stage.ABSENT:
            return []
        self._enter(Stage.WARMING, now, order.seconds)
        return [StartWarmUp(self._command, stage=order.stage)]

    def _wait_for_storage(self, now: float) -> None:
        """Begin anew the time for a phase of the start, and for finishing a step or a save."""
        if self._run is None:
            return
        self._run.held_at = now
        if self._late_at < math.inf:
            self._begin_phase(self._run.plan, now)
        if self.stage is Stage.RUNNING and self._order is not None and not self._order.urgent:
            self._kill_at = now + self.pause_seconds

    def admit_test(self, order: RunPairTest) -> bool:
        """Return whether to test the network, which a late order must not do beside training."""
        is_due = order.generation > self._planned and order.at > self._tested_at
        self._tested_at = max(self._tested_at, order.at)
        return is_due and self._run is None

    # The process's messages.

    def _hear(self, message: RankMessage, now: float) -> list[Effect]:
        if isinstance(message, Left):
            self._is_by_choice = message.is_by_choice
            return self._give_up(message.why_not, now) if message.why_not else self._rest(now)
        if (run := self._run) is None:
            return []
        is_running = self.stage is Stage.RUNNING
        run.listens = True
        match message:
            case Quiesced():
                return self._paused(now) if is_running else []
            case CommunicatorCounts():
                run.communicators = message
                return []
            case HandlesSigterm():
                run.handles_sigterm = True
                return []
            case GpuDraining():
                run.is_gpu_busy = message.is_busy
                return []
            case WorkerHeartbeat() if not is_running:
                # The worker's deadlines apply instead of the agent's, which would blame the GPU.
                return []
            case PhaseDone(phase=RecoveryPhase.RESUME):
                run.is_starting = False
                self._late_at = math.inf
                return [*self._report_start(run), message]
            case PhaseDone() if is_running:
                self._begin_phase(run.plan, now)
            case StepDone() if message.step >= run.plan.resume_step:
                run.is_attempt = False
                self._is_warm_up_unproven = False
                self.why_cold = ""
            case FaultFired():
                run.has_fault = True
            case _ if not (run.plan.is_in_place or _is_exception(message)):
                # After a warm-up, all else is what a plain start would find too.
                pass
            case GuestsRefused() if run.is_attempt and not run.plan.guests:
                # The rank continues, and finds the same again if a plan has guests.
                return []
            case Anomaly() if _is_expected(message, run.plan):
                pass
            case _ if run.is_attempt and (error := _error_in(message)):
                return self._give_up(error, now) if is_running else []
        return [message]

    def _begin_phase(self, plan: Plan, now: float) -> None:
        if plan.is_in_place:
            self._late_at = now + plan.megatron.stage_seconds

    def _report_start(self, run: _Run) -> list[Effect]:
        took = self._leave_took
        self._leave_took = 0.0
        report = RankStarted(
            run.plan.generation, self._member, self._origin, took, run.communicators
        )
        return [report] if self._may_stay else []

    def _paused(self, now: float) -> list[Effect]:
        if self._order is not None:
            return self._leave(self._order, now)
        if not self._may_stay:
            return self._kill(now)
        self._enter(Stage.PAUSED, now)
        return []

    def _rest(self, now: float) -> list[Effect]:
        if self.stage is Stage.KILLED:
            return []
        is_spare = self.stage is Stage.WARMING and self._next is None
        seconds = now - self._since
        if is_spare:
            self._origin = Origin.WARM_SPARE
        elif self.stage is not Stage.WARMING:
            self._origin = Origin.KEPT
        self._run = None
        self._enter(Stage.RESTING, now)
        return [WarmedUp(self._generation, self._member, "", seconds)] if is_spare else []

    # The end of a process.

    def is_failure(self, ended: RankEnded) -> bool:
        """Return whether the worker must die with its rank, because staying did not kill that."""
        if (run := self._run) is None or self.stage is Stage.KILLED or run.got_sigterm:
            return False
        if ended.by_network:
            return False
        is_training = self.stage is Stage.RUNNING and not run.is_attempt
        return is_training or ended.by_sigkill or run.has_fault

    def _time_out(self, now: float) -> list[Effect]:
        if now >= self._late_at:
            why = f"its start was stuck after {duration(self._late_at - self._since)}"
            return self._give_up(why, now)
        if self.stage is Stage.RUNNING:
            return self._kill(now)
        if self._run is not None and self._run.held_at >= self._since:
            # That says nothing about the GPU, or about recoveries in place.
            self._why_new = "storage hung while it was to leave its step"
            self._is_by_choice = True
            self._was_gpu_busy = False
            return self._kill(now)
        task = "warm up" if self.stage is Stage.WARMING else "leave its step and abort"
        allowed = duration(round(self._kill_at - self._since, 3))
        return self._give_up(f"it did not {task} within {allowed}", now)

    def _give_up(self, why: str, now: float) -> list[Effect]:
        return self._report_loss(why, now) + self._kill(now)

    def _report_loss(self, why: str, now: float) -> list[Effect]:
        """Tell the controller why the process is of no more use, now or in the next answer."""
        if self.stage is Stage.KILLED:
            return []
        if self._run is None and self._next is not None:
            self.why_cold = why
            return []
        if self._run is None:
            seconds = now - self._since if self.stage is Stage.WARMING else 0.0
            return [WarmedUp(self._generation, self._member, why, seconds)]
        if self.stage is Stage.RUNNING and self._run.is_attempt:
            if not self._run.plan.is_in_place:
                self.why_cold = why = f"after a warm-up, {why}"
            return [InPlaceFailed(self._run.plan.generation, self._member, why)]
        self._why_new = why
        self._was_gpu_busy = self._run.is_gpu_busy
        return []

    def _report_network_error(self, how: str) -> list[Effect]:
        if self._run is None or self.stage is Stage.KILLED:
            return []
        self._why_new = "it crashed after a network error"
        self._is_by_choice = True
        cause = ErrorCause.NCCL if OF_NCCL.search(how) else ErrorCause.CONNECTION
        return [ConnectionLost(self._run.plan.generation, self._member, how, cause)]

    def _kill(self, now: float, *, may_hang: bool = False) -> list[Effect]:
        if self.stage in (Stage.ABSENT, Stage.KILLED):
            return []
        kill = KillRank(may_hang or now >= self.deadline)
        self._enter(Stage.KILLED, now)
        return [kill]


def _is_first_start(start: StartRank) -> bool:
    """Return whether this is a full replica's rank in a job that has not trained yet, but will."""
    plan = start.plan
    is_recovery = bool(plan.megatron.start_seconds) or plan.pending_rerun is not None
    is_guest = plan.guest_of(start.place.replica) is not None
    return not (is_recovery or plan.is_in_place or plan.megatron.saves_first or is_guest)


def _is_exception(message: RankMessage) -> bool:
    return isinstance(message, ScriptRaised) and message.relaunch is None


def _is_expected(anomaly: Anomaly, plan: Plan) -> bool:
    """Return whether an anomaly is in a rerun, next to a bad batch, or part of an older spike."""
    if anomaly.kind is AnomalyKind.WEIGHTS:
        return False
    # Spiky data or a flaky GPU also shows in the steps around a rerun.
    is_rerun = plan.pending_rerun is not None
    return is_rerun or plan.skips(anomaly.step - 1) or 0 < anomaly.sound_before < plan.resume_step


def _error_in(report: WorkerMessage) -> str:
    """Describe a report that could cost the job a GPU, its guests or some state, or return ""."""
    match report:
        case ScriptRaised():
            return f"it raised {report.error}"
        case GuestsRefused() | CheckpointRefused(is_damaged=True) | Anomaly(needs_controller=True):
            return report.reason
        case SnapshotInterval():
            return report.why_none
        case _:
            return ""
