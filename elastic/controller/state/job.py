"""The controller's state of a job, and how the job moves from one recovery generation to the next.

This module is pure. A generation is the period during which one plan applies. The controller
announces a new generation, the workers stop (quiesce), the controller makes a plan, and the workers
switch to that plan. Each method returns actions for the leader (effects) and advances the job's
phase. The table in `elastic.controller.controller` has the handler of each event.

There are two kinds of job. In `HookedJob`, everstep's hooks run inside the script and report its
steps. In `RestartsJob`, the command runs untouched and can only be restarted.
"""

from __future__ import annotations

import dataclasses
import math
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec import structs

from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.controller.base.ending import Ending
from everstep.elastic.controller.base.events import Check, Effect, ForgetPlan, JobReport, Send
from everstep.elastic.controller.base.journal_entries import (
    hang_entry,
    quiesce_entry,
    restored_entry,
    with_quiesce_entry,
)
from everstep.elastic.controller.base.phases import Phases, Transition
from everstep.elastic.controller.state.anomalies import Anomalies
from everstep.elastic.controller.state.commits import Commits
from everstep.elastic.controller.state.operating import Operating
from everstep.elastic.controller.state.pending_reruns import PendingReruns
from everstep.elastic.controller.state.rates import Rates
from everstep.elastic.controller.state.saves import Saves
from everstep.elastic.controller.state.scaling import Scaling, planned_size
from everstep.elastic.controller.state.updates import Updates
from everstep.elastic.controller.workers.adoption import Adoption
from everstep.elastic.controller.workers.bans import Bans
from everstep.elastic.controller.workers.fabrics import Fabrics
from everstep.elastic.controller.workers.failures import Failures
from everstep.elastic.controller.workers.membership import Membership
from everstep.elastic.controller.workers.quarantine import Quarantine
from everstep.elastic.controller.workers.quiescence import Quiescence
from everstep.elastic.controller.workers.slow_devices import SlowDevices
from everstep.elastic.controller.workers.slow_user_code import SlowUserCode
from everstep.elastic.controller.workers.stalls import Stalls
from everstep.elastic.controller.workers.start import Start
from everstep.elastic.controller.workers.storage_waits import StorageWaits
from everstep.elastic.planning.shape.job_shape import JobShape, preferred_devices
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.planning.sizes import range_of, size_problem
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import FailureEntry, StalledEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import PhaseDoneEntry, PlanEntry, RunningEntry
from everstep.elastic.protocol.messages import (
    Anomaly,
    CheckpointRefused,
    DeviceNotice,
    Failed,
    PhaseDone,
    Quiesce,
    RecoveryPhase,
    RollbackRequested,
    SaveRequested,
    ScaleRequested,
    StepDone,
    WholePlan,
    WorkerStatus,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_history import dispensable, newest_return, publication
from everstep.elastic.protocol.topology import Member
from everstep.elastic.protocol.updates import SettingsChanged, SettingsRequested, Update
from everstep.health.events import DeviceId


@dataclasses.dataclass(frozen=True, slots=True)
class JobInputs:
    """A job's settings, and the progress that the store has recorded.

    `limits`, `checkpoints` and `reruns` are the job's own copies, which updates change.
    """

    shape: JobShape
    devices: tuple[DeviceId, ...]
    limits: HealthConfig
    checkpoints: CheckpointConfig
    reruns: RerunConfig
    generation: int
    plans: Mapping[int, Plan]
    committed: Mapping[Member, int]
    record: FailureRecord
    operating: SettingsChanged | None = None


class Job(ABC):
    """The controller's state of a job, with or without hooks.

    `plans` has the most recent plans, by generation number.

    A subclass may add to the methods that do something here, but never replaces one. Other modules
    read a job and call its methods, but assign nothing in it.
    """

    def __init__(self, inputs: JobInputs, now: float) -> None:
        devices = inputs.devices
        limits = inputs.limits
        changed = inputs.operating or SettingsChanged(inputs.shape.megatron.operating)
        self.operating = Operating(
            changed, health=limits, checkpoint=inputs.checkpoints, rerun=inputs.reruns
        )
        shape = self.operating.shaped(inputs.shape)
        self.fabrics = Fabrics()
        self._shape = shape
        self.limits = limits
        self.checkpoint_settings = inputs.checkpoints
        self.generation = max(1, inputs.generation)
        self.plans = dict(inputs.plans)
        plan = self.plan

        # The workers.
        self.members = Membership(devices, preferred_devices(shape, devices))
        self.placed = plan.members if plan else frozenset[Member]()
        """The workers that have a rank in the latest plan."""
        self.bans = Bans(inputs.record, self.members)
        self.quarantine = Quarantine(limits, self.bans)
        self.slow = SlowDevices(shape, limits.straggler_seconds)
        scalable = dataclasses.replace(shape, scaling=range_of(shape, len(devices)))
        self.shape = dataclasses.replace(scalable, replicas=planned_size(scalable, self.plans))
        self.scaling = Scaling(self.shape, devices, self.plans, self.members, self.bans)

        # The way from one plan to the next.
        self.phases = Phases()
        start_seconds = shape.start_seconds or limits.spawn_timeout_seconds
        self.pending_reruns = PendingReruns(shape, plan)
        self.start = Start(self.members, start_seconds)
        self.quiescence = Quiescence((), now, start_seconds)
        self.adoption = Adoption(())
        self.announced: Quiesce | None = None
        """The newest announcement, until its plan is made."""
        self.updates = Updates(self.plans, self.shape)
        self.ran = 0
        """The newest generation that ran."""
        self.running_since = self.planned_at = now
        self.ending: Ending | None = None

        # Training, and what goes wrong in it.
        known = {m: step for m, step in inputs.committed.items() if m in self.placed}
        self.commits = Commits(self.placed, known, plan.resume_step - 1 if plan else -1)
        self.history_since = newest_return(self.plans)
        """The latest generation that rolled back. Steps of earlier generations do not count."""
        self.failures = Failures()
        self.stalls = Stalls()
        self.storage = StorageWaits(self._needed_nodes, limits)
        self.slow_user_code = SlowUserCode(limits)
        self.anomalies = Anomalies(inputs.reruns)
        self.rates = Rates(self.shape.workers, now)
        self.saves = Saves(inputs.checkpoints, shape.megatron)
        for earlier in self.plans.values():
            self.saves.record_plan(earlier)

    # What both kinds of job implement.

    @abstractmethod
    def plan_now(self, now: float) -> list[Effect]:
        """Make the next plan and `_publish` it. If that is impossible, wait or halt."""

    @abstractmethod
    def situation(self) -> PlannerInput:
        """Return the planner's input: the workers, and the GPUs and layouts to avoid."""

    @abstractmethod
    def plan_entry(self, plan: Plan, before: Plan | None, lost_steps: int) -> PlanEntry:
        """Return the journal entry for `plan`."""

    @abstractmethod
    def record_report(self, note: JobReport, now: float) -> list[Effect]:
        """Record a report about the user's script or a snapshot."""

    @abstractmethod
    def running_checks(self) -> Sequence[Check]:
        """Return what to check on each tick of a running job, until a check interrupts it."""

    @abstractmethod
    def after_event(self, now: float, *, is_tick: bool) -> list[Effect]:
        """Do what is due in every phase."""

    @abstractmethod
    def update_problem(self, update: Update) -> str:
        """Return why the job cannot try this `everstep update` now, or "" if it can."""

    @abstractmethod
    def record_rollback_request(self, request: RollbackRequested) -> list[Effect]:
        """Accept or refuse a request from `everstep rollback`."""

    @abstractmethod
    def save_before_drain(self, now: float) -> list[Effect]:
        """Protect the training state, because nodes that the job cannot spare are leaving."""

    @abstractmethod
    def complete_if_done(self, now: float) -> list[Effect]:
        """Act on the workers' reports so far, and end the job if training is over."""

    @abstractmethod
    def end_if_saved(self, now: float) -> list[Effect]:
        """Advance a shutdown, and complete it once the state is saved or cannot be saved."""

    @abstractmethod
    def halt(self, reason: str, now: float) -> list[Effect]:
        """End a job that cannot continue."""

    @abstractmethod
    def recall(
        self, statuses: Collection[WorkerStatus], journaled: Journaled, now: float
    ) -> list[Effect]:
        """Restore what the workers have reported so far, after a change of leader."""

    # What only a job with hooks has to do.

    @property
    def committed(self) -> int:
        """The last step that a rank reported and that was not rolled back."""
        return -1

    def unfinished(self) -> Iterable[Member]:
        """Return the workers that still have work to do, and so could be in a deadlock."""
        return ()

    def record_step(self, done: StepDone, is_timed: bool) -> None:  # noqa: B027
        """Learn from a rank's committed step. Its times are reliable only if `is_timed`."""

    def record_failure(self, failed: Failed | DeviceNotice, entry: FailureEntry) -> None:  # noqa: B027
        """Learn from a failure, or from a warning about a GPU that may be about to fail."""

    def record_anomaly(self, anomaly: Anomaly, now: float) -> list[Effect]:
        """Handle a NaN, a loss spike or corrupted state."""
        return []

    def refuse_checkpoint(self, refused: CheckpointRefused, now: float) -> list[Effect]:
        """Record that a rank cannot load a checkpoint, which is no failure of its GPU."""
        return []

    def _awaits_nodes(self, now: float) -> bool:
        """Return whether the next plan should wait although all workers have stopped."""
        return False

    def resume_ending(self, request: SaveRequested | None) -> None:  # noqa: B027
        """Continue ending the job, if the previous leader had begun to."""

    def after_reports(self, effects: list[Effect]) -> list[Effect]:
        """Add to the `effects` of the reports that a node has just sent."""
        return effects

    def awaits_warm_up(self, newcomers: Iterable[Member], now: float) -> bool:
        """Return whether these workers should join only later, when they can start faster."""
        return False

    def _with_processes(self, quiesce: Quiesce) -> Quiesce:
        """Add to an order to stop what becomes of the ranks' processes."""
        return quiesce

    @property
    def may_pause(self) -> bool:
        """Whether now is a good time for a reconfiguration that could also wait."""
        return True

    def discard_note(self) -> str:
        """Return the clause that says what ending now would discard, or "" if nothing is known."""
        return ""

    # The present plan and its workers.

    @property
    def shape(self) -> JobShape:
        """The job as the planner sees it, always with the nodes' present NVLink domains."""
        self._shape = self.fabrics.added_to(self._shape)
        return self._shape

    @shape.setter
    def shape(self, shape: JobShape) -> None:
        self._shape = shape

    def learn(self, **rules: object) -> None:
        """Give the planner what the job has measured, as fields of `ScriptRules`."""
        self.shape = self.shape.with_megatron(**rules)

    def locate(self, nodes: Iterable[int]) -> list[Effect]:
        """Update the NVLink domains of these nodes, which may make a better plan possible."""
        agents = self.members.agents
        entries: list[Effect] = [*self.fabrics.update(agents[n] for n in nodes if n in agents)]
        self.members.changes += len(entries)
        return entries

    @property
    def plan(self) -> Plan | None:
        """The newest plan."""
        return self.plans[max(self.plans)] if self.plans else None

    @property
    def planned(self) -> int:
        """The generation of the newest plan, or 0."""
        return max(self.plans, default=0)

    @property
    def is_announced(self) -> bool:
        """Whether the controller has told the workers to stop, and has yet to send the new plan."""
        return self.announced is not None

    @property
    def stops_at_once(self) -> bool:
        """Whether the workers were told to stop without finishing their step."""
        return self.announced is not None and self.announced.urgent

    def nodes_in_use(self) -> frozenset[int]:
        """Return the nodes that the latest plan needs, which may not leave the job."""
        return frozenset(member.device.node for member in self.placed)

    def step_in_flight(self) -> int:
        """Return the step after the last one that is known to be finished."""
        return max(self.commits.newest, self.commits.trained) + 1

    @property
    def has_trained(self) -> bool:
        """Whether a step has been committed under the newest plan."""
        return self.plan is not None and self.commits.newest >= self.plan.resume_step

    def begin_after(self, generation: int) -> None:
        """Continue the plan numbering of an earlier run, whose last plan was `generation`."""
        self.generation = max(self.generation, generation + 1)

    # Deadlocks.

    def watch_stalls(self) -> None:
        """Start to watch for deadlocks, once all workers have the latest plan's process groups."""
        self.stalls.watch(max(self.plans))

    def break_stall(self, awaited: Iterable[Member], now: float) -> list[Effect]:
        """Start a recovery if the `awaited` workers are deadlocked, all waiting for each other."""
        known = self.stalls.hang
        # After a failure, the workers wait for a culprit that is already known.
        names = not self.stops_at_once
        cause = self.stalls.cause(awaited, now, self.limits.corroboration_seconds, names)
        if cause is None:
            hang = self.stalls.hang
            return [hang_entry(hang, self.step_in_flight())] if hang and not known else []
        self.stalls.watch(0)
        entry = StalledEntry(generation=max(self.plans), reason=cause)
        return [entry, *self.recover_blindly(cause, now, abort_all=True)]

    def recover_blindly(self, cause: str, now: float, *, abort_all: bool = False) -> list[Effect]:
        """Start a recovery from a deadlock or a lost connection that no known failure explains."""
        return self.stop_ranks(cause, now, urgent=True, ask_agents=True, abort_all=abort_all)

    # From one plan to the next.

    def stop_ranks(
        self,
        cause: str,
        now: float,
        *,
        urgent: bool,
        ask_agents: bool = False,
        abort_all: bool = False,
    ) -> list[Effect]:
        """Start a recovery or another reconfiguration by telling the job's live workers to stop.

        This increments the plan number (generation). If no worker has to stop, the new plan is made
        at once. With `ask_agents`, every node's agent must confirm that it is alive, which reveals
        a node that was lost unnoticed. With `abort_all`, the workers abort all process groups,
        because it is unknown which one is broken.
        """
        self.generation += 1
        self.resize()
        if self.announced is not None:
            # Not every agent may have received the announcement that this one replaces.
            ask_agents |= self.announced.ask_agents
            abort_all |= self.announced.abort_all
        reason = f"{cause}: {'stop at once' if urgent else 'stop after the current step'}"
        lost = tuple(sorted(self.placed - self.members.alive()))
        quiesce = Quiesce(self.generation, urgent, lost, reason, ask_agents, abort_all, cause)
        quiesce = self._with_processes(quiesce)
        entry = self.quiesce(quiesce, now)
        self.phases.move(Transition.ANNOUNCE)
        return [Send(quiesce), entry, *self.plan_if_quiesced(now)]

    def quiesce(self, quiesce: Quiesce, now: float) -> JournalEntry:
        """Begin waiting for the job's live workers to stop training and report their progress."""
        self.announced = quiesce
        alive = self.members.alive()
        limits = self.limits
        # Unless it is urgent, workers finish the step in flight.
        timeout = limits.quiesce_timeout_seconds if quiesce.urgent else limits.pause_timeout_seconds
        self.quiescence = Quiescence(self.placed & alive, now, timeout, self.placed - alive)
        if quiesce.ask_agents:
            nodes = {member.device.node for member in self.quiescence.awaited}
            self.quiescence.expect_agents(nodes, now + limits.agent_timeout_seconds)
        return quiesce_entry(quiesce, len(self.quiescence.awaited))

    def plan_if_quiesced(self, now: float) -> list[Effect]:
        """Make the next plan if all workers have stopped and reported."""
        if not self.plans:
            is_due = self.start.is_due(self.shape, self.quiescence.waited(now))
        else:
            is_due = not self.quiescence.awaited and not self._awaits_nodes(now)
        return self.plan_now(now) if is_due else []

    def retry_plan(self, now: float) -> list[Effect] | None:
        """Try again to make a plan that had to wait. Returns None if no plan is due yet."""
        if not self.plans and self.shape.launched:
            return self.plan_if_quiesced(now) or None
        return self.plan_if_quiesced(now) if self.plans and not self.quiescence.awaited else None

    @property
    def return_seconds(self) -> float:
        """The time for which a job with too few GPUs waits for more."""
        shape = self.shape
        if shape.return_seconds is not None:
            return shape.return_seconds
        if shape.launched and shape.launched.are_final and not self.members.silent:
            # No new node can come, but one that was cut off for a moment may register again.
            return self.limits.lease_seconds
        return self.limits.spawn_timeout_seconds

    def _publish(self, plan: Plan, now: float) -> list[Effect]:
        """Make `plan` the latest plan, and send it to the workers."""
        self.planned_at = now
        plan = self.pending_reruns.annotate_plan(plan, self.members.workers())
        plan = self.scaling.annotate_plan(plan, self.shape)
        setup = structs.replace(plan.megatron, operating=self.operating.changed)
        plan = structs.replace(plan, megatron=setup)
        published = publication(self.plans, plan)
        lost_steps = max(0, self.committed + 1 - plan.resume_step)
        before = self.plan
        self.plans[self.generation] = plan
        self.placed = plan.members
        self.announced = None
        self.await_adoption()
        self.commits = Commits(self.placed, {}, plan.resume_step - 1)
        if plan.rolls_back:
            self.history_since = plan.generation
        self.saves.record_plan(plan)
        entry = self.plan_entry(plan, before, lost_steps)
        self.phases.move(Transition.PLAN)
        return [Send(published), *with_quiesce_entry(entry, self.quiescence.answers.values())]

    def _needed_nodes(self) -> set[int]:
        return {member.device.node for member in self.placed} or set(self.members.agents)

    def await_adoption(self) -> None:
        """Begin waiting for the workers to switch to the latest plan."""
        self.adoption = Adoption(self.placed)
        # Not every worker has begun to create its process groups, so a wait is no deadlock yet.
        self.stalls.watch(0)

    def record_phase(self, done: PhaseDone) -> list[Effect]:
        """Record that a worker finished a recovery phase (rebuild, reshard or resume)."""
        plan = self.plan
        # A guest may be ready before the full replicas have committed the state that they loaded.
        # While the job depends on a fallback, the next plan must keep that too.
        is_loaded = done.phase is RecoveryPhase.RESUME
        if (
            is_loaded
            and plan
            and not (done.member in plan.guest_members or plan.megatron.may_go_back)
        ):
            self.commits.record_commit(done.member, plan.resume_step - 1)
        result: list[Effect] = []
        for phase, done_at in self.adoption.record_phase(done):
            self.phases.move(Transition(phase))
            result.append(PhaseDoneEntry(generation=done.generation, phase=phase, done_at=done_at))
            if phase is RecoveryPhase.REBUILD:
                self.watch_stalls()
            if phase is RecoveryPhase.RESUME:
                assert plan is not None
                result += self._resume(plan, done_at)
        return result

    def _resume(self, plan: Plan, at: float) -> list[Effect]:
        """Record that all workers train under `plan`."""
        self.ran = plan.generation
        self.running_since = at
        self.failures.forget_first()
        # Freeing so many answers takes time, so it is done now and not in a recovery.
        self.quiescence = Quiescence((), 0.0, 0.0)
        result: list[Effect] = [RunningEntry(generation=plan.generation)]
        if plan.rolls_back:
            result.append(restored_entry(plan))
        self.saves.repeat_request()
        return result

    def forget_plans(self) -> list[Effect]:
        """Delete old plans from the store. Call this only once the latest one runs."""
        old = dispensable(self.plans, self.commits.steps)
        for generation in old:
            del self.plans[generation]
        return [Send(WholePlan(self.plans[min(self.plans)])), *map(ForgetPlan, old)] if old else []

    # Scaling and updates.

    def record_scale_request(self, request: ScaleRequested) -> list[Effect]:
        """Accept or refuse a request from `everstep scale`."""
        return self.scaling.record_request(request, self._size_problem(request.replicas))

    def _size_problem(self, replicas: int) -> str:
        return size_problem(self.shape, replicas) if replicas else ""

    @property
    def may_resize(self) -> bool:
        """Whether the job may change its number of replicas now.

        It may not while it reruns a suspicious step, which must be repeated unchanged.
        """
        plan = self.plan
        step = self.step_in_flight()
        if plan is None or self.ending or self.pending_reruns.open or step >= self.shape.steps - 1:
            return False
        return plan.pending_rerun is None or step > plan.pending_rerun.step

    def resize(self) -> None:
        """Set the number of replicas for the next plan."""
        size = self.scaling.target(self.shape) if self.may_resize else self.shape.replicas
        if size != self.shape.replicas or self.scaling.is_resized(self.shape):
            self.shape = dataclasses.replace(self.shape, replicas=size)
            self.scaling.pack(self.shape)

    def return_to_size(self, size: int, reason: str) -> list[Effect]:
        """Give up the present number of replicas, at which the job cannot train."""
        self.shape = dataclasses.replace(self.shape, replicas=size)
        result = self.scaling.revert(reason, self.generation, size)
        self.resize()
        return result

    def record_settings_request(self, request: SettingsRequested) -> list[Effect]:
        """Accept or refuse the operating settings from `everstep update`."""
        effects = self.operating.record_request(request)
        if (shape := self.operating.shaped(self.shape)) != self.shape:
            self.shape = shape
            self.members.reconsider()
        return effects

    def recall_updates(self, journaled: Journaled) -> list[Effect]:
        """Restore the state of `everstep update`, after a change of leader."""
        return self.updates.recall(journaled)

    @property
    def next_trial(self) -> Update | None:
        """The checked update that the next plan should try, if the ranks were paused for it.

        After a failure, the training state may have no backup until the next step is committed.
        """
        is_clean = self.updates.paused_for == self.generation and self.ending is None
        return self.updates.checked if is_clean else None

    # The end.

    def begin_ending(
        self, outcome: str, reason: str, deadline: float, *, is_urgent: bool = False
    ) -> Ending:
        """Have the job end once its state is saved, or else at `deadline`."""
        self.ending = Ending(outcome, reason, deadline, is_urgent=is_urgent)
        return self.ending

    def stop_saved(
        self,
        outcome: str,
        reason: str,
        now: float,
        *,
        is_urgent: bool = False,
        by: float = math.inf,
    ) -> list[Effect]:
        """Save a checkpoint of the current step, and then end the job.

        The job ends with the status ``saved`` if the checkpoint is complete within
        checkpoint.grace_seconds and `by` that time, and otherwise with the status `outcome`. If the
        job is already shutting down, this call can only shorten its deadline.
        """
        deadline = min(by, now + self.checkpoint_settings.grace_seconds)
        if self.ending is None:
            self.ending = Ending(outcome, reason, deadline)
        self.ending.deadline = min(self.ending.deadline, deadline)
        self.ending.is_urgent |= is_urgent
        return self.end_if_saved(now)
