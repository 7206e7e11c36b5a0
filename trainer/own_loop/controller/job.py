"""The controller's state of a job on everstep's loop. This module is pure.

The workers outlive a plan, and pass their state to each other. A recovery aims only to resume
quickly. Afterward there is time to gather the lost GPUs in fewer replicas, and to rebalance the
batch by measured speeds.

If a layout with missing GPUs runs out of memory, the job drops its reduced-TP replicas until all
GPUs are back. If nothing is left to try (`attempts`), a last plan gathers the
surviving state, and the workers save it without running a step.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from everstep.elastic.checkpoint.manifest import INITIAL, CheckpointId, PendingRerunRecord, Tier
from everstep.elastic.checkpoint.node_local import sources
from everstep.elastic.controller.anomalies import describe
from everstep.elastic.controller.draining import placed_nodes
from everstep.elastic.controller.ending import end
from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.job import Check, Job, JobInputs
from everstep.elastic.controller.journal_entries import (
    describe_refusal,
    restored_entry,
    unreadable_entry,
)
from everstep.elastic.controller.phases import Phase
from everstep.elastic.controller.saves import SaveTracker
from everstep.elastic.controller.tiers import NO_NEW_START
from everstep.elastic.planning.job_shape import SplitBatchBy
from everstep.elastic.planning.pace import MEASURED_SECONDS, MEASURED_STEPS
from everstep.elastic.planning.planner import Planner
from everstep.elastic.planning.replica_speed import ReplicaSpeed
from everstep.elastic.planning.situation import Answers, PlannerInput
from everstep.elastic.planning.straggler_mitigation import speeds_by_devices
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.attempts import ErrorKind
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.job import HaltEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import CalibratedEntry, DisksAwaitedEntry, PlanEntry
from everstep.elastic.protocol.messages import (
    Anomaly,
    CheckpointRefused,
    Quiesce,
    SaveRequested,
    StepDone,
    WorkerStatus,
)
from everstep.elastic.protocol.plan import NoPlan, PendingRerun, StateSource
from everstep.elastic.protocol.topology import Member
from everstep.elastic.protocol.updates import Update
from everstep.health.events import DeviceId, Severity
from everstep.health.formatting import duration
from everstep.health.hangs import Cause
from everstep.trainer.own_loop.controller.attempts import Attempts
from everstep.trainer.own_loop.controller.ending import advance_ending, finish_ending
from everstep.trainer.own_loop.controller.journal_entries import groups_not_kept, plan_entry
from everstep.trainer.own_loop.controller.read_retries import ReadRetries
from everstep.trainer.own_loop.controller.recoveries import Recoveries
from everstep.trainer.own_loop.controller.skipped_updates import SkippedUpdates
from everstep.trainer.own_loop.controller.stage_updates import (
    NO_STAGING,
    TOO_LATE,
    StageUpdates,
    Staging,
)
from everstep.trainer.own_loop.controller.transients import Transients
from everstep.trainer.own_loop.planning.batch_split import split_batch
from everstep.trainer.own_loop.planning.pipeline_pace import Pipeline, calibrated
from everstep.trainer.own_loop.planning.planner import (
    OwnLoopPlanner,
    gain_of_consolidation,
    plan_generation,
)
from everstep.trainer.own_loop.planning.replica_speeds import ReplicaSpeeds
from everstep.trainer.own_loop.planning.throughput import throughput_model


@dataclass(frozen=True, slots=True)
class OwnLoopFactory:
    """The `JobFactory` of everstep's loop."""

    staging: Staging = NO_STAGING

    def __call__(self, inputs: JobInputs, now: float) -> OwnLoopJob:
        return OwnLoopJob(inputs, self.staging, now)


class OwnLoopJob(Job[OwnLoopPlan]):
    """The controller's state of a job on everstep's loop."""

    updates: StageUpdates

    def __init__(self, inputs: JobInputs, staging: Staging, now: float) -> None:
        super().__init__(inputs, now)
        self.errors = self.attempts = Attempts(self, inputs.shape.workers)
        self.recoveries = Recoveries(self.limits, min(self.plans, default=self.generation))
        self._read_retries = ReadRetries(inputs.checkpoints.timeout_seconds)
        self._transients = Transients(inputs.reruns)
        self.updates = StageUpdates(self.plans, staging)
        self._track_saves(SaveTracker(inputs.checkpoints, inputs.shape.workers, now), inputs, now)
        self.skipped = SkippedUpdates()
        self._speeds = ReplicaSpeeds(self.plans, Pipeline.of(inputs.shape))
        self._unsound: tuple[Member, ...] = ()
        """The workers whose state the next plan must repair."""
        self._change_seconds = 0.0
        """The time from the latest plan that took its state from peers until all workers ran it."""
        self._consolidates_in = 0
        """The generation that was announced to gather the lost GPUs in fewer replicas."""
        # The speedups that have been considered already.
        self._gain: tuple[object, float] = None, 0.0
        self._consolidated: object = None
        self._calibrated = 0
        # The response to draining nodes that the job needs.
        self._drain_waits_until = math.inf
        self._save_is_due = False

    @property
    def planner(self) -> Planner[OwnLoopPlan]:
        """The planner for the job's present shape."""
        return OwnLoopPlanner(self.shape)

    # Reports.

    def unfinished(self) -> Iterable[Member]:
        """Return the workers that have not committed the last step."""
        return self.commits.behind(self.shape.steps - 1)

    def record_step(self, done: StepDone, is_timed: bool) -> None:
        """Record the replica's speed, and whether the step skipped its optimizer update."""
        if is_timed:
            self._speeds.add_measurement(done)
        self.skipped.record(done)

    def after_reports(self, effects: list[Effect], now: float) -> list[Effect]:
        """Journal an update that has committed a step, before its checkpoint is finalized."""
        updated = self.updates.record_commit(self.commits.newest)
        return updated + effects + self._quarantine_culprits(now)

    def _resume(self, plan: OwnLoopPlan, at: float) -> list[Effect]:
        if plan.source_generation:
            self._change_seconds = max(0.0, at - self.planned_at)
        self._read_retries.reset()
        return super()._resume(plan, at)

    def recall(
        self, statuses: Collection[WorkerStatus], journaled: Journaled, now: float
    ) -> list[Effect]:
        """Restore the count of skipped optimizer updates after a change of leader."""
        self.skipped.take_over(journaled, self.commits.newest)
        return []

    def break_stall(self, awaited: Iterable[Member], now: float) -> list[Effect]:
        """Start a recovery from a deadlock. Mismatched collectives count as an error of the job."""
        hang, generation = self.stalls.hang, self.generation
        result = super().break_stall(awaited, now)
        if self.generation > generation and hang and hang.cause is Cause.MISMATCH:
            self.attempts.record_error(ErrorKind.HANG, str(hang), now)
        return result

    # Failures that repeat.

    def stop_ranks(
        self,
        cause: str,
        now: float,
        *,
        urgent: bool,
        ask_agents: bool = False,
        abort_all: bool = False,
    ) -> list[Effect]:
        """Tell the workers to stop, unless this recovery exceeds a limit."""
        generation = self.generation + 1
        # An announcement that replaces an unplanned one belongs to the same recovery.
        if not self.is_announced and not self.recoveries.are_too_many(generation):
            self.recoveries.count(urgent, self.commits.newest)
            if urgent:
                for saves in self.tiers.values():
                    saves.record_failure()
        if (exceeded := self.recoveries.exceeded(cause, generation)) is not None:
            self.generation = generation
            return self.halt(exceeded, now)
        reverted = self._revert_failing_size(cause, generation) if urgent else []
        stop = super().stop_ranks(
            cause, now, urgent=urgent, ask_agents=ask_agents, abort_all=abort_all
        )
        return reverted + stop

    def _revert_failing_size(self, cause: str, generation: int) -> list[Effect]:
        """Return to the previous size if the job keeps failing before a step at its new one."""
        size = self.scaling.size_before(self.shape)
        if size is None or self.has_trained or self.ending:
            return []
        if not self.recoveries.gives_up_size(self.scaling.changes, max(self.plans)):
            return []
        reason = f"it could not train at a size of {self.shape.replicas}: {cause}"
        self.shape = dataclasses.replace(self.shape, replicas=size)
        return self.scaling.revert(self.failures.with_first_failure(reason), generation)

    def begin_after(self, generation: int) -> None:
        """Continue the plan numbering of an earlier run, whose recoveries do not count."""
        super().begin_after(generation)
        self.recoveries.first_generation = self.generation

    def _close_attempt(self, step: int) -> list[Effect]:
        """Judge the latest plan, unless the job is about to run another size or command anyway."""
        plan = self.plan
        if (
            plan is None
            or self.scaling.is_resized(self.shape)
            or self.updates.is_on_trial(plan.generation)
        ):
            return []
        return self.attempts.close(plan, step, self.shape.workers)

    def _quarantine_culprits(self, now: float) -> list[Effect]:
        """Quarantine the GPUs whose repeated error ended when other GPUs ran the step."""
        if not self.attempts.is_overcome(self.commits.newest):
            return []
        result: list[Effect] = []
        for device in self.attempts.culprits(self.placed):
            result += self.quarantine.blame(device, Severity.FATAL, now)
            if self.members.is_ready(device):
                self.quarantine.record_return(device, now)
        self.attempts.acquit()
        self.members.reconsider()
        return result

    def retry_load(self, refused: CheckpointRefused, now: float) -> list[Effect]:
        """Roll back further, or read the checkpoint again until the time for that is up."""
        if self.is_announced:
            return []
        self.recoveries.forget_fruitless()
        if refused.is_damaged:
            self._read_retries.reset()
            return self.stop_ranks(describe_refusal(refused), now, urgent=True)
        if not (seconds := self._read_retries.record_failure(now)):
            return self.halt(
                f"the checkpoint could not be read for {duration(self._read_retries.seconds)} "
                f"(checkpoint.timeout_seconds), last by {refused.member.device}: {refused.reason}; "
                "it is kept, so start the job again when the storage works",
                now,
            )
        # Time limits these attempts, so they do not count toward health.max_recoveries.
        self.recoveries.first_generation += 1
        stop = self.stop_ranks(describe_refusal(refused), now, urgent=True)
        return [unreadable_entry(refused, seconds), *stop]

    # Numerical faults.

    def record_anomaly(self, anomaly: Anomaly, now: float) -> list[Effect]:
        """Record a numerical fault, and apply the remedy on which the workers have agreed."""
        if result := self.anomalies.record(anomaly):
            result += self._transients.record(anomaly)
        is_current = anomaly.generation == self.generation and not self.is_announced
        if not result or not is_current:
            return result
        cause = f"{describe(anomaly)}: {anomaly.reason}"
        if anomaly.is_open:
            self.pending_reruns.open = PendingRerun(
                anomaly.step, anomaly.kind, anomaly.suspects, has_moved=False
            )
        if anomaly.remedy is Remedy.REPAIR:
            self._unsound = anomaly.suspects
        if anomaly.is_open or anomaly.remedy is Remedy.REPAIR:
            return result + self.stop_ranks(cause, now, urgent=True)
        if anomaly.remedy is Remedy.ROLLBACK:
            return result + self._roll_back(anomaly, cause, now)
        if anomaly.remedy is not Remedy.HALT:
            return result
        if anomaly.kind is AnomalyKind.USER_CODE:
            return result + self._stop_after(anomaly.step - 1, "halted", anomaly.reason, now)
        undecided = anomaly.diagnosis is Diagnosis.UNDECIDED
        outcome = "resume_to_disambiguate" if undecided else "failed_on_result_validation"
        if undecided:
            devices = tuple(member.device for member in anomaly.suspects)
            self.saves.pending_rerun = PendingRerunRecord(anomaly.step, anomaly.kind, devices)
        return result + self._stop_after(anomaly.step - 1, outcome, cause, now)

    def _roll_back(self, anomaly: Anomaly, cause: str, now: float) -> list[Effect]:
        """Roll back to a checkpoint from before the anomaly, or halt if that is impossible."""
        settings = self.anomalies.settings
        if not self.saves.is_on:
            return self.halt(f"{cause}, and the job saves no checkpoints to roll back to", now)
        if not self.saves.is_listed:
            return self.halt(f"{cause}, and {self.saves.location_fails}", now)
        if not self.anomalies.may_roll_back(anomaly.step):
            return self.halt(
                f"{cause}, after {settings.max_rollbacks} rollbacks within "
                f"{settings.rollback_window_steps} steps; look at the data, lower "
                "train.learning_rate, or raise rerun.max_rollbacks",
                now,
            )
        checkpoint = self.saves.newest_before(anomaly.sound_before) or INITIAL
        entries = self.pending_reruns.roll_back(
            checkpoint, anomaly, cause, self._steps_to_skip(checkpoint, anomaly)
        )
        return entries + self.stop_ranks(cause, now, urgent=True)

    def _steps_to_skip(self, checkpoint: CheckpointId, anomaly: Anomaly) -> tuple[int, int]:
        """Return the indices of the first and the last global batch to skip after a rollback.

        The range covers all samples that were consumed since `checkpoint`. Batches are counted at
        the full batch size, even during a batch size ramp.
        """
        shape, first = self.shape, self.tiers.next_sample(checkpoint)
        next_sample = self.plans[anomaly.generation].first_of(anomaly.step + 1)
        if next_sample is None:
            return checkpoint.step + 1, anomaly.step
        first = shape.first_sample(checkpoint.step + 1) if first is None else first
        step = shape.full_step_of(first)
        return step, step + (next_sample - first - 1) // shape.global_batch_size

    def _stop_after(self, step: int, outcome: str, reason: str, now: float) -> list[Effect]:
        """Save a checkpoint of `step` and end the job. The workers have paused after it."""
        if step < 0:
            return end(self.phases, outcome, reason)
        deadline = now + self.checkpoint_settings.grace_seconds
        self.begin_ending(outcome, reason, step - 1, deadline)
        return self.end_if_saved(now)

    def _halt_if_diverged(self, now: float) -> list[Effect]:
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

    # Plans.

    def quiesce(self, quiesce: Quiesce, now: float) -> JournalEntry:
        """Begin waiting for the workers to stop, without relying on corrupt state."""
        entry = super().quiesce(quiesce, now)
        self.quiescence.distrust(self._unsound)
        return entry

    def situation(self, now: float) -> PlannerInput:
        """Return the planner's input, with replica speeds and the checkpoint to fall back to."""
        checkpoint, rollback = self.pending_reruns.rollback or (self.tiers.newest(), None)
        situation = dataclasses.replace(
            super().situation(now),
            replica_speeds=self._replica_speeds(),
            checkpoint=checkpoint,
            checkpoint_sample=self.tiers.next_sample(checkpoint),
            consolidates=self._consolidates_in == self.generation,
            rollback=rollback,
        )
        return self.attempts.avoiding(situation, self._short_of_memory())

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
            return self._speeds.by_replica
        slowness = {
            d: factor for d, factor in self.slow.slowness.items() if self.members.is_ready(d)
        }
        return speeds_by_devices(self.shape, plan.layout, plan.rows, slowness)

    def _short_of_memory(self) -> set[DeviceId]:
        """Return the GPUs of the reduced-TP replicas that did not fit, while GPUs are missing."""
        shape = self.shape
        if len(self.members.workers()) >= shape.workers:
            return set()
        unfit = {attempt.generation for attempt in self.attempts.unfit()}
        whole = (n for n, plan in self.plans.items() if len(plan.placement) == shape.workers)
        since = max(whole, default=0)
        return {
            member.device
            for number, plan in self.plans.items()
            if number in unfit and number > since
            for row in plan.rows.values()
            if len(row) < shape.tensor * shape.stages
            for _, member in row
        }

    def plan_now(self, now: float) -> list[Effect]:
        """Judge the latest plan's failure, and then make a new plan, wait or halt."""
        if self.ending is None and not self._read_retries.is_due(now):
            return []
        steps = self.quiescence.answers.committed.values()
        entries = self._close_attempt(max((self.commits.newest, *steps)) + 1)
        return entries + self._plan_or_wait(now)

    def _plan_or_wait(self, now: float) -> list[Effect]:
        """Assign ranks to the ready workers in a new plan. If that is impossible, wait or halt."""
        if not self.plans:
            # This run must not reuse the name of an earlier run's checkpoint, complete or not.
            on_disks = (part.checkpoint.generation for part in self.tiers.parts())
            self.begin_after(max((self.saves.newest_generation, *on_disks)))
        plan = plan_generation(self.shape, self.situation(now))
        if isinstance(plan, NoPlan):
            if self.may_get_workers(now, self.limits.corroboration_seconds):
                return []
            if self.saves.is_listed:
                return self.halt(plan.reason, now)
            if not self.quiescence.is_late(now):
                return []
            return self.halt(f"{plan.reason}, as far as is known: {self.saves.location_fails}", now)
        if plan.rolls_back and (waits := self._await_disks(plan.resume_step, now)) is not None:
            return waits
        # The user's settings ask for a rollback after an anomaly, however far it goes.
        is_new_start = plan.state_source is StateSource.INITIALIZE
        if is_new_start and self.tiers.has_saved and not self.pending_reruns.rollback:
            location = self.checkpoint_settings.location
            return self.halt(f"no checkpoint in {location} can be loaded; {NO_NEW_START}", now)
        if plan.checkpoint is not None and plan.checkpoint == self.tiers.newest_on_disks():
            plan = replace(plan, sources=sources(self.members.parts, plan.checkpoint))
        return self._publish_unless_hopeless(plan, now)

    def _awaits_nodes(self, now: float) -> bool:
        """Return whether the job has lost all its training workers and should wait for new ones."""
        alive = self.members.alive()
        if self.involved() & alive:
            return False
        return self.may_get_workers(now, 0.0 if alive else self.limits.corroboration_seconds)

    def _await_disks(self, resume_step: int, now: float) -> list[Effect] | None:
        """Wait for a lost node to return, if its local disk has part of a newer checkpoint.

        Without that node, the job resumes at `resume_step`. Returns None if the job should not
        wait. Nobody knows whether a node will return, so the job waits for as long as it would take
        to repeat the lost steps. That loses at most twice as much time as the best choice in
        hindsight (the ski-rental rule: A. R. Karlin et al., "Competitive snoopy caching", 1988).
        """
        newest = self.tiers[Tier.LOCAL].newest
        if newest is None or newest.step < resume_step or not self.members.lacks_agent:
            return None
        seconds = (newest.step + 1 - resume_step) * self.saves.step_seconds
        seconds = min(seconds, self.limits.spawn_timeout_seconds)
        if self._short_since is None:
            self._short_since = now
            return [DisksAwaitedEntry(step=newest.step, resume_step=resume_step, seconds=seconds)]
        return [] if now < self._short_since + seconds else None

    def _publish_unless_hopeless(self, plan: OwnLoopPlan, now: float) -> list[Effect]:
        """Publish `plan`. If it would only repeat an error, have it save the state, or halt."""
        attempts, before = self.attempts, self.plan
        if attempts.latest in attempts.unfit() and before is not None:
            dropped = self._short_of_memory().intersection(m.device for m in self.placed)
            is_dropped = dropped and dropped.isdisjoint(m.device for _, m in plan.placement)
            if is_dropped or len(plan.placement) > len(before.placement):
                attempts.acquit()
        if before is not None and before.only_saves:
            if attempts.latest is not None or plan.rolls_back:
                return self.halt("the workers failed again", now)
            plan = replace(plan, only_saves=True, reason=before.reason)
        elif attempts.is_hopeless(plan):
            self.failures.forget_first()
            if plan.rolls_back or not plan.resume_step or not self.saves.is_on:
                return self.halt(attempts.describe(), now)
            plan = replace(plan, only_saves=True, reason=attempts.describe())
            self._end_with(plan, now)
        self._unsound = ()
        if plan.rolls_back:
            self.skipped.discard_steps(plan.resume_step)
        attempts.begin()
        return self._publish(plan, now)

    def _reported(self, plan: OwnLoopPlan) -> int:
        """Return the last step committed before the new `plan`, in order to count lost steps.

        If training resumes at or before that step without a rollback, only the commits of surviving
        workers count.
        """
        if self.commits.newest < plan.resume_step or plan.rolls_back:
            return self.commits.newest
        alive, steps = self.members.alive(), self.commits.steps
        return max((steps[member] for member in alive & steps.keys()), default=-1)

    def plan_entry(
        self, plan: OwnLoopPlan, before: OwnLoopPlan | None, lost_steps: int
    ) -> PlanEntry:
        """Return the journal entry for `plan`."""
        return plan_entry(plan, before, self.shape.sizes, lost_steps)

    def _plan_notes(
        self, plan: OwnLoopPlan, before: OwnLoopPlan | None, answers: Answers
    ) -> list[JournalEntry]:
        return groups_not_kept(plan, before, answers) if before else []

    def _steps_held(
        self, plan: OwnLoopPlan, answers: Answers, took_part: frozenset[Member]
    ) -> dict[Member, int]:
        # The answers' steps are not needed again, so their mapping is reused.
        held = answers.committed if plan.source_layout else {}
        for member in (took_part - self.placed).union(plan.newcomers):
            held.pop(member, None)
        return held

    def _restored_entry(self, plan: OwnLoopPlan) -> JournalEntry:
        return restored_entry(plan)

    # Changes while the job trains.

    def running_checks(self) -> Sequence[Check]:
        """Return the checks for a drain that cannot wait, and for two ways to speed the job up."""
        return self._end_before_drain, self._consolidate, self._calibrate

    def save_before_drain(self, now: float) -> list[Effect]:
        """Make a checkpoint due at the next tick, and limit the wait for replacements."""
        # Half of the timeout is for replacements to arrive, and half is for a checkpoint.
        draining = self.members.draining
        since = min((agent.drains_since or now for agent in draining), default=now)
        waits_until = since + self.limits.drain_timeout_seconds / 2
        self._save_is_due |= self._drain_waits_until == math.inf
        self._drain_waits_until = min(self._drain_waits_until, waits_until)
        return []

    def _end_before_drain(self, now: float) -> list[Effect]:
        """Save if the job needs a draining node, and end it unless a replacement may arrive."""
        plan = self.plan
        is_late = now >= self._drain_waits_until
        if not (is_late or self._save_is_due) or not self.saves.is_on or self.ending:
            return []
        if plan is None:
            return []
        self._save_is_due = False
        if is_late:
            self._drain_waits_until = math.inf
        situation = self.situation(now).with_asked()
        nodes = placed_nodes(self, situation.leaving)
        needed = self.planner.still_needed(situation, plan) if nodes else None
        if needed is None:
            self._drain_waits_until = math.inf
            return []
        if self.shape.return_seconds is not None or (self.members.starting() and not is_late):
            # The job resumes from this checkpoint when new nodes arrive.
            reason = f"{needed}, and nodes that the job needs are draining"
            return (
                []
                if self.saves.is_under_way
                else [self.saves.ask(self.commits.newest, reason, now)]
            )
        names = ", ".join(f"node{node}" for node in nodes)
        are = "is" if len(nodes) == 1 else "are"
        reason = f"the job cannot continue without {names}, which {are} leaving: {needed}"
        return self.stop_saved("interrupted", reason, now)

    def _consolidate(self, now: float) -> list[Effect]:
        """Reassign GPUs so that fewer replicas lack a GPU, if the speedup outweighs the cost.

        The cost is estimated as the duration of the last reconfiguration plus one step. The speedup
        is assumed to last until the job ends or until the next expected failure, which may undo it.
        """
        plan = self.plan
        if plan is None or self.ending or plan.stages == 1 or plan.throughput == 1:
            return []
        if self._gain[0] != (known := (self.generation, self.members.changes)):
            situation = self.situation(now).with_degraded()
            self._gain = known, gain_of_consolidation(self.shape, situation, plan)
        gain, step = self._gain[1], self.saves.step_seconds
        left = (self.shape.steps - 1 - self.step_in_flight()) * step
        if gain * min(left, self.saves.between_failures(now)) <= self._change_seconds + step:
            return []
        # Tried once for each placement, so that a plan that does not consolidate is not repeated.
        if self._consolidated == (tried := (self.members.changes, plan.placement)):
            return []
        self._consolidated = tried
        cause = f"the job is {gain:.1%} faster with its failures consolidated"
        self._consolidates_in = self.generation + 1
        return self.stop_ranks(cause, now, urgent=False)

    def _calibrate(self, now: float) -> list[Effect]:
        """Measure the replicas' speeds, and rebalance the global batch among them if that pays off.

        This is done once after each reconfiguration. Rebalancing may also help if the batch was
        divided during a batch size ramp, when a slow replica's samples cannot be deferred to a
        later step.
        """
        plan = self.plan
        if (
            plan is None
            or self._calibrated == plan.generation
            or self.shape.split_batch_by is not SplitBatchBy.DEGREE
            or self.slow.slowness  # a straggler would distort the speed of its TP degree
            or self.shape.ep_groups  # the replicas of an EP group wait for each other
            or self.ending
            or self.step_in_flight() <= max(plan.resume_step, self.shape.ramp[0]) + MEASURED_STEPS
            or self.step_in_flight() >= self.shape.steps - 1
            or now < self.running_since + MEASURED_SECONDS
        ):
            return []
        self._calibrated, before = plan.generation, self.shape
        speeds = (self._speeds.by_replica.get(replica) for replica in plan.rows)
        measured = [(speed.layout.degree, speed.seconds_per_sample) for speed in speeds if speed]
        self.shape = shape = calibrated(before, measured)
        model = throughput_model(shape, {})
        kept = model.planned(plan.layout, plan.batch_split)
        gain = model.planned(plan.layout, split_batch(shape, plan.layout, {})) / kept - 1
        factors = {f"TP{degree}": round(factor, 3) for degree, factor in shape.calibration}
        effects: list[Effect] = (
            []
            if shape.calibration == before.calibration
            else [
                CalibratedEntry(
                    generation=plan.generation, paces=factors, throughput=round(kept, 4)
                )
            ]
        )
        if gain * shape.replicas > max(shape.rules.least_gain, 1e-6):
            cause = f"at the measured speeds, rebalancing the batch gains {gain:.1%}"
            effects += self.stop_ranks(cause, now, urgent=False)
        return effects

    def _update_problem(self, update: Update, now: float) -> str:
        return TOO_LATE if self.step_in_flight() >= self.shape.steps - 1 else ""

    def _with_update(self, plan: OwnLoopPlan, cause: str) -> tuple[OwnLoopPlan, list[Effect]]:
        entries = self.updates.record_commit(max(self.commits.newest, plan.resume_step - 1))
        # A rerun must repeat its step unchanged.
        trial = None if self.pending_reruns.open else self._next_trial
        if trial is not None:
            trial, refused = self.updates.restage(trial, plan, self.shape.steps)
            entries += refused
        plan, reverted = self.updates.annotate_plan(plan, trial, cause)
        return plan, entries + reverted

    def recall_updates(self, journaled: Journaled) -> list[Effect]:
        """Restore the state of `everstep update`, and apply a trial that has committed a step."""
        return self.updates.recall(journaled) + self.updates.record_commit(self.commits.newest)

    # The end.

    def complete_if_done(self, now: float) -> list[Effect]:
        """End the job once all workers have committed the last step and that step is saved."""
        is_done = self.commits.are_level and self.commits.newest >= self.shape.steps - 1
        if is_done and (self.ending is None or self.ending.outcome != "completed"):
            reason = f"all {self.shape.steps} steps are committed"
            # A job that was already ending keeps its deadline.
            deadline = math.inf if self.ending is None else self.ending.deadline
            self.begin_ending("completed", reason, self.shape.steps - 2, deadline)
        result = self.end_if_saved(now)
        # A new leader, whose event arrives before the job runs, waits for the next report.
        is_running = self.phases.current is Phase.RUNNING
        if result or not is_running or self.phases.at_event is Phase.QUIESCING:
            return result
        return self._halt_if_diverged(now)

    def end_if_saved(self, now: float) -> list[Effect]:
        """Complete a shutdown once the final checkpoint is saved or cannot be saved."""
        if self.ending is None:
            return []
        if not self.plans:
            return finish_ending(self.ending, self.saves)
        running = self.generation if self.ran == self.generation else None
        timeout = self.checkpoint_settings.timeout_seconds
        return advance_ending(self.ending, self.saves, self.commits.newest, running, timeout, now)

    def halt(self, reason: str, now: float) -> list[Effect]:
        """End a job that cannot continue, and add its first failure to the reason."""
        if self.ending is not None:
            return finish_ending(self.ending, self.saves, reason)
        reason = self.failures.with_first_failure(reason)
        return [HaltEntry(reason=reason), *end(self.phases, "halted", reason)]

    def resume_ending(self, request: SaveRequested | None) -> None:
        """Continue a shutdown for which the previous leader had requested a final checkpoint.

        This applies only to an early stop, and not to the save after the job's last step.
        """
        if request is not None and request.last and request.after < self.shape.steps - 2:
            deadline = request.at + self.checkpoint_settings.grace_seconds
            has_gone_back = request.generation < self.history_since
            after = self.commits.newest if has_gone_back else request.after
            self.begin_ending("interrupted", request.reason, after, deadline)
        if self.plan is not None and self.plan.only_saves:
            self._end_with(self.plan, self.planned_at)

    def _end_with(self, plan: OwnLoopPlan, now: float) -> None:
        """Halt once the state that `plan` gathers is saved. An earlier deadline still applies."""
        seconds = self.checkpoint_settings.timeout_seconds
        deadline = self.ending.deadline if self.ending else now + seconds
        self.begin_ending("halted", plan.reason, plan.resume_step - 2, deadline)
