"""The saves of a job in one tier: who has written, which checkpoints there are, when one is due.

Pure. Each placed worker writes its share and reports that; when the last one has, the first rank is
told to seal the checkpoint with its manifest, and reports that. Nobody waits for any of this.

A save that a worker cannot write, or that takes too long, is given up, and the next one is due as
if it had succeeded. A worker drops what it writes when it adopts a plan. So when all run a new
generation, the saves of earlier ones are given up, and another one is due at once.

What is in the folder of a checkpoint is never removed while somebody may write there. What is
older than the newest complete checkpoint goes, as all workers wrote a later share since. What is
left of a save that was given up goes once all workers wrote their shares or could not: otherwise
saves that fail would fill the disk.

Which checkpoints there are at the beginning, the leader finds out beside its work, as the location
may be slow. Only a job that cannot go on without them waits for that. What is on the disks of the
nodes is in the records of their agents; of that, only what the journal knows belongs to the job.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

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
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.health.formatting import duration
from everstep.ntp.layout.ranges import Range

NO_SAVES = CheckpointConfig(every_steps=None, every_seconds=None)
"""The settings of a job that saves nothing."""


@dataclass(slots=True)
class _Save:
    """A save under way, since its first share was written: `awaited` workers have not written.

    `finalized` are the shares that manifests on the nodes' disks name, and `sizes` has the bytes of
    the files in each node's folder.
    """

    began_at: float
    awaited: set[Member]
    weights_digest: int = 0
    stall_seconds: float = 0.0
    seconds: float = 0.0
    finalized: set[str] = field(default_factory=set)
    sizes: dict[str, int] = field(default_factory=dict)


class Saves:
    """The saves of a job with so many `workers` in one `tier`, for which the `settings` hold.

    `now` is a time of the job's clock, in seconds.

    `is_listed`: it is known which checkpoints there were before; `problem`: why not. No folder at
    the location is of a generation beyond `newest_generation`. `unsettled`: why the job ends with
    its next checkpoint, if a step is in doubt. `next_samples` are the first ones behind
    checkpoints, where steps have left some to others.
    """

    def __init__(
        self,
        settings: CheckpointConfig,
        workers: int,
        now: float,
        tier: Tier = Tier.SHARED,
    ) -> None:
        self.is_listed = not settings.is_on or tier is Tier.LOCAL
        self.problem: str | None = None
        self.newest_generation = 0
        self.unsettled: PendingRerunRecord | None = None
        self.next_samples: dict[CheckpointId, int] = {}
        self._plans: Mapping[int, Plan] = {}
        self._settings = settings
        self._tier = tier
        self._complete: set[CheckpointId] = set()
        self._excluded: set[CheckpointId] = set()
        self._ignored = frozenset(filter(None, map(checkpoint_id, settings.ignore)))
        # Generations that went back, each with the first step that was taken again.
        self._discarded_steps: set[tuple[int, int]] = set()
        # The workers of the newest plan, which save.
        self._placed: frozenset[Member] = frozenset()
        self._generation = 0
        self._left_out: tuple[Range, ...] = ()
        # That of the newest plan which went back to a checkpoint.
        self._history_since = 0
        self._under_way: dict[CheckpointId, _Save] = {}
        # The newest step whose save is due by steps, and the newest save that is over.
        self._newest_due = self._newest_over = INITIAL
        # The newest save of which a worker reported, and the workers that did not.
        self._reported: tuple[CheckpointId, set[Member]] = (INITIAL, set())
        self._last_failure: tuple[CheckpointId, str] = (INITIAL, "")
        self._failures = 0
        self._request: SaveRequested | None = None
        self._retry: str | None = None
        self._skip_is_noted = self._request_is_left_out = False
        self._last_at: float | None = None
        self._interval = SaveInterval(workers, now)

    @property
    def is_on(self) -> bool:
        """Whether the job saves checkpoints."""
        return self._settings.is_on

    @property
    def step_seconds(self) -> float:
        """How long a step takes; 0 before the first."""
        return self._interval.step_seconds

    def between_failures(self, now: float) -> float:
        """The seconds that are expected from one failure to the next."""
        return self._interval.between_failures(now)

    # Checkpoints.

    @property
    def newest(self) -> CheckpointId | None:
        """The checkpoint to go back to, if there is one."""
        return next(iter(newest_first(self._usable)), None)

    def newest_among(self, there: Collection[CheckpointId]) -> CheckpointId | None:
        """The newest of those that are there to which the job may go back."""
        return next(iter(newest_first(self._usable.intersection(there))), None)

    def newest_before(self, step: int) -> CheckpointId | None:
        """The newest one to go back to that has at most `step` steps."""
        known = (each for each in self._usable if each.step < step)
        return next(iter(newest_first(known)), None)

    def record_known(self, checkpoint: CheckpointId) -> None:
        """The journal says that this one was complete."""
        self._complete.add(checkpoint)

    @property
    def location_fails(self) -> str:
        """Why it is not known which checkpoints there are."""
        why = self.problem or "the location does not answer"
        return f"checkpoint.location ({self._settings.location}) cannot be read: {why}"

    def exclude(self, checkpoint: CheckpointId) -> bool:
        """Nobody can go on from this one. Returns whether that is news."""
        is_new = checkpoint not in self._excluded
        self._excluded.add(checkpoint)
        return is_new

    def is_excluded(self, checkpoint: CheckpointId) -> bool:
        """Whether a worker could not resume from this one."""
        return checkpoint in self._excluded

    def discard_steps(self, generation: int, step: int) -> None:
        """`generation` takes `step` and all after it again: what was saved of them before does not
        belong to the job's history any more."""
        self._discarded_steps.add((generation, step))

    @property
    def _usable(self) -> set[CheckpointId]:
        """The checkpoints that the job may go back to."""
        return {
            each
            for each in self._complete - self._excluded - self._ignored
            if not any(
                each.generation < generation and each.step >= step
                for generation, step in self._discarded_steps
            )
        }

    def record_found(self, found: CheckpointsFound) -> list[Effect]:
        """The leader has listed the location."""
        self.is_listed, self.problem = True, None
        self.next_samples |= found.next_samples
        for each in (*found.complete, *found.other):
            self.newest_generation = max(self.newest_generation, each.generation)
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
            # Nobody led when a worker reported it.
            effects += self._complete_save(checkpoint, found.complete[checkpoint])
        self._complete |= found.complete.keys()
        if not self._generation:
            # Nobody writes before the first plan: all that is not complete is left over.
            return refused + self._clean(CheckpointId(-1, self.newest_generation + 1))
        return refused + (effects or self._clean())

    def record_problem(self, problem: str) -> list[Effect]:
        """The leader cannot list the location, or not remove what need not be kept."""
        self.problem = problem
        return [CheckpointLocationFailsEntry(problem=problem)]

    def _clean(self, before: CheckpointId | None = None) -> list[Effect]:
        """Have those removed that need not be kept, and what is left of saves older than `before`,
        by default the newest checkpoint."""
        before = before or self.newest
        if before is None or not self.is_listed:
            # What is not known must not be taken for what is not kept.
            return []
        settings = self._settings
        usable = self._usable
        gone = set(surplus(usable, settings.keep, settings.keep_every))
        # What could not be read may be sound: it stays until there are enough newer ones.
        newest = newest_first(usable - gone)[: settings.keep]
        if len(newest) == settings.keep:
            useless = self._complete - usable - self._ignored
            gone |= {each for each in useless if each.precedes(newest[-1])}
        self._complete -= gone
        self.next_samples = {id: n for id, n in self.next_samples.items() if id not in gone}
        if self._tier is Tier.LOCAL:
            return [Send(RemoveOld(tuple(sorted(self._complete)), before))]
        return [CleanCheckpoints(self._ignored | self._complete, frozenset(gone), before)]

    def clean_after(self, checkpoint: CheckpointId, member: Member) -> list[Effect]:
        """A worker wrote its share, or could not: have removed what is left of a save that was
        given up, if that was the last one. No worker may save that step again."""
        newest, awaited = self._reported
        if newest.precedes(checkpoint):
            newest, awaited = self._reported = checkpoint, set(self._placed)
        if checkpoint != newest or member not in awaited:
            return []
        awaited.remove(member)
        if awaited or self._under_way or not self._failures or checkpoint in self._complete:
            return []
        return self._clean(CheckpointId(checkpoint.step + 1, checkpoint.generation))

    # Saves.

    def follow(self, plans: Mapping[int, Plan], placed: frozenset[Member]) -> None:
        """The newest of `plans` is published: from now on the workers that it places save."""
        self._generation, self._placed, self._plans = max(plans, default=0), placed, plans
        self._left_out = plans[self._generation].left_out if plans else ()
        self._history_since = max((n for n, plan in plans.items() if plan.rolls_back), default=0)

    def run(self) -> list[Effect]:
        """All workers run the newest plan, so they dropped what they wrote before."""
        if self._request is not None:
            self._retry = self._request.reason
            self._request = None
        effects: list[Effect] = []
        for checkpoint in sorted(self._under_way):
            if checkpoint.generation < self._generation:
                reason = f"generation {self._generation} began before it was complete"
                effects += self._give_up(checkpoint, reason)
                if self._settings.retry_after_failure:
                    self._retry = f"that of step {checkpoint.step} was interrupted"
        return effects

    def record_step(self, report: StepDone, now: float) -> None:
        """A worker committed a step, and saves it if that is due by steps."""
        self._interval.record_step(report)
        every = self._settings.every_steps
        if every is None or (report.step + 1) % every:
            return
        saved = CheckpointId(report.step, report.generation)
        if self._newest_due.precedes(saved):
            self._newest_due = saved
            self._begin(saved, now)

    def record_parts(self, parts: Iterable[LocalCheckpoint]) -> list[Effect]:
        """The disk of a node has these parts: a checkpoint is complete once nodes have all shares
        of it."""
        effects: list[Effect] = []
        for part in parts:
            save = self._under_way.get(part.checkpoint)
            if save is not None:
                save.finalized.update(part.shares)
                save.sizes[part.folder] = part.size
                if len(save.finalized) == part.total:
                    effects += self._complete_save(part.checkpoint, sum(save.sizes.values()))
        return effects

    def record_failure(self) -> None:
        """A failure interrupted the job."""
        self._interval.record_failure()

    @property
    def is_under_way(self) -> bool:
        """Whether a save is, also one that was asked for and of which no worker reported yet."""
        is_asked = self._request is not None and not self._request_is_left_out
        return is_asked or bool(self._under_way)

    def record(
        self,
        report: ShardWritten | Finalized | SaveFailed | SaveSkipped,
        now: float,
        *,
        beside_others: bool = False,
    ) -> list[Effect]:
        """A worker reports of a save. `beside_others`: one of another tier is under way."""
        match report:
            case ShardWritten():
                return self._add_share(report, now)
            case Finalized(checkpoint, _, size):
                return self._complete_save(checkpoint, size)
            case SaveFailed(checkpoint, member, reason):
                is_known = self._begin(checkpoint, now)
                return self._give_up(checkpoint, f"{member}: {reason}") if is_known else []
            case SaveSkipped(checkpoint, _, writing):
                return self._record_skip(checkpoint, writing, beside_others)

    def holds(self, after: int) -> bool:
        """Whether there is a checkpoint of a step behind `after` that was not taken back."""
        return any(
            each.step > after and each.generation >= self._history_since for each in self._usable
        )

    def failure(self, after: int) -> str | None:
        """Why the newest plan's workers could not save a step behind `after`, if they tried."""
        checkpoint, reason = self._last_failure
        is_that = checkpoint.generation == self._generation and checkpoint.step > after
        return reason if is_that else None

    @property
    def fails_often(self) -> bool:
        """Whether as many saves in a row failed as are an alarm."""
        return self._failures >= self._settings.alarm_after

    def check(self, committed: int, now: float) -> list[Effect]:
        """All workers run, and step `committed` is the newest: give up what takes too long, and ask
        for a save that is due."""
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
        """Have the workers save a step behind `after`; `last`: the job ends with it."""
        self._request = SaveRequested(self._generation, after, reason, last, now, self._tier)
        self._retry, self._last_at, self._request_is_left_out = None, now, False
        return Send(self._request)

    def ask_again(self, reason: str, now: float) -> Effect:
        """The last step could not be saved, and no other follows: have the workers try again."""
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
        """Go on where another controller was lost: with each worker's newest share, and with the
        newest orders."""
        self._interval.take_over(failed_at)
        shares = [each for each in written if each.checkpoint.generation == self._generation]
        newest = max((share.checkpoint for share in shares), default=INITIAL)
        effects: list[Effect] = []
        this_save = newest.step, newest.generation, self._tier
        complete, given_up = (
            journaled.of(CheckpointEntry),
            journaled.of(CheckpointGivenUpEntry),
        )
        if any((entry.step, entry.generation, entry.tier) == this_save for entry in complete):
            self._newest_over = newest
        elif any((entry.step, entry.generation, entry.tier) == this_save for entry in given_up):
            self._newest_over = newest
            self._last_failure = newest, "another controller gave it up"
        else:
            for share in shares:
                # One that did not write the newest had written, or given up, the one before.
                if share.checkpoint == newest:
                    effects += self._add_share(share, now)
        if finalized is not None and finalized.checkpoint == newest:
            effects = []
        if requested is not None:
            self._last_at = requested.at
            if requested.generation == self._generation and requested.after >= newest.step:
                self._request = requested
        return effects

    def postpone(self, seconds: float) -> None:
        """No report could arrive for so many seconds."""
        for save in self._under_way.values():
            save.began_at += seconds

    def _begin(self, checkpoint: CheckpointId, now: float) -> bool:
        """A save is under way, as its step or a report tells; False: it is over already."""
        if checkpoint in self._under_way:
            return True
        if checkpoint.generation != self._generation or not self._newest_over.precedes(checkpoint):
            return False
        self._under_way[checkpoint] = _Save(now, set(self._placed))
        self._last_at, self._retry, self._skip_is_noted = now, None, False
        return True

    def _settle_request(self, checkpoint: CheckpointId) -> None:
        """Workers wrote what they were asked for, or could not."""
        request = self._request
        if request is not None and (request.after < checkpoint.step or request.last):
            self._request = None

    def _add_share(self, share: ShardWritten, now: float) -> list[Effect]:
        checkpoint = share.checkpoint
        if not self._begin(checkpoint, now):
            return []
        self._settle_request(checkpoint)
        save = self._under_way[checkpoint]
        if share.member not in save.awaited:
            return []
        save.awaited.remove(share.member)
        save.weights_digest += share.weights_digest
        save.stall_seconds = max(save.stall_seconds, share.stall_seconds)
        save.seconds = max(save.seconds, share.seconds)
        # Once there is another plan, the first rank does not seal this one any more.
        if save.awaited or checkpoint.generation != self._generation:
            return []
        digest, sample = save.weights_digest % 2**64, self._next_sample(checkpoint)
        return [
            Send(Finalize(checkpoint, digest, self._tier, self._left_out, self.unsettled, sample))
        ]

    def _next_sample(self, checkpoint: CheckpointId) -> int | None:
        plan = self._plans.get(checkpoint.generation)
        return plan.first_of(checkpoint.step + 1) if plan else None

    def _complete_save(self, checkpoint: CheckpointId, size: int) -> list[Effect]:
        if checkpoint in self._complete or checkpoint in self._excluded:
            return []
        save = self._end(checkpoint)
        if self.newest is not None and checkpoint.precedes(self.newest):
            # It was given up, and may have been removed.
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
        )
        return [entry, *self._clean()]

    def _end(self, checkpoint: CheckpointId) -> _Save | None:
        self._settle_request(checkpoint)
        if self._newest_over.precedes(checkpoint):
            self._newest_over = checkpoint
        return self._under_way.pop(checkpoint, None)

    def _give_up(self, checkpoint: CheckpointId, reason: str) -> list[Effect]:
        self._end(checkpoint)
        self._last_failure = checkpoint, reason
        return self._count_failure(checkpoint.step, checkpoint.generation, reason)

    def _give_up_late(self, committed: int, now: float) -> list[Effect]:
        """Give up what takes longer than it may."""
        timeout, effects = self._settings.timeout_seconds, list[Effect]()
        for checkpoint, save in list(self._under_way.items()):
            if now - save.began_at >= timeout:
                late = (
                    f"{min(save.awaited)} has not written" if save.awaited else "it is not sealed"
                )
                effects += self._give_up(checkpoint, f"{late} after {duration(timeout)}")
        request = self._request
        if request and committed > request.after + 1 and now - request.at >= timeout:
            self._request = None
            reason = f"no worker has written after {duration(timeout)}"
            effects += self._count_failure(None, self._generation, reason)
        return effects

    def _count_failure(self, step: int | None, generation: int, reason: str) -> list[Effect]:
        """A save was given up; `failures` counts those in a row."""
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
        self, checkpoint: CheckpointId, writing: int, beside_others: bool
    ) -> list[Effect]:
        """Workers left a save out; one that was asked for stays wanted, and is noted once."""
        if self._under_way.pop(checkpoint, None) is None:
            # It is not due by steps.
            self._request_is_left_out = True
        if beside_others and not self.is_under_way:
            # That one did not take the place of this one, which follows as soon as it is written.
            if self._request is None:
                self._retry = "the last one that was due had to wait"
            return []
        if self._request is not None and self._skip_is_noted:
            return []
        self._skip_is_noted = True
        reason = f"{writing} of the workers still write the one before"
        skipped = self._skip(checkpoint, reason)
        if self.is_under_way:
            return skipped
        # One that was given up keeps its writers busy: that is a failure of each one after it.
        self._failures += 1
        return [*skipped, *self._alarm(reason)]

    def _skip(self, checkpoint: CheckpointId, reason: str) -> list[Effect]:
        step, generation = checkpoint
        return [
            CheckpointSkippedEntry(step=step, generation=generation, tier=self._tier, reason=reason)
        ]

    def _due(self, now: float) -> str | None:
        """Why a save is due that does not follow from the step; None: none is."""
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
        return f"the last one was {duration(seconds)} ago"
