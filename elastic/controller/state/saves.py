"""A job's checkpoints, and the requests for more. This module is pure.

Megatron writes the checkpoints, and the first rank reports each complete one. The checkpoints
belong to the user, so the controller never removes any of them. Checkpoints are ordered by
step alone, because their directory names contain only the iteration, and because a user may have
trained under plain torchrun between two launches of the job.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from operator import attrgetter

from msgspec import UNSET

from everstep.elastic.checkpoint.ids import INITIAL, CheckpointId, Tier
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.base.errors import ENDS_RANK, is_refused_save
from everstep.elastic.controller.base.events import Effect, Send
from everstep.elastic.controller.state.own_files import OwnFilesReports
from everstep.elastic.controller.state.rates import LONGEST_SECONDS
from everstep.elastic.planning.shape.job_shape import ScriptRules
from everstep.elastic.protocol.journal.checkpoints import (
    CheckpointAlarmEntry,
    CheckpointEntry,
    CheckpointGivenUpEntry,
    CheckpointLocationFailsEntry,
    CheckpointRefusedEntry,
)
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.training import StepsCorruptEntry
from everstep.elastic.protocol.messages import (
    CheckpointRefused,
    Finalized,
    SaveFailed,
    SaveRequested,
    StepDone,
    TimeLimitNear,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.health.formatting import duration

NO_SAVES = CheckpointConfig(every_steps=None, every_seconds=None)
"""The checkpoint settings of a job that saves no checkpoints."""
FIRST_RETRY_FRACTION = 1 / 60
"""The time until a failed save is retried, as a fraction of checkpoint.timeout_seconds. It doubles
with each failure, up to that timeout."""
REFUSALS = 3
"""The number of saves in a row that must be refused before the hooks are suspected. They must also
span checkpoint.timeout_seconds, since storage may refuse calls during an outage."""
FRESH_STEPS = 3
"""The steps after a new checkpoint in which ranks that cannot save may be asked to pause."""


def journaled_checkpoints(journaled: Journaled) -> list[CheckpointId]:
    """Return the checkpoints in the journal, ordered by step and then by recovery generation."""
    saves = (entry for entry in journaled.of(CheckpointEntry) if entry.tier == Tier.SHARED)
    return sorted(CheckpointId(entry.step, entry.generation) for entry in saves)


class CorruptSteps:
    """The steps that a rollback has abandoned after they had been committed."""

    def __init__(self, journaled: Journaled) -> None:
        self._entries = journaled.of(StepsCorruptEntry)

    def include(self, generation: int, step: int) -> bool:
        """Return whether the checkpoint of `step` from plan `generation` was abandoned."""
        return any(
            generation <= entry.generation and entry.step <= step <= entry.last_step
            for entry in self._entries
        )


class Saves:
    """The checkpoints that Megatron has saved for a job. `now` is a time on the job's clock."""

    def __init__(self, settings: CheckpointConfig, rules: ScriptRules) -> None:
        self._settings = settings
        self._rules = rules
        self.own_files = OwnFilesReports()
        self._generation = 0
        """The number of the newest plan."""

        # What is on disk.
        self._complete: set[CheckpointId] = set()
        self._excluded: set[CheckpointId] = set()
        self._refused_snapshots: set[CheckpointId] = set()
        self._discarded_steps: set[tuple[int, int]] = set()
        """The generation of each plan, with the first step that it repeats."""
        self._saved_in = -1
        """The latest generation that is known to have saved."""
        self._started_in = 0
        """The latest generation that rolled back to step 0."""
        self._problem: str | None = None
        self._newest_since: tuple[CheckpointId | None, int] = None, -1
        """The newest checkpoint, and the step that was committed when it was complete."""

        # The saves.
        self._request: SaveRequested | None = None
        self._asked_at: float | None = None
        self._why_due: str | None = None
        """The reason for a save that is due regardless of checkpoint.every_seconds."""
        self._time_limit: TimeLimitNear | None = None
        self._unfinalized: Finalized | None = None
        self._failures = 0
        """The number of saves in a row that have failed."""
        self._last_failure: tuple[CheckpointId, str] = INITIAL, ""
        self._failed: tuple[CheckpointId, float] | None = None
        """The latest failed save and its time, until another save is requested."""
        self._refusals: list[tuple[float, str]] = []
        """The times and errors of the latest failed saves, as far back as all were refused."""
        self._is_untested = False
        self.ended_plan = 0
        """The latest generation in which a rank has said that an error in a save ends it."""
        self.are_given_up = False
        """Whether a command without hooks may go back to the newest checkpoint."""

    @property
    def is_on(self) -> bool:
        """Whether the job saves checkpoints."""
        return self._settings.is_on

    @property
    def are_scripts_only(self) -> bool:
        """Whether the ranks decline to save, because only the script's checkpoints are whole."""
        return self.own_files.latest.lacks_in_extra_saves

    # Checkpoints.

    @property
    def newest(self) -> CheckpointId | None:
        """The checkpoint with the most steps."""
        return max(self._usable, default=None)

    @property
    def usable(self) -> list[CheckpointId]:
        """The checkpoints that the job may load, newest first."""
        return sorted(self._usable, reverse=True)

    @property
    def _usable(self) -> set[CheckpointId]:
        """The checkpoints that the job may roll back to."""
        # Every launch adds a rollback, so comparing each with each checkpoint would get slow.
        rollbacks = sorted(self._discarded_steps)
        known = self._complete - self._excluded
        first_discarded = math.inf
        usable = set()
        for saved in sorted(known, key=attrgetter("generation"), reverse=True):
            while rollbacks and rollbacks[-1][0] > saved.generation:
                first_discarded = min(first_discarded, rollbacks.pop()[1])
            if saved.step < first_discarded:
                usable.add(saved)
        return usable

    def holds(self, after: int) -> bool:
        """Return whether a checkpoint of a later step than `after` exists."""
        return any(saved.step > after for saved in self._usable)

    def is_fresh(self, committed: int) -> bool:
        """Return whether a checkpoint has just been completed, so that a restart loses least."""
        return committed <= self._newest_since[1] + FRESH_STEPS

    @property
    def has_saved(self) -> bool:
        """Whether the run has saved a checkpoint, even one that is damaged or gone by now."""
        return self._saved_in >= self._started_in or self.newest is not None

    def record_saved(self, checkpoint: CheckpointId) -> None:
        """Record that a checkpoint once existed."""
        self._saved_in = max(self._saved_in, checkpoint.generation)

    def record_known(self, checkpoint: CheckpointId) -> None:
        """Record a checkpoint that the journal names as complete."""
        self._complete.add(checkpoint)

    def forget_deleted(self, found: Collection[int]) -> None:
        """Forget the checkpoints that Megatron's retention has deleted, given the steps on disk."""
        newest = max(found, default=-1)
        self._complete -= {it for it in self._complete if it.step < newest and it.step not in found}

    def exclude(self, refused: CheckpointRefused) -> list[Effect]:
        """Never load a checkpoint, or a snapshot on disk, that a rank has found damaged."""
        excluded = self._refused_snapshots if refused.is_snapshot else self._excluded
        if not refused.is_damaged or refused.checkpoint in excluded:
            return []
        excluded.add(refused.checkpoint)
        self.record_saved(refused.checkpoint)
        entry = CheckpointRefusedEntry(
            step=refused.checkpoint.step,
            generation=refused.checkpoint.generation,
            tier=Tier.LOCAL if refused.is_snapshot else Tier.SHARED,
            member=str(refused.member),
            reason=refused.reason,
        )
        return [entry]

    def recall_excluded(self, journaled: Journaled) -> None:
        """Restore what the ranks have found damaged under earlier leaders."""
        for entry in journaled.of(CheckpointRefusedEntry):
            excluded = self._refused_snapshots if entry.tier == Tier.LOCAL else self._excluded
            excluded.add(CheckpointId(entry.step, entry.generation))

    def is_excluded(self, checkpoint: CheckpointId) -> bool:
        """Return whether a worker has failed to load `checkpoint`."""
        return checkpoint in self._excluded

    def is_refused(self, snapshot: SnapshotId) -> bool:
        """Return whether a worker has failed to load `snapshot` from disk."""
        return CheckpointId(snapshot.step, snapshot.generation) in self._refused_snapshots

    def record_plan(self, plan: Plan) -> None:
        """Record a new plan, which invalidates the checkpoints of the steps that it repeats."""
        self._generation = plan.generation
        self._discarded_steps.add((plan.generation, plan.resume_step))
        if plan.rolls_back:
            self.record_rollback(plan.generation, plan.resume_step)

    def record_rollback(self, generation: int, step: int) -> None:
        """Invalidate the checkpoints of `step` and later steps from before plan `generation`."""
        self._discarded_steps.add((generation, step))
        if step == 0:
            self._started_in = max(self._started_in, generation)

    def is_discarded(self, generation: int, step: int) -> bool:
        """Return whether `step`, trained under plan `generation`, was later rolled back."""
        return any(generation < later and step >= first for later, first in self._discarded_steps)

    @property
    def location_fails(self) -> str:
        """A phrase for messages that says why the existing checkpoints could not be listed."""
        why = self._problem or "the location does not answer"
        return f"checkpoint.location ({self._settings.location}) cannot be read: {why}"

    def record_problem(self, problem: str) -> list[Effect]:
        """Record that the leader cannot list the checkpoints."""
        self._problem = problem
        return [CheckpointLocationFailsEntry(problem=problem)]

    def recall(self, journaled: Journaled, plans: Mapping[int, Plan]) -> None:
        """Rebuild the list of known checkpoints when a controller becomes the leader.

        The sources are the journal, the stored plans and the checkpoint found in --save at launch.
        A checkpoint from an earlier launch is included only if this launch resumes from --save, and
        only if it is no newer than the state that this launch loads.
        """
        rules = self._rules
        is_running = bool(plans)
        self._is_untested = rules.could_not_save and not is_running
        continues = rules.saved is not None or rules.snapshot_on_disk is not None
        # The first plan of this start has discarded any newer checkpoint of an earlier start.
        known = [
            saved
            for saved in journaled_checkpoints(journaled)
            if (continues if saved.step < rules.first_step else is_running)
        ]
        known += filter(None, (plan.checkpoint for plan in plans.values()))
        # A step has one directory, which its latest save has overwritten.
        by_step = {saved.step: saved for saved in sorted(known)}
        # A running job may have discarded the checkpoint that this controller found in --save.
        if rules.saved is not None and not (is_running and rules.saved.step in by_step):
            by_step[rules.saved.step] = rules.saved
        corrupt = CorruptSteps(journaled)
        for saved in by_step.values():
            if not corrupt.include(saved.generation, saved.step):
                self.record_known(saved)
        for entry in journaled.of(CheckpointGivenUpEntry):
            if (
                entry.generation in plans
                and entry.step is not None
                and not self.holds(entry.step - 1)
            ):
                self._failures = entry.failures
                self._note_cause(entry.reason, entry.at)
                self._failed = CheckpointId(entry.step, entry.generation), entry.at

    # Requests for saves.

    def recall_request(self, request: SaveRequested | None) -> None:
        """Restore the previous leader's latest request."""
        if request is not None:
            self._asked_at = request.at
            if request.generation == self._generation and not request.is_on_demand:
                self._request = request

    def record_time_limit(self, limit: TimeLimitNear) -> None:
        """Make a save due, once for each time limit."""
        if limit != self._time_limit:
            self._time_limit = limit
            self._why_due = "the allocation is close to its time limit"

    def repeat_request(self) -> None:
        """Make a requested save due again, because a recovery has interrupted it."""
        if self._request is not None:
            self._why_due = self._request.reason
            self._request = None

    def check(self, committed: int, now: float) -> list[Effect]:
        """Give up a request that has timed out, and request a save if one is due.

        Call this only while the ranks train. `committed` is the latest committed step.
        """
        if self.are_scripts_only:
            if self.newest != self._newest_since[0]:
                self._newest_since = self.newest, committed
            return []
        if self._is_untested and committed >= self._rules.first_step:
            # If saves still fail, the job then repeats a few steps instead of an interval.
            self._is_untested = False
            self._why_due = "saves have failed with everstep's hooks before"
        effects = self._give_up_late_request(committed, now)
        if self._request is None and (why := self._due(now) or self._retry(committed, now)):
            self._request = SaveRequested(self._generation, committed, why, at=now)
            self._asked_at = now
            self._why_due = None
            effects.append(Send(self._request))
        return effects

    def _give_up_late_request(self, committed: int, now: float) -> list[Effect]:
        timeout = self._settings.timeout_seconds
        request = self._request
        is_late = request and committed > request.after + 1 and now - request.at >= timeout
        if not self.is_on or not is_late:
            return []
        self._request = None
        reason = f"no worker has written a shard after {duration(timeout)}"
        return self._count_failure(None, self._generation, reason)

    def _due(self, now: float) -> str | None:
        """Return why a save is due now, or None if none is."""
        if not self.is_on:
            return None
        every = self._settings.every_seconds
        if self._why_due is not None or every is None:
            return self._why_due
        # The cost of Megatron's saves is not measured, and snapshots cover most failures.
        seconds = LONGEST_SECONDS if every == "auto" else every
        if self._asked_at is None:
            self._asked_at = now
        if now - self._asked_at < seconds:
            return None
        return f"the last save was {duration(seconds)} ago"

    def _retry(self, committed: int, now: float) -> str | None:
        """Return, once, why it is time to make up for a failed save."""
        if self._failed is None or not self._failures:
            return None
        failed, failed_at = self._failed
        fraction = min(1, FIRST_RETRY_FRACTION * 2 ** min(self._failures - 1, 16))
        # The ranks would take their failed save as the answer to a request for an earlier step.
        is_behind = failed.generation == self._generation and committed < failed.step
        if is_behind or now < failed_at + fraction * self._settings.timeout_seconds:
            return None
        self._failed = None
        return f"the save of iteration {failed.step + 1} failed"

    # The ranks' reports.

    def record_complete(self, report: Finalized) -> list[Effect]:
        """Record a checkpoint that Megatron has completed."""
        checkpoint = report.checkpoint
        if checkpoint in self._complete or checkpoint in self._excluded:
            return []
        self._settle_request(checkpoint)
        if self.newest is not None and checkpoint.precedes(self.newest):
            return []
        self._complete.add(checkpoint)
        self._failures = 0
        self._refusals = []
        entry = CheckpointEntry(
            step=checkpoint.step,
            generation=checkpoint.generation,
            bytes=report.size,
            blocked_seconds=report.blocked_seconds or UNSET,
            replaces=report.replaces or UNSET,
        )
        return [entry]

    def record_failed(self, report: SaveFailed, now: float) -> list[Effect]:
        """Count a failed attempt. Only one rank reports it, and a last save may have many."""
        checkpoint = report.checkpoint
        if report.reason.startswith(ENDS_RANK):
            # The failure policy gets the error itself, and the next plan makes up for the save.
            self.ended_plan = max(self.ended_plan, checkpoint.generation)
            return []
        # Another node may already have reported that a later attempt succeeded.
        if self.holds(checkpoint.step - 1):
            return []
        reason = f"{report.member}: {report.reason}"
        self._settle_request(checkpoint)
        self._failed = checkpoint, now
        self._last_failure = checkpoint, reason
        self._note_cause(reason, now)
        return self._count_failure(checkpoint.step, checkpoint.generation, reason)

    def _note_cause(self, reason: str, at: float) -> None:
        self._refusals = [*self._refusals, (at, reason)] if is_refused_save(reason) else []

    @property
    def why_refused(self) -> str:
        """The error with which saves keep failing although storage answers, or ""."""
        if len(self._refusals) < REFUSALS:
            return ""
        (first_at, reason), (last_at, _) = self._refusals[0], self._refusals[-1]
        return reason if last_at - first_at >= self._settings.timeout_seconds else ""

    def failure(self, after: int) -> str | None:
        """Return the error of the last failed save, if it was for a step later than `after`.

        Saves that failed under an earlier plan are ignored.
        """
        checkpoint, reason = self._last_failure
        is_that = checkpoint.generation == self._generation and checkpoint.step > after
        return reason if is_that else None

    def record_step(self, report: StepDone) -> None:
        """Record a committed step, which may say that its checkpoint is complete."""
        self._unfinalized = report.finalized or self._unfinalized

    def finalize_last(self) -> list[Effect]:
        """Record a checkpoint that rank 0 completed just before the ranks were stopped.

        Rank 0 reports a finished step and that step's checkpoint separately, and may be stopped
        between the two reports. The checkpoint may be all that is left of the step's training
        state. Call this once all ranks have stopped.
        """
        finalized = self._unfinalized
        self._unfinalized = None
        if finalized is None or self.is_discarded(*reversed(finalized.checkpoint)):
            return []
        return self.record_complete(finalized)

    def _settle_request(self, checkpoint: CheckpointId) -> None:
        """Clear the pending request for a checkpoint, once its save has succeeded or failed."""
        request = self._request
        if request is not None and (request.after < checkpoint.step or request.last):
            self._request = None

    def _count_failure(self, step: int | None, generation: int, reason: str) -> list[Effect]:
        """Count a failed save, and return its journal entries."""
        self._failures += 1
        entry = CheckpointGivenUpEntry(
            step=step,
            generation=generation,
            failures=self._failures,
            reason=reason,
        )
        if self._failures != self._settings.alarm_after:
            return [entry]
        return [
            entry,
            CheckpointAlarmEntry(failures=self._failures, reason=reason),
        ]
