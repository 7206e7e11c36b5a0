"""The checkpoint saves of a job to one storage tier: who has written, and when a save is due.

This module is pure. Each training worker writes its checkpoint shard and reports that. After the
last report, the first rank is told to finalize the checkpoint by writing its manifest. Training
waits for none of this.

A save is abandoned if a worker cannot write it or if it takes too long, and the next save is due as
if it had succeeded. A worker drops its write when it switches to a new plan. So once all workers
run that plan, the saves begun under earlier plans are abandoned, and another save is due at once.

A checkpoint's directory is never removed while a worker may write to it. Incomplete saves from
before the latest complete checkpoint are removed, because all workers have since written a later
shard. An abandoned save is removed once every worker has written its shard or failed to, so that
failing saves do not fill the disk.

The leader lists the existing checkpoints in the background, because the location may be slow. Only
a job that cannot continue without them waits for the list. The agents' status records list the
node-local checkpoints, of which only those in the journal belong to the job.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from operator import attrgetter

from msgspec import UNSET

from everstep.elastic.checkpoint.manifest import (
    INITIAL,
    CheckpointId,
    PendingRerunRecord,
    Tier,
    checkpoint_id,
    newest_first,
    surplus,
)
from everstep.elastic.checkpoint.node_local import LocalCheckpoint
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.events import (
    CheckpointsFound,
    CleanCheckpoints,
    Effect,
    Send,
)
from everstep.elastic.controller.save_interval import SaveInterval
from everstep.elastic.protocol.journal.checkpoints import (
    CheckpointAlarmEntry,
    CheckpointEntry,
    CheckpointGivenUpEntry,
    CheckpointIntervalEntry,
    CheckpointLocationFailsEntry,
    CheckpointRefusedEntry,
    CheckpointSkippedEntry,
)
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.messages import (
    Finalize,
    Finalized,
    RemoveOld,
    SaveFailed,
    SaveRequested,
    SaveSkipped,
    ShardWritten,
    StepDone,
    TimeLimitNear,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.health.formatting import duration
from everstep.ntp.layout.ranges import Range

NO_SAVES = CheckpointConfig(every_steps=None, every_seconds=None)
"""The checkpoint settings of a job that saves no checkpoints."""


@dataclass(slots=True)
class _Save:
    """A checkpoint save in progress."""

    began_at: float
    awaited: set[Member]
    """The workers that have not yet written their checkpoint shards."""
    weights_digest: int = 0
    stall_seconds: float = 0.0
    seconds: float = 0.0
    finalized: set[str] = field(default_factory=set)
    """The shards of a node-local checkpoint that a manifest on some node's disk already lists."""
    sizes: dict[str, int] = field(default_factory=dict)
    """The number of bytes in each node's directory."""


class SaveTracker:
    """A job's checkpoint saves to one storage `tier`. `now` is in seconds on the job's clock."""

    def __init__(
        self,
        settings: CheckpointConfig,
        workers: int,
        now: float,
        tier: Tier = Tier.SHARED,
    ) -> None:
        self.is_listed = not settings.is_on or tier is Tier.LOCAL
        """Whether the existing checkpoints are known."""
        self.problem: str | None = None
        """The reason why the location could not be listed or cleaned, if any."""
        self.newest_generation = 0
        """The highest generation of any directory at the location."""
        self.pending_rerun: PendingRerunRecord | None = None
        """The pending rerun for which the job ends with its next checkpoint, if any."""
        self.next_samples: dict[CheckpointId, int] = {}
        """The first sample after each checkpoint, if steps have deferred samples."""
        self._plans: Mapping[int, Plan] = {}
        self._settings = settings
        self._tier = tier
        self._complete: set[CheckpointId] = set()
        self._excluded: set[CheckpointId] = set()
        self._ignored = frozenset(filter(None, map(checkpoint_id, settings.ignore)))
        # The generations that rolled back, each with the first step that it repeated.
        self._discarded_steps: set[tuple[int, int]] = set()
        # The workers of the newest plan, which save.
        self._placed: frozenset[Member] = frozenset()
        self._generation = 0
        self._left_out: tuple[Range, ...] = ()
        # The latest generation that rolled back to a checkpoint.
        self._history_since = 0
        self._under_way: dict[CheckpointId, _Save] = {}
        # The latest save that was due by checkpoint.every_steps, and the latest that has ended.
        self._newest_due = self._newest_over = INITIAL
        # The latest save that a worker reported on, and the workers that have not reported.
        self._reported: tuple[CheckpointId, set[Member]] = (INITIAL, set())
        self._last_failure: tuple[CheckpointId, str] = (INITIAL, "")
        self._failures = 0
        self._request: SaveRequested | None = None
        self._retry: str | None = None
        self._time_limit: TimeLimitNear | None = None
        self._skip_is_noted = self._request_is_left_out = False
        self._last_at: float | None = None
        self._interval = SaveInterval(workers, now)

    @property
    def is_on(self) -> bool:
        """Whether the job saves checkpoints."""
        return self._settings.is_on

    @property
    def step_seconds(self) -> float:
        """The median time of the recent steps, or 0 before the first step."""
        return self._interval.step_seconds

    def between_failures(self, now: float) -> float:
        """Return the expected seconds between two failures."""
        return self._interval.between_failures(now)

    # Checkpoints.

    @property
    def newest(self) -> CheckpointId | None:
        """The latest checkpoint that the job can roll back to, if any."""
        return next(iter(newest_first(self._usable)), None)

    def newest_among(self, available: Collection[CheckpointId]) -> CheckpointId | None:
        """Return the latest usable checkpoint among those in `available`."""
        return next(iter(newest_first(self._usable.intersection(available))), None)

    def newest_before(self, step: int) -> CheckpointId | None:
        """Return the latest usable checkpoint that has at most `step` steps."""
        known = (saved for saved in self._usable if saved.step < step)
        return next(iter(newest_first(known)), None)

    def record_known(self, checkpoint: CheckpointId) -> None:
        """Record a checkpoint that the journal names as complete."""
        self._complete.add(checkpoint)

    @property
    def location_fails(self) -> str:
        """A phrase for messages that says why the existing checkpoints could not be listed."""
        why = self.problem or "the location does not answer"
        return f"checkpoint.location ({self._settings.location}) cannot be read: {why}"

    def exclude(self, checkpoint: CheckpointId) -> bool:
        """Mark a checkpoint as impossible to load, and return whether that is new."""
        is_new = checkpoint not in self._excluded
        self._excluded.add(checkpoint)
        return is_new

    def is_excluded(self, checkpoint: CheckpointId) -> bool:
        """Return whether a worker has failed to load `checkpoint`."""
        return checkpoint in self._excluded

    def discard_steps(self, generation: int, step: int) -> None:
        """Invalidate the checkpoints of `step` and later steps, after a rollback.

        `generation` is the plan that rolled back. Checkpoints saved from that plan on stay valid.
        """
        self._discarded_steps.add((generation, step))

    @property
    def _usable(self) -> set[CheckpointId]:
        """The checkpoints that the job may roll back to."""
        # Every launch adds a rollback, so comparing each with each checkpoint would get slow.
        rollbacks = sorted(self._discarded_steps)
        known = self._complete - self._excluded - self._ignored
        first_discarded = math.inf
        usable = set()
        for saved in sorted(known, key=attrgetter("generation"), reverse=True):
            while rollbacks and rollbacks[-1][0] > saved.generation:
                first_discarded = min(first_discarded, rollbacks.pop()[1])
            if saved.step < first_discarded:
                usable.add(saved)
        return usable

    def record_found(self, found: CheckpointsFound) -> list[Effect]:
        """Record the checkpoints that the leader found in the checkpoint location."""
        self.is_listed = True
        self.problem = None
        self.next_samples |= found.next_samples
        for found_id in (*found.complete, *found.other):
            self.newest_generation = max(self.newest_generation, found_id.generation)
        refused: list[Effect] = [
            CheckpointRefusedEntry(
                step=checkpoint.step,
                generation=checkpoint.generation,
                tier=self._tier,
                reason=damage,
            )
            for checkpoint, damage in sorted(found.damaged.items())
            if self.exclude(checkpoint)
        ]
        effects: list[Effect] = []
        for checkpoint in sorted(self._under_way.keys() & found.complete.keys()):
            # The job had no leader when a worker reported this checkpoint.
            effects += self._complete_save(checkpoint, found.complete[checkpoint])
        self._complete |= found.complete.keys()
        if not self._generation:
            # No worker writes before the first plan, so every incomplete save is a leftover.
            return refused + self._clean(CheckpointId(-1, self.newest_generation + 1))
        return refused + (effects or self._clean())

    def record_problem(self, problem: str) -> list[Effect]:
        """Record that the leader cannot list or remove checkpoints in the checkpoint location."""
        self.problem = problem
        return [CheckpointLocationFailsEntry(problem=problem)]

    def _clean(self, before: CheckpointId | None = None) -> list[Effect]:
        """Remove surplus checkpoints, and the remains of saves older than `before`.

        `before` defaults to the latest checkpoint.
        """
        before = before or self.newest
        if before is None or not self.is_listed:
            # A checkpoint that is not known yet must not be mistaken for a surplus one.
            return []
        settings = self._settings
        usable = self._usable
        gone = set(surplus(usable, settings.keep, settings.keep_every))
        newest = newest_first(usable - gone)[: settings.keep]
        if len(newest) == settings.keep:
            useless = self._complete - usable - self._ignored
            # A skipped checkpoint is the user's to delete, except on a node's small disk.
            if self._tier is not Tier.LOCAL:
                useless -= self._excluded
            gone |= {saved for saved in useless if saved.precedes(newest[-1])}
        self._complete -= gone
        self.next_samples = {id: n for id, n in self.next_samples.items() if id not in gone}
        if self._tier is Tier.LOCAL:
            return [Send(RemoveOld(tuple(sorted(self._complete)), before))]
        return [CleanCheckpoints(self._ignored | self._complete, frozenset(gone), before)]

    def clean_after(self, checkpoint: CheckpointId, member: Member) -> list[Effect]:
        """Note that `member` has stopped writing an abandoned checkpoint. Delete it once all have.

        The caller must be sure that no worker saves that step again.
        """
        newest, awaited = self._reported
        if newest.precedes(checkpoint):
            newest = checkpoint
            awaited = set(self._placed)
            self._reported = newest, awaited
        if checkpoint != newest or member not in awaited:
            return []
        awaited.remove(member)
        if awaited or self._under_way or not self._failures or checkpoint in self._complete:
            return []
        return self._clean(CheckpointId(checkpoint.step + 1, checkpoint.generation))

    # Saves.

    def follow(self, plans: Mapping[int, Plan], placed: frozenset[Member]) -> None:
        """Record the latest of `plans`, and the workers (`placed`) that now write checkpoints."""
        self._generation = max(plans, default=0)
        self._placed = placed
        self._plans = plans
        self._left_out = plans[self._generation].left_out if plans else ()
        self._history_since = max((n for n, plan in plans.items() if plan.rolls_back), default=0)

    def run(self) -> list[Effect]:
        """Abandon the checkpoint saves that a recovery interrupted, once training has resumed."""
        if self._request is not None:
            self._retry = self._request.reason
            self._request = None
        effects: list[Effect] = []
        for checkpoint in sorted(self._under_way):
            if checkpoint.generation < self._generation:
                reason = "a recovery began before it was complete"
                effects += self._give_up(checkpoint, reason)
                if self._settings.retry_after_failure:
                    self._retry = f"the save of step {checkpoint.step} was interrupted"
        return effects

    def record_step(self, report: StepDone, now: float) -> None:
        """Record a committed step, and track its save if checkpoint.every_steps calls for one."""
        self._interval.record_step(report)
        every = self._settings.every_steps
        if every is None or (report.step + 1) % every:
            return
        saved = CheckpointId(report.step, report.generation)
        if self._newest_due.precedes(saved):
            self._newest_due = saved
            self._begin(saved, now)

    def record_local_checkpoints(self, parts: Iterable[LocalCheckpoint]) -> list[Effect]:
        """Record the checkpoint shards on local disks. A save is complete once all exist."""
        effects: list[Effect] = []
        for part in parts:
            save = self._under_way.get(part.checkpoint)
            if save is not None:
                save.finalized.update(part.shares)
                save.sizes[part.folder] = part.size
                if len(save.finalized) == part.total:
                    effects += self._complete_save(part.checkpoint, sum(save.sizes.values()))
        return effects

    def record_time_limit(self, limit: TimeLimitNear) -> None:
        """Make a save due, once for each time limit."""
        if limit != self._time_limit:
            self._time_limit = limit
            self._retry = "the allocation is close to its time limit"

    def record_failure(self) -> None:
        """Count a failure that interrupted the job."""
        self._interval.record_failure()

    @property
    def is_under_way(self) -> bool:
        """Whether a save is in progress, or has been requested and not yet reported."""
        is_asked = self._request is not None and not self._request_is_left_out
        return is_asked or bool(self._under_way)

    def record(
        self,
        report: ShardWritten | Finalized | SaveFailed | SaveSkipped,
        now: float,
        *,
        other_tier_is_busy: bool = False,
    ) -> list[Effect]:
        """Record a worker's report about a save."""
        match report:
            case ShardWritten():
                return self._add_shard(report, now)
            case Finalized(checkpoint, _, size):
                return self._complete_save(
                    checkpoint, size, report.blocked_seconds, report.replaces
                )
            case SaveFailed():
                return self._record_failed(report, now)
            case SaveSkipped(checkpoint, _, writing):
                return self._record_skip(checkpoint, writing, other_tier_is_busy)

    def holds(self, after: int) -> bool:
        """Return whether there is a valid checkpoint of a step later than `after`."""
        return any(
            saved.step > after and saved.generation >= self._history_since for saved in self._usable
        )

    def failure(self, after: int) -> str | None:
        """Return the error of the last failed save, if it was for a step later than `after`.

        Saves that failed under an earlier plan are ignored.
        """
        checkpoint, reason = self._last_failure
        is_that = checkpoint.generation == self._generation and checkpoint.step > after
        return reason if is_that else None

    @property
    def fails_often(self) -> bool:
        """Whether checkpoint.alarm_after saves in a row have failed."""
        return self._failures >= self._settings.alarm_after

    def check(self, committed: int, now: float) -> list[Effect]:
        """Abandon the saves that have timed out, and request a new save if one is due.

        Call this only while all workers are training. `committed` is the latest committed step.
        """
        if not self.is_on:
            return []
        effects = self._give_up_late(committed, now)
        if self._settings.every_seconds == "auto" and (explained := self._interval.explain(now)):
            seconds, reason = explained
            effects.append(CheckpointIntervalEntry(seconds=round(seconds, 3), reason=reason))
        due = self._due(now)
        if due is None or self._request is not None:
            return effects
        if self._under_way:
            self._last_at = now
            return [*effects, *self._skip(max(self._under_way), "it is still being written")]
        return [*effects, self.ask(committed, due, now)]

    def ask(self, after: int, reason: str, now: float, *, last: bool = False) -> Effect:
        """Request a checkpoint of a step later than `after`. `last` marks the final save."""
        self._request = SaveRequested(self._generation, after, reason, last, now, self._tier)
        self._retry = None
        self._last_at = now
        self._request_is_left_out = False
        return Send(self._request)

    def ask_again(self, reason: str, now: float) -> Effect:
        """Request another attempt to save the job's last step."""
        checkpoint, _ = self._last_failure
        self._last_failure = INITIAL, ""
        self._newest_over = CheckpointId(checkpoint.step - 1, checkpoint.generation)
        return self.ask(checkpoint.step, reason, now, last=True)

    def take_over(
        self,
        written: Iterable[ShardWritten],
        requested: SaveRequested | None,
        finalized: Finalize | None,
        journaled: Journaled,
        failed_at: Collection[float],
        now: float,
    ) -> list[Effect]:
        """Restore from the store the save that was in progress when the last leader was lost."""
        self._interval.take_over(failed_at)
        shards = [report for report in written if report.checkpoint.generation == self._generation]
        newest = max((shard.checkpoint for shard in shards), default=INITIAL)
        effects: list[Effect] = []
        this_save = newest.step, newest.generation, self._tier
        complete = journaled.of(CheckpointEntry)
        given_up = journaled.of(CheckpointGivenUpEntry)
        if any((entry.step, entry.generation, entry.tier) == this_save for entry in complete):
            self._newest_over = newest
        elif any((entry.step, entry.generation, entry.tier) == this_save for entry in given_up):
            self._newest_over = newest
            self._last_failure = newest, "the previous leader abandoned the save"
        else:
            for shard in shards:
                # Any other worker has only written or abandoned the previous save.
                if shard.checkpoint == newest:
                    effects += self._add_shard(shard, now)
        if finalized is not None and finalized.checkpoint == newest:
            effects = []
        if requested is not None:
            self._last_at = requested.at
            if requested.generation == self._generation and requested.after >= newest.step:
                self._request = requested
        return effects

    def postpone(self, seconds: float) -> None:
        """Extend the saves' deadlines by the length of a store outage."""
        for save in self._under_way.values():
            save.began_at += seconds

    def _begin(self, checkpoint: CheckpointId, now: float) -> bool:
        """Mark a checkpoint save as in progress. Return False if that save is already over."""
        if checkpoint in self._under_way:
            return True
        if checkpoint.generation != self._generation or not self._newest_over.precedes(checkpoint):
            return False
        self._under_way[checkpoint] = _Save(now, set(self._placed))
        self._last_at = now
        self._retry = None
        self._skip_is_noted = False
        return True

    def _settle_request(self, checkpoint: CheckpointId) -> None:
        """Clear the pending request for a checkpoint, once its save has succeeded or failed."""
        request = self._request
        if request is not None and (request.after < checkpoint.step or request.last):
            self._request = None

    def _add_shard(self, shard: ShardWritten, now: float) -> list[Effect]:
        checkpoint = shard.checkpoint
        if not self._begin(checkpoint, now):
            return []
        self._settle_request(checkpoint)
        save = self._under_way[checkpoint]
        if shard.member not in save.awaited:
            return []
        save.awaited.remove(shard.member)
        save.weights_digest += shard.weights_digest
        save.stall_seconds = max(save.stall_seconds, shard.stall_seconds)
        save.seconds = max(save.seconds, shard.seconds)
        # Once there is another plan, the first rank does not finalize this checkpoint.
        if save.awaited or checkpoint.generation != self._generation:
            return []
        digest = save.weights_digest % 2**64
        sample = self._next_sample(checkpoint)
        return [
            Send(
                Finalize(checkpoint, digest, self._tier, self._left_out, self.pending_rerun, sample)
            )
        ]

    def _next_sample(self, checkpoint: CheckpointId) -> int | None:
        plan = self._plans.get(checkpoint.generation)
        return plan.first_of(checkpoint.step + 1) if plan else None

    def _complete_save(
        self,
        checkpoint: CheckpointId,
        size: int,
        blocked_seconds: float = 0.0,
        replaces: tuple[int, ...] = (),
    ) -> list[Effect]:
        if checkpoint in self._complete or checkpoint in self._excluded:
            return []
        save = self._end(checkpoint)
        if self.newest is not None and checkpoint.precedes(self.newest):
            # This save was abandoned, and may have been removed.
            return self._clean()
        self._complete.add(checkpoint)
        if (sample := self._next_sample(checkpoint)) is not None:
            self.next_samples[checkpoint] = sample
        self._failures = 0
        if save is not None:
            self._interval.record_save(checkpoint.step, save.stall_seconds)
        entry = CheckpointEntry(
            step=checkpoint.step,
            generation=checkpoint.generation,
            tier=self._tier,
            bytes=size,
            seconds=UNSET if save is None else save.seconds,
            stall_seconds=UNSET if save is None else save.stall_seconds,
            blocked_seconds=blocked_seconds or UNSET,
            replaces=replaces or UNSET,
        )
        return [entry, *self._clean()]

    def _end(self, checkpoint: CheckpointId) -> _Save | None:
        self._settle_request(checkpoint)
        if self._newest_over.precedes(checkpoint):
            self._newest_over = checkpoint
        return self._under_way.pop(checkpoint, None)

    def _record_failed(self, report: SaveFailed, now: float) -> list[Effect]:
        if not self._begin(report.checkpoint, now):
            return []
        return self._give_up(report.checkpoint, f"{report.member}: {report.reason}")

    def _give_up(self, checkpoint: CheckpointId, reason: str) -> list[Effect]:
        self._end(checkpoint)
        self._last_failure = checkpoint, reason
        return self._count_failure(checkpoint.step, checkpoint.generation, reason)

    def _give_up_late(self, committed: int, now: float) -> list[Effect]:
        """Abandon the saves and the save request that exceeded checkpoint.timeout_seconds."""
        timeout = self._settings.timeout_seconds
        effects = list[Effect]()
        for checkpoint, save in list(self._under_way.items()):
            if now - save.began_at >= timeout:
                late = (
                    f"{min(save.awaited)} has not written its shard"
                    if save.awaited
                    else "it is not finalized"
                )
                effects += self._give_up(checkpoint, f"{late} after {duration(timeout)}")
        request = self._request
        if request and committed > request.after + 1 and now - request.at >= timeout:
            self._request = None
            reason = f"no worker has written a shard after {duration(timeout)}"
            effects += self._count_failure(None, self._generation, reason)
        return effects

    def _count_failure(self, step: int | None, generation: int, reason: str) -> list[Effect]:
        """Count an abandoned save, and return its journal entries."""
        self._failures += 1
        entry = CheckpointGivenUpEntry(
            step=step,
            generation=generation,
            tier=self._tier,
            failures=self._failures,
            reason=reason,
        )
        return [entry, *self._alarm(reason)]

    def _alarm(self, reason: str) -> list[Effect]:
        if self._failures != self._settings.alarm_after:
            return []
        return [CheckpointAlarmEntry(tier=self._tier, failures=self._failures, reason=reason)]

    def _record_skip(
        self, checkpoint: CheckpointId, writing: int, other_tier_is_busy: bool
    ) -> list[Effect]:
        """Record that workers skipped a save because they were still writing the previous one.

        An explicitly requested save stays pending, and only its first skip is logged.
        """
        if self._under_way.pop(checkpoint, None) is None:
            # The save was requested, and not due by checkpoint.every_steps.
            self._request_is_left_out = True
        if other_tier_is_busy and not self.is_under_way:
            # The other tier's save does not replace this one, which follows when that is written.
            if self._request is None:
                self._retry = "the last due save had to wait for the other tier"
            return []
        if self._request is not None and self._skip_is_noted:
            return []
        self._skip_is_noted = True
        reason = f"{writing} of the workers are still writing the previous checkpoint"
        skipped = self._skip(checkpoint, reason)
        if self.is_under_way:
            return skipped
        # An abandoned save still occupies its writers, so each skipped save counts as a failure.
        self._failures += 1
        return [*skipped, *self._alarm(reason)]

    def _skip(self, checkpoint: CheckpointId, reason: str) -> list[Effect]:
        step, generation = checkpoint
        return [
            CheckpointSkippedEntry(step=step, generation=generation, tier=self._tier, reason=reason)
        ]

    def _due(self, now: float) -> str | None:
        """Return why a save is due now (a retry, or the time interval), or None if none is."""
        if self._retry is not None:
            return self._retry
        every = self._settings.every_seconds
        if every is None:
            return None
        seconds = self._interval.seconds(now) if every == "auto" else every
        if self._last_at is None:
            self._last_at = now
        if now - self._last_at < seconds:
            return None
        return f"the last save was {duration(seconds)} ago"
