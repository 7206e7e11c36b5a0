"""The controller's state of a job, and how the job moves from one recovery generation to the next.

This module is pure. A generation is the period during which one plan applies. The controller
announces a new generation, the workers stop (quiesce), the controller makes a plan, and the workers
switch to that plan. Each method returns actions for the leader (effects) and advances the job's
phase. The table in `elastic.controller.controller` has the handler of each event.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from operator import itemgetter

from msgspec.structs import replace

from everstep.elastic.checkpoint.manifest import Tier
from everstep.elastic.checkpoint.node_local import sources
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.controller.adoption import Adoption
from everstep.elastic.controller.anomalies import Anomalies
from everstep.elastic.controller.commits import Commits
from everstep.elastic.controller.device_quarantine import DeviceQuarantine
from everstep.elastic.controller.ending import Ending, end
from everstep.elastic.controller.events import Effect, ForgetPlan, Send
from everstep.elastic.controller.failures import Failures
from everstep.elastic.controller.journal_entries import (
    hang_entry,
    plan_entries,
    quiesce_entry,
    restored_entry,
)
from everstep.elastic.controller.membership import Membership
from everstep.elastic.controller.own_loop.remedies import handle_anomaly
from everstep.elastic.controller.own_loop.stage_updates import NO_STAGING, StageUpdates, Staging
from everstep.elastic.controller.pending_reruns import PendingReruns
from everstep.elastic.controller.phases import Phases, Transition
from everstep.elastic.controller.quiescence import Quiescence
from everstep.elastic.controller.read_retries import ReadRetries
from everstep.elastic.controller.recoveries import Recoveries
from everstep.elastic.controller.same_error import SameError
from everstep.elastic.controller.scaling import Scaling
from everstep.elastic.controller.shortage import Shortage
from everstep.elastic.controller.skipped_updates import SkippedUpdates
from everstep.elastic.controller.slow_devices import SlowDevices
from everstep.elastic.controller.slow_user_code import SlowUserCode
from everstep.elastic.controller.stalls import Stalls
from everstep.elastic.controller.start import can_start
from everstep.elastic.controller.tiers import NO_NEW_START, Tiers
from everstep.elastic.controller.updates import Updates
from everstep.elastic.planning.job_shape import JobShape, SplitBatchBy, preferred_devices
from everstep.elastic.planning.own_loop.planner import plan_generation
from everstep.elastic.planning.pace import Pipeline
from everstep.elastic.planning.replica_speed import ReplicaSpeed, ReplicaSpeeds
from everstep.elastic.planning.situation import Situation
from everstep.elastic.planning.straggler_mitigation import speeds_by_devices
from everstep.elastic.protocol.journal.checkpoints import CheckpointUnreadableEntry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import StalledEntry
from everstep.elastic.protocol.journal.job import HaltEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import PhaseDoneEntry, RunningEntry
from everstep.elastic.protocol.messages import (
    Anomaly,
    CheckpointRefused,
    PhaseDone,
    Quiesce,
    RecoveryPhase,
    SaveFailed,
    SaveReport,
    SaveRequested,
    ShardWritten,
    WholePlan,
    WorkerStatus,
)
from everstep.elastic.protocol.plan import NoPlan, Plan, StateSource
from everstep.elastic.protocol.plan_history import KEPT_PLANS, newest_return, publication
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.health.formatting import duration


class Job:
    """The controller's state of a job, and the base class of `EverstepJob` and `MegatronJob`.

    The state is built from the store. `plans` has the most recent plans, by generation number.
    """

    def __init__(
        self,
        shape: JobShape,
        devices: tuple[DeviceId, ...],
        limits: HealthConfig,
        checkpoints: CheckpointConfig,
        reruns: RerunConfig,
        now: float,
        *,
        generation: int,
        plans: Mapping[int, Plan],
        committed: Mapping[Member, int],
        staging: Staging = NO_STAGING,
    ) -> None:
        self.shape = shape
        self.limits = limits
        self.generation = max(1, generation)
        self.plans: dict[int, Plan] = dict(plans)
        plan = self.plan
        self.phases = Phases()
        # The workers that the latest plan places, and the same workers with the plan's donors.
        self.placed, self._participants = _members(plan)
        # The latest generation that rolled back. Steps of earlier generations do not count.
        self.history_since = newest_return(self.plans)
        self.recoveries = Recoveries(self)
        self.members = Membership(devices, preferred_devices(shape, devices))
        self.scaling = Scaling(self, devices)
        self.start_seconds = shape.start_seconds or limits.spawn_timeout_seconds
        self.quiescence = Quiescence((), now, self.start_seconds)
        self.adoption = Adoption(())
        self.stalls = Stalls()
        self.speeds = ReplicaSpeeds(self.plans, Pipeline.of(shape))
        self.slow = SlowDevices(shape, limits.straggler_seconds)
        self.slow_user_code = SlowUserCode(limits)
        self.skipped = SkippedUpdates()
        self.same_error = SameError(shape.workers, self.scaling.nodes_at_start)
        self.anomalies = Anomalies(reruns)
        self.pending_reruns = PendingReruns(shape, plan)
        self.quarantine = DeviceQuarantine(limits)
        self.failures = Failures(self)
        self.checkpoint_settings = checkpoints
        self.ending: Ending | None = None
        self.tiers = Tiers(checkpoints, shape.workers, self.members, now)
        self.saves = self.tiers[Tier.SHARED]
        self._reads = ReadRetries(checkpoints.timeout_seconds)
        # The newest announcement, until its plan is made.
        self._announced: Quiesce | None = None
        # The workers whose state the next plan must repair.
        self.unsound: tuple[Member, ...] = ()
        self.shortage = Shortage(self)
        # The newest generation that ran.
        self.ran = 0
        self.running_since = self.planned_at = now
        # The time from the latest plan that took its state from peers until all workers ran it.
        self.change_seconds = 0.0
        self._consolidates = False
        self._last_step = shape.steps - 1
        self.updates: Updates = StageUpdates(self, staging)
        self._prepare(checkpoints, now)
        self.tiers.follow(self.plans, self.placed)
        known = {m: step for m, step in committed.items() if m in self.placed}
        before = plan.resume_step - 1 if plan else -1
        self.commits = Commits(self.placed, known, self._last_step, before)

    def _prepare(self, checkpoints: CheckpointConfig, now: float) -> None:
        """Do nothing. Subclasses override this hook to initialize their own state."""

    def recall(
        self, statuses: Collection[WorkerStatus], journaled: Journaled, now: float
    ) -> list[Effect]:
        """Do nothing. Subclasses override this hook to restore state after a change of leader.

        `elastic.controller.takeover` restores the state that all jobs have.
        """
        return []

    @property
    def plan(self) -> Plan | None:
        """The newest plan."""
        return self.plans[max(self.plans)] if self.plans else None

    @property
    def is_announced(self) -> bool:
        """Whether the controller has told the workers to stop, and has yet to send the new plan."""
        return self._announced is not None

    @property
    def stops_at_once(self) -> bool:
        """Whether the workers were told to stop without finishing their step."""
        return self._announced is not None and self._announced.urgent

    @property
    def survives_a_pause(self) -> bool:
        """Whether the workers can be stopped and reconfigured without losing training state."""
        return True

    @property
    def looks_for_snapshots(self) -> bool:
        """Whether the job's first plan is due, and waits only for a look at the disk."""
        return False

    def check_terminations(self, now: float) -> list[Effect]:
        """Do nothing. A job with snapshots overrides this hook to save them from draining nodes."""
        return []

    def involved(self) -> frozenset[Member]:
        """Return the workers that the latest plan needs.

        Until training resumes, they include the workers that only hand over their shards (donors).
        """
        plan = self.plan
        return self.placed if plan and plan.generation == self.ran else self._participants

    def nodes_in_use(self) -> frozenset[int]:
        """Return the nodes that the latest plan needs, which may not leave the job."""
        return frozenset(member.device.node for member in self.involved())

    def suspect(self, member: Member, now: float, building: str = "") -> None:
        """Record that the worker `member` lost its connection to another worker.

        If that happened while it was creating process groups, `building` is the error message.
        """
        cause = f"{member} lost a connection that no failure explains"
        if slow := self.slow_user_code.reason:
            cause = f"{member} timed out in a collective, because {slow}"
        elif building:
            cause += (
                f" while creating process groups ({building[-200:]}; each agent's --host must be "
                "an address at which all other nodes reach it, on any port)"
            )
        self.adoption.suspect(cause, now + self.limits.corroboration_seconds)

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
        return [entry, *self.announce(cause, True, now, ask_agents=True, abort_all=True)]

    def _reported(self, plan: Plan) -> int:
        """Return the last step committed before the new `plan`, in order to count lost steps.

        If training resumes at or before that step without a rollback, only the commits of surviving
        workers count.
        """
        if self.commits.newest < plan.resume_step or plan.rolls_back:
            return self.commits.newest
        alive, steps = self.members.alive(), self.commits.steps
        return max((steps[member] for member in alive & steps.keys()), default=-1)

    def announce(
        self,
        cause: str,
        urgent: bool,
        now: float,
        *,
        ask_agents: bool = False,
        abort_all: bool = False,
        consolidates: bool = False,
    ) -> list[Effect]:
        """Start a recovery or another reconfiguration by telling the job's live workers to stop.

        This increments the plan number (generation). If no worker has to stop, the new plan is made
        at once. With `ask_agents`, every node's agent must confirm that it is alive, which reveals
        a node that was lost unnoticed. With `abort_all`, the workers abort all process groups,
        because it is unknown which one is broken. With `consolidates`, the new plan reassigns GPUs
        so that as few replicas as possible lack one.
        """
        self.generation += 1
        self._consolidates = consolidates
        if (exhausted := self._exhausted(cause, urgent)) is not None:
            return self.halt(exhausted, now)
        reverted = self.scaling.record_failure(cause) if urgent else []
        self.scaling.resize(now)
        if self._announced is not None:
            # Not every agent may have received the announcement that this one replaces.
            ask_agents |= self._announced.ask_agents
            abort_all |= self._announced.abort_all
        reason = f"{cause}: {'stop at once' if urgent else 'stop after the current step'}"
        lost = tuple(sorted(self.involved() - self.members.alive()))
        quiesce = Quiesce(self.generation, urgent, lost, reason, ask_agents, abort_all, cause)
        entry = self.quiesce(quiesce, now)
        self.phases.move(Transition.ANNOUNCE)
        return [*reverted, Send(quiesce), entry, *self.plan_if_quiesced(now)]

    def _exhausted(self, cause: str, urgent: bool) -> str | None:
        """Count a new recovery, and return the reason to halt if it exceeds a limit."""
        return self.recoveries.count(cause, urgent)

    def quiesce(self, quiesce: Quiesce, now: float) -> JournalEntry:
        """Begin waiting for the job's live workers to stop training and report their progress."""
        self._announced = quiesce
        alive, involved = self.members.alive(), self.involved()
        limits = self.limits
        # Unless it is urgent, workers finish the step in flight.
        timeout = limits.quiesce_timeout_seconds if quiesce.urgent else limits.pause_timeout_seconds
        self.quiescence = Quiescence(involved & alive, now, timeout, involved - alive, self.unsound)
        self.members.set_active(involved)
        if quiesce.ask_agents:
            nodes = {member.device.node for member in self.quiescence.awaited}
            self.quiescence.expect_agents(nodes, now + limits.agent_timeout_seconds)
        return quiesce_entry(quiesce, len(self.quiescence.awaited))

    def plan_if_quiesced(self, now: float) -> list[Effect]:
        """Make the next plan if all workers have stopped and reported."""
        if not self.plans:
            is_due = can_start(self)
        else:
            is_due = not self.quiescence.awaited and not self.shortage.awaits_workers(now)
        return self.plan_now(now) if is_due and not self.awaits_storage(now) else []

    def awaits_storage(self, now: float) -> bool:
        """Return whether the next plan is delayed, because the last one could not read storage."""
        return self.ending is None and not self._reads.is_due(now)

    def plan_now(self, now: float) -> list[Effect]:
        """Assign ranks to the ready workers in a new plan. If that is impossible, wait or halt."""
        if not self.plans:
            # This run must not reuse the name of an earlier run's checkpoint, complete or not.
            on_disks = (part.checkpoint.generation for part in self.tiers.parts())
            self.begin_after(max((self.saves.newest_generation, *on_disks)))
        plan = plan_generation(self.shape, self.situation(now))
        if isinstance(plan, NoPlan):
            if self.shortage.may_get_workers(now, self.limits.corroboration_seconds):
                return []
            if self.saves.is_listed:
                return self.halt(plan.reason, now)
            if not self.quiescence.is_late(now):
                return []
            return self.halt(f"{plan.reason}, as far as is known: {self.saves.location_fails}", now)
        if (
            plan.rolls_back
            and (waits := self.shortage.await_disks(plan.resume_step, now)) is not None
        ):
            return waits
        # The user's settings ask for a rollback after an anomaly, however far it goes.
        is_new_start = plan.state_source is StateSource.INITIALIZE
        if is_new_start and self.tiers.has_saved and not self.pending_reruns.rollback:
            location = self.checkpoint_settings.location
            return self.halt(f"no checkpoint in {location} can be loaded; {NO_NEW_START}", now)
        if plan.checkpoint is not None and plan.checkpoint == self.tiers.newest_on_disks():
            plan = replace(plan, sources=sources(self.members.parts, plan.checkpoint))
        return self._publish(plan, now)

    def _publish(self, plan: Plan, now: float) -> list[Effect]:
        """Make `plan` the latest plan, and send it to the workers."""
        answers = self.quiescence.answers
        self.shortage.since, self.planned_at = None, now
        # The announcement of a leader with an older version has only a reason.
        cause = (self._announced.cause or self._announced.reason) if self._announced else ""
        plan, updated = self.updates.hand_to(plan, self.failures.with_first_failure(cause))
        plan = self.scaling.hand_to(self.pending_reruns.hand_to(plan, self.members.workers()))
        published, before = publication(self.plans, plan), self.plan
        lost_steps = max(0, self._reported(plan) + 1 - plan.resume_step)
        self.plans[self.generation] = plan
        took_part = self._participants
        self.placed, self._participants = _members(plan)
        self._announced, self.unsound = None, ()
        self.adoption = Adoption(self.involved())
        # Creating process groups has its own timeout, and not every worker has begun.
        self.stalls.watch(0)
        # The answers' steps are not needed again, so `commits` reuses their mapping.
        held = answers.committed if plan.source_layout else {}
        for member in (took_part - self.placed).union(plan.newcomers):
            held.pop(member, None)
        self.commits = Commits(self.placed, held, self._last_step, plan.resume_step - 1)
        if plan.rolls_back:
            self.history_since = plan.generation
            self.skipped.discard_steps(plan.resume_step)
            self.tiers.discard_steps(plan.generation, plan.resume_step)
            self._rewind_ending(plan.resume_step - 1)
        self.tiers.follow(self.plans, self.placed)
        entries = plan_entries(plan, before, self.shape.sizes, answers, lost_steps)
        self.phases.move(Transition.PLAN)
        return [Send(published), *entries, *updated]

    def situation(self, now: float) -> Situation:
        degraded = self.members.degraded() | self.scaling.vacated
        asked = self.members.asked_to_leave().union(self.slow.left_out)
        leaving = self.members.leaving() | self.pending_reruns.devices
        checkpoint = (
            self.pending_reruns.rollback[0] if self.pending_reruns.rollback else self.tiers.newest()
        )
        return Situation(
            generation=self.generation,
            workers=self.members.workers(),
            answers=self.quiescence.answers,
            history=self.plans,
            rendezvous=self.members.rendezvous,
            preferred=self.members.preferred,
            replica_speeds=self._replica_speeds(),
            quarantined=self._quarantined(now),
            leaving=leaving | asked | degraded,
            degraded=degraded - asked - leaving,
            asked=asked - leaving,
            checkpoint=checkpoint,
            checkpoint_sample=self.tiers.next_sample(checkpoint),
            consolidates=self._consolidates,
            left_out=self.pending_reruns.left_out,
            rollback=self.pending_reruns.rollback[1] if self.pending_reruns.rollback else None,
            silent=self.quiescence.lost,
            idle=self.members.idle,
            is_resized=self.scaling.is_resized,
        )

    def _replica_speeds(self) -> Mapping[int, ReplicaSpeed]:
        """Return the speed of each replica, for dividing the global batch.

        While a GPU is slow, the replicas' speeds are derived from the GPUs' slowdown factors, which
        have no noise and no delay.
        """
        plan = self.plan
        if (
            not self.slow.sets_batch_split
            or not plan
            or self.shape.split_batch_by is not SplitBatchBy.SPEED
        ):
            return self.speeds.by_replica
        slowness = {
            d: factor for d, factor in self.slow.slowness.items() if self.members.is_ready(d)
        }
        return speeds_by_devices(self.shape, plan.layout, plan.rows, slowness)

    def begin_after(self, generation: int) -> None:
        """Continue the plan numbering of an earlier run, whose last plan was `generation`."""
        self.generation = self.recoveries.first_generation = max(self.generation, generation + 1)

    def refuse_checkpoint(self, refused: CheckpointRefused, now: float) -> list[Effect]:
        """Roll back to an older checkpoint if one is damaged, or retry one that is unreadable.

        The error does not count as a failure of the worker's GPU.
        """
        result: list[Effect] = self.tiers.exclude(refused)
        if refused.generation != self.generation or self._announced is not None:
            # Another worker has reported this, or another generation is already announced.
            return result
        self.recoveries.forget_fruitless()
        if not refused.is_damaged:
            return self._read_again(refused, now)
        self._reads.reset()
        cause = f"the checkpoint of step {refused.checkpoint.step} cannot be loaded"
        return result + self.announce(cause, True, now)

    def _read_again(self, refused: CheckpointRefused, now: float) -> list[Effect]:
        """Begin another attempt at an unreadable checkpoint, or halt if the time for that is up."""
        if not (seconds := self._reads.record_failure(now)):
            return self.halt(
                f"the checkpoint could not be read for {duration(self._reads.seconds)} "
                f"(checkpoint.timeout_seconds), last by {refused.member.device}: {refused.reason}; "
                "it is kept, so start the job again when the storage works",
                now,
            )
        entry = CheckpointUnreadableEntry(
            step=refused.checkpoint.step,
            generation=refused.generation,
            member=str(refused.member),
            reason=refused.reason,
            seconds=round(seconds, 3),
        )
        # Time limits these attempts, so they do not count toward health.max_recoveries.
        self.recoveries.first_generation += 1
        return [entry, *self.announce("the checkpoint could not be read", True, now)]

    def _quarantined(self, now: float) -> frozenset[DeviceId]:
        """Return the GPUs that the next plan must avoid because they failed too often.

        A GPU whose worker is still running in the job is never included, and the job's first plan
        avoids no GPU.
        """
        held = self.quarantine.held(now)
        if not held or not self.plans:
            return frozenset()
        alive = self.members.alive()
        return held - {member.device for member in self.involved() if member in alive}

    def record_phase(self, done: PhaseDone) -> list[Effect]:
        """Record that a worker finished a recovery phase (rebuild, reshard or resume)."""
        plan = self.plan
        # A guest may be ready before the full replicas have committed the state that they loaded.
        if done.phase is RecoveryPhase.RESUME and plan and done.member not in plan.guest_members:
            self.commits.record_commit(done.member, plan.resume_step - 1)
        result: list[Effect] = []
        for phase, done_at in self.adoption.record_phase(done):
            self.phases.move(Transition(phase))
            result.append(PhaseDoneEntry(generation=done.generation, phase=phase, done_at=done_at))
            if phase is RecoveryPhase.REBUILD:
                self.watch_stalls()
            if phase is RecoveryPhase.RESUME:
                self.ran, self.running_since = done.generation, done_at
                if self.plan and self.plan.source_generation:
                    self.change_seconds = max(0.0, done_at - self.planned_at)
                self.failures.forget_first()
                self._reads.reset()
                # Freeing so many answers takes time, so it is done now and not in a recovery.
                self.quiescence = Quiescence((), 0.0, 0.0)
                result.append(RunningEntry(generation=done.generation))
                if self.plan and self.plan.rolls_back:
                    result.append(restored_entry(self.plan))
                for saves in self.tiers.values():
                    result += saves.run()
        return result

    def save_if_due(self, now: float) -> list[Effect]:
        """Request a save that is due by time or must be retried, and abandon a late save."""
        if self.ending is not None:
            # An ending job requests its last save separately.
            return []
        checks = (saves.check(self.commits.newest, now) for saves in self.tiers.values())
        return [effect for effects in checks for effect in effects]

    def clean_after(self, report: SaveReport) -> list[Effect]:
        """Delete the files of an abandoned save once all workers have finished writing them.

        `report` is one worker's report about that save.
        """
        if not isinstance(report, ShardWritten | SaveFailed):
            return []
        if self.ending is not None or report.checkpoint.step == self.shape.steps - 1:
            # The job's last step is saved again.
            return []
        return self.tiers[report.tier].clean_after(report.checkpoint, report.member)

    def forget_plans(self) -> list[Effect]:
        """Delete the oldest plans (assignments of GPUs to ranks) from the store if it has too many.

        Call this only once all workers have switched to the latest plan.
        """
        plan = self.plan
        if len(self.plans) < 2 * KEPT_PLANS or plan is None:
            return []
        # The run's files may lack steps until the first and the last rank report a later one
        # (`elastic.run_files.steps`). Until then, a new leader needs the plans of those steps.
        steps = self.commits.steps
        ends = (plan.whole_placement[0].member, plan.whole_placement[-1].member)
        if min(steps.get(member, -1) for member in ends) <= plan.resume_step:
            return []
        old, (oldest, *_) = list(self.plans)[:-KEPT_PLANS], list(self.plans)[-KEPT_PLANS:]
        effects: list[Effect] = [Send(WholePlan(self.plans[oldest]))]
        for generation in old:
            del self.plans[generation]
            effects.append(ForgetPlan(generation))
        return effects

    def complete_if_done(self, now: float) -> list[Effect]:
        """End the job once all workers have committed the last step and that step is saved."""
        if self.commits.complete and (self.ending is None or self.ending.outcome != "completed"):
            reason = f"all {self.shape.steps} steps are committed"
            # A job that was already ending keeps its deadline.
            deadline = math.inf if self.ending is None else self.ending.deadline
            self.ending = Ending(self.phases, "completed", reason, self.shape.steps - 2, deadline)
        return self.end_if_saved(now)

    def stop_saved(
        self, outcome: str, reason: str, now: float, *, is_urgent: bool = False
    ) -> list[Effect]:
        """Save a checkpoint of the current step, and then end the job.

        The job ends with the status ``saved`` if the checkpoint is complete within
        checkpoint.grace_seconds, and otherwise with the status `outcome`. If the job is already
        shutting down, this call can only shorten its deadline.
        """
        deadline = now + self.checkpoint_settings.grace_seconds
        if self.ending is None:
            # No step follows the last one.
            after = min(self.commits.newest, self.shape.steps - 2)
            self.ending = Ending(self.phases, outcome, reason, after, deadline)
        self.ending.deadline = min(self.ending.deadline, deadline)
        self.ending.is_urgent |= is_urgent
        return self.end_if_saved(now)

    def resume_ending(self, request: SaveRequested | None) -> None:
        """Continue a shutdown for which the previous leader had requested a final checkpoint.

        This applies only to an early stop, and not to the save after the job's last step.
        """
        if request is not None and request.last and request.after < self.shape.steps - 2:
            deadline = request.at + self.checkpoint_settings.grace_seconds
            has_gone_back = request.generation < self.history_since
            after = self.commits.newest if has_gone_back else request.after
            self.ending = Ending(self.phases, "interrupted", request.reason, after, deadline)

    def _rewind_ending(self, step: int) -> None:
        """Adjust a shutdown in progress after the job has rolled back to `step`.

        If the job had finished training, the shutdown is canceled, because the unsaved last steps
        must be repeated. If the job was asked to stop, it ends after `step`.
        """
        if self.ending is not None and self.ending.outcome == "completed":
            self.ending = None
        elif self.ending is not None:
            self.ending.after = min(self.ending.after, step)

    def end_if_saved(self, now: float) -> list[Effect]:
        """Complete a shutdown once the final checkpoint is saved or cannot be saved."""
        if self.ending is None:
            return []
        if not self.plans:
            return self.ending.end(self.saves)
        running = self.generation if self.ran == self.generation else None
        timeout = self.checkpoint_settings.timeout_seconds
        return self.ending.advance(self.saves, self.commits.newest, running, timeout, now)

    def record_anomaly(self, anomaly: Anomaly, now: float) -> list[Effect]:
        """Handle a NaN, a loss spike, corrupted state or an error in user code."""
        return handle_anomaly(self, anomaly, now)

    def halt_if_diverged(self, now: float) -> list[Effect]:
        """End the job if too many steps in a row skipped their optimizer update."""
        steps = self.skipped.in_a_row
        if len(steps) < self.shape.max_skipped_updates:
            return []
        return self.halt(
            f"{len(steps)} updates in a row (steps {steps[0]} to {steps[-1]}) were skipped, "
            "because the loss or gradients were not finite; lower train.learning_rate, or raise "
            "train.max_skipped_updates",
            now,
        )

    def halt(self, reason: str, now: float) -> list[Effect]:
        """End a job that cannot continue, and add its first failure to the reason."""
        if self.ending is not None:
            return self.ending.end(self.saves, reason)
        reason = self.failures.with_first_failure(reason)
        return [HaltEntry(reason=reason), *end(self.phases, "halted", reason)]

    def step_in_flight(self) -> int:
        """Return the step after the last one that is known to be committed."""
        return self.commits.newest + 1


def _members(plan: Plan | None) -> tuple[frozenset[Member], frozenset[Member]]:
    """Return two sets: the workers that train under `plan`, and the workers that reshard for it.

    The second set also has the workers that send their shards to others and then stop training.
    """
    if plan is None:
        return frozenset(), frozenset()
    if not plan.donors:
        return plan.members, plan.members
    return plan.members.difference(map(itemgetter(1), plan.donors)), plan.members
