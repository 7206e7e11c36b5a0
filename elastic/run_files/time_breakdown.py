"""The time breakdown of a run: its seconds in each state, from the journal and the step lines.

Every second since the launch belongs to exactly one state, so the states add up to the wall time.
Every view of a run takes its times from here, so that no two disagree. The module does no I/O.

Time is settled (assigned to states) from commit to commit. In between, journal entries leave marks,
each of which says that the job entered a state at some time. Entries are written later than the
events that they describe, so a commit is settled only when the next one is known. By then all marks
of its interval have arrived, in whatever order.

Apart from validation, the remaining time between two commits is work. The part of it that the step
would take at full speed is productive (`elastic.run_files.full_speed`). The rest is the cost of
missing GPUs or of slowness. Work that a failure or a rollback discarded counts as redo. Full speed
is measured for each workload (`elastic.run_files.workloads`).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import accumulate
from operator import itemgetter, sub
from typing import Any, NamedTuple

from everstep.elastic.planning.protection import has_hooks
from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry, SnapshotIntervalEntry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import FailureEntry
from everstep.elastic.protocol.journal.job import (
    FinishEntry,
    RestartEntry,
    StartEntry,
    TookOverEntry,
)
from everstep.elastic.protocol.journal.recovery import (
    PhaseDoneEntry,
    PlanEntry,
    QuiesceEntry,
    ResumedEntry,
    TakenBackEntry,
)
from everstep.elastic.protocol.journal.requests import UpdateAppliedEntry
from everstep.elastic.protocol.journal.training import (
    RollbackEntry,
    UserCodeReturnedEntry,
    UserCodeSlowEntry,
)
from everstep.elastic.run_files.full_speed import FullSpeed, Strength
from everstep.elastic.run_files.speed_record import Slowdown
from everstep.elastic.run_files.step_seconds import StepSeconds
from everstep.elastic.run_files.timeline import Period, Timeline, extend
from everstep.elastic.run_files.workloads import Workload, Workloads

StepLine = Mapping[str, Any]
"""A line of steps.jsonl."""
WARM_STEPS = 5
"""The number of initial step time measurements after each of which earlier, slower steps are
reclassified as warm-up."""
LATE_STEPS = 2.0
"""The number of snapshot intervals between running a step and committing it."""


class State(StrEnum):
    """The activity on which a second of the run was spent."""

    PRODUCTIVE = "productive"
    """The time that the committed steps would have taken at full speed, which is the goodput."""
    DEGRADED = "degraded"
    """The extra time that steps took because GPUs were missing."""
    SLOW = "slow"
    """The extra time that steps took although all GPUs were present."""
    REDO = "redo"
    """The time of work that was discarded."""
    DETECT = "detect"
    QUIESCE = "quiesce"
    PLAN = "plan"
    REBUILD = "rebuild"
    RESHARD = "reshard"
    RESUME = "resume"
    CHECKPOINT = "checkpoint"
    """The time for which a save blocked training."""
    STARTUP = "startup"
    HALTED = "halted"
    VALIDATION = "validation"
    DATA = "waiting_for_data"
    """The time of waits for data that were long enough to cause a warning."""


WORK = State.PRODUCTIVE
"""The provisional category of time in which the job works on a step."""
WORTH = (State.PRODUCTIVE, State.DEGRADED, State.SLOW)
"""The categories into which the time spent on a committed step is divided."""
RECOVERING = (
    State.DETECT,
    State.QUIESCE,
    State.PLAN,
    State.REBUILD,
    State.RESHARD,
    State.RESUME,
)
_PAUSED = (*RECOVERING, State.STARTUP, State.HALTED)
_AFTER_PHASE = {
    "quiesce": State.PLAN,
    "rebuild": State.RESHARD,
    "reshard": State.RESUME,
    "resume": WORK,
}


class _Mark(NamedTuple):
    """A record that the job switched to an activity (`state`), such as recovery, at time `at`.

    If a new plan caused the switch, `discards` says whether the preceding work was lost.
    """

    at: float
    state: State
    discards: bool | None = None


class _Commit(NamedTuple):
    """A finished step whose time has not been classified (as training, recovery and so on) yet.

    A `step` of None marks the end of the run. `rest` then says how to classify the training time
    after the last finished step.
    """

    at: float
    step: int | None
    strength: Strength = Strength()
    workload: Workload = Workload()
    rest: State = State.REDO
    valid_seconds: float = 0.0
    save_seconds: float = 0.0
    generation: float = math.inf


@dataclass(frozen=True, slots=True)
class Recovery:
    """One recovery of the job, measured from the last step before it to the first step after it.

    `failures` has the failures that it handled, and is empty if, for example, a GPU only returned.
    """

    failures: tuple[FailureEntry, ...]
    ended_at: float
    seconds: Mapping[State, float]

    @property
    def total(self) -> float:
        """The seconds for which the recovery paused training."""
        return sum(self.seconds[state] for state in RECOVERING)


@dataclass(slots=True)
class TimeBreakdown:
    """The seconds that one run has spent on each activity (`State`).

    `add` takes journal entries and step lines in the order in which they were written. A line may
    arrive `late_steps` steps after its step, even after the entries of a later recovery.
    """

    recoveries: list[Recovery] = field(default_factory=list)
    timeline: Timeline = field(default_factory=Timeline)
    late_steps: float = 0.0
    usual_seconds: float = 0.0
    """The latest median time of a step with all GPUs, or 0 before the first such step."""
    _totals: dict[State, float] = field(default_factory=lambda: dict.fromkeys(State, 0.0))
    _settled_to: float = math.nan
    _launched_at: float = math.inf
    _state: State = State.STARTUP
    _marks: list[_Mark] = field(default_factory=list)
    _next: _Commit | None = None
    _last_at: float = -math.inf
    _is_over: bool = False
    _sees_steps: bool = True
    _is_in_user_code: bool = False
    # The generation that a rollback or a skip has ended, until a later one commits a step.
    _abandoned: int = 0
    _failures: list[FailureEntry] = field(default_factory=list)
    # The saves, by the step that waited for them.
    _saves: dict[int, CheckpointEntry] = field(default_factory=dict)
    _workloads: Workloads = field(default_factory=Workloads)
    # The steps from this one on have the current workload.
    _first_step: int = 0
    # Each committed step's seconds in the WORTH states.
    _worth: dict[State, StepSeconds] = field(
        default_factory=lambda: {state: StepSeconds() for state in WORTH}
    )

    @property
    def _has_begun(self) -> bool:
        """Whether the run has had a plan."""
        return not math.isnan(self._settled_to)

    @property
    def _speed(self) -> FullSpeed:
        return self._workloads.speed

    @property
    def full_speed_seconds(self) -> float | None:
        """The time of a step of the current workload at full speed, once one is measured."""
        return self._speed.seconds if self._speed.steps else None

    @property
    def slowdown(self) -> Slowdown | None:
        """The slowdown of the latest steps, if they had one."""
        return self._speed.slowdown

    def seconds(self, now: float | None = None) -> dict[State, float]:
        """Return the seconds that the job has spent on each activity, such as training or recovery.

        The totals run until `now`, or without `now` until the end of the second-to-last step.
        """
        totals = dict(self._totals)
        if now is None or not self._has_begun or self._is_over:
            return totals
        until = max(now, self._settled_to)
        spans, _ = self._spans(until)
        work = sum(seconds for state, seconds in spans if state is WORK)
        for state, seconds in spans:
            totals[state] += seconds if state is not WORK else 0.0
        unsettled = self.late_steps + (1 if self._next is None else 2)
        strength = self._next.strength if self._next is not None else Strength()
        productive = min(work * strength.throughput, unsettled * self._speed.seconds)
        totals[State.PRODUCTIVE] += productive
        totals[State.SLOW if strength.has_all else State.DEGRADED] += work - productive
        return totals

    def pauses(self, now: float) -> list[Period]:
        """Return the timeline's pauses, and those since the last settled step until `now`."""
        pauses = list(self.timeline.pauses)
        if self._has_begun and not self._is_over and self._sees_steps:
            for state, period in self._periods(self._spans(max(now, self._settled_to))[0]):
                if state in _PAUSED:
                    extend(pauses, period)
        return pauses

    def add(self, entry: JournalEntry | StepLine) -> None:
        """Account for a journal entry or a step line."""
        if not isinstance(entry, JournalEntry):
            self._commit(entry)
            self._last_at = max(self._last_at, entry["at"])
            return
        if isinstance(entry, StartEntry | RestartEntry):
            self._sees_steps = has_hooks(entry)
            self._workloads.start(entry)
        if not self._sees_steps:
            # Without steps, nothing tells productive time from lost time.
            return
        match entry:
            case PlanEntry():
                self._plan(entry)
            case FailureEntry() if entry.placed and entry.member is not None:
                self._failures.append(entry)
                if entry.fault_at is not None:
                    self._marks.append(_Mark(entry.fault_at, State.DETECT))
                self._marks.append(_Mark(entry.detected_at, State.QUIESCE))
            case QuiesceEntry() if not self._is_in_user_code:
                # Otherwise the workers cannot stop before the slow one has returned.
                self._marks.append(_Mark(entry.at, State.QUIESCE))
            case PhaseDoneEntry():
                self._marks.append(_Mark(entry.done_at, _AFTER_PHASE[entry.phase]))
            case UserCodeSlowEntry():
                self._marks.append(_Mark(entry.began_at, State.DATA))
                self._is_in_user_code = True
            case UserCodeReturnedEntry(ended_at=at) | TookOverEntry(at=at) if self._is_in_user_code:
                # A new leader reports again any user code that is still slow.
                self._marks.append(_Mark(at, WORK))
                self._is_in_user_code = False
            case CheckpointEntry():
                # A step is saved after its commit, so it is the next step that waits.
                if entry.blocked_seconds and entry.step + 1 >= self._worth[WORK].stop:
                    self._saves[entry.step + 1] = entry
            case UpdateAppliedEntry():
                self._workloads.update(entry)
            case RollbackEntry():
                self._abandoned = entry.generation
            case TakenBackEntry():
                self._discard_steps(entry.step)
                if entry.steps:
                    self.timeline.discard(entry.step, entry.at, self.usual_seconds)
            case ResumedEntry():
                self.timeline.resumed = entry.step, entry.at
            case SnapshotIntervalEntry():
                self.late_steps = LATE_STEPS * entry.steps
            case RestartEntry() if self._has_begun:
                # The lines of a killed launch's last steps are gone, but their time was no gap.
                self._last_at = max(self._last_at, entry.end_of_previous(self._last_at))
                self._start_again(entry.at)
            case FinishEntry() if self._has_begun:
                # After its last step, a job waits for the final checkpoint.
                is_saved = entry.outcome in ("completed", "saved")
                rest = State.CHECKPOINT if is_saved else State.REDO
                self._settle_next(_Commit(entry.at, None, rest=rest))
                self._settle_next(None)
                self._is_over = True
            case StartEntry() | FinishEntry():
                # A launch that ended without any plan does not count.
                self._launched_at = entry.at if isinstance(entry, StartEntry) else math.inf
        self._last_at = max(self._last_at, entry.at)

    def add_steps(self, lines: Sequence[Any]) -> None:
        """Add a batch of step lines from `RunReader.batches`, much faster than `add` would."""
        self._last_at = max(self._last_at, lines[-1]["at"])
        for index, line in enumerate(lines):
            before = self._next
            if index and before and before.step == line["step"] - 1 and self._is_plain(before):
                last = self._commit_of(lines[-1])
                # Batch ramps never revert, so the steps between have this workload too.
                is_alike = (last.workload, last.strength) == (before.workload, before.strength)
                if is_alike and not self._workloads.varies(line["generation"]):
                    self._settle_work(
                        [earlier.at for earlier in lines[index - 1 : -1]], before.strength
                    )
                    self._next = last
                    return
            self._commit(line)

    # Entries.

    def _plan(self, plan: PlanEntry) -> None:
        self._workloads.add_plan(plan)
        self.late_steps = LATE_STEPS if plan.snapshot_copies else 0.0
        if not self._has_begun:
            self._settled_to = min(self._launched_at, plan.at)
            self.timeline.committed_at = plan.at
        # A restore also discards the work of earlier steps, whose lines are gone.
        discards = plan.redone or plan.action == "RESTORE" or bool(self._abandoned)
        self._marks.append(_Mark(plan.at, State.REBUILD, discards))

    def _commit(self, line: StepLine) -> None:
        step = line["step"]
        last = self._next.step if self._next is not None else None
        if not self._has_begun or step <= (
            last if last is not None else self._worth[WORK].stop - 1
        ):
            return
        if line["generation"] > self._abandoned:
            self._abandoned = 0
        self._settle_next(self._commit_of(line))

    def _commit_of(self, line: StepLine) -> _Commit:
        strength, workload = self._workloads.of_step(line)
        return _Commit(
            line["at"],
            line["step"],
            strength,
            workload,
            valid_seconds=line.get("valid_seconds", 0.0),
            save_seconds=line.get("save_seconds", 0.0),
            generation=line["generation"],
        )

    def _start_again(self, at: float) -> None:
        """Account for a relaunch of the job, even if the previous launch never logged its end."""
        if not self._is_over:
            self._settle_next(None)
            self._marks.append(_Mark(self._last_at, State.HALTED))
            self._settle(_Commit(at, None))
        else:
            self._totals[State.HALTED] += max(0.0, at - self._settled_to)
            extend(self.timeline.pauses, Period(self._settled_to, at))
            self._settled_to = max(at, self._settled_to)
        self._is_over = False
        self._workloads.forget_batch()
        self._marks.clear()
        self._saves.clear()
        self._state = State.STARTUP

    def _discard_steps(self, step: int) -> None:
        """Reclassify the time of `step` and all later steps as redone work, after a rollback."""
        self._settle_next(None)
        for state, worth in self._worth.items():
            lost = worth.cut(step)
            self._totals[state] -= lost
            self._totals[State.REDO] += lost
        self._first_step = min(self._first_step, step)

    # Settling.

    def _settle_next(self, following: _Commit | None) -> None:
        """Classify the previous step's time, now that the `following` step has finished.

        Classification lags by one step, because journal entries about the latest step may still
        arrive.
        """
        if self._next is not None:
            self._settle(self._next)
        self._next = following

    def _settle(self, commit: _Commit) -> None:
        """Classify the time up to the end of this step as training, recovery, startup and so on."""
        until = max(commit.at, self._settled_to)
        if self.late_steps and commit.step is not None and commit.at < self._settled_to:
            # A snapshot carried this step over from the previous start, whose time is settled.
            return
        if self._is_plain(commit):
            self._settle_work((until,), commit.strength)
            return
        if commit.step is not None and commit.workload != self._workloads.current:
            self._workloads.use(commit.workload)
            self._first_step = commit.step
        measured = self._speed.steps
        spans, state = self._spans(until)
        if commit.step is not None and state in RECOVERING:
            # The job was told to stop, but finished this step first.
            spans = _finished(spans)
        self._state = WORK if state is State.STARTUP and commit.step is not None else state
        seconds = dict.fromkeys(self._totals, 0.0)
        for spent_on, length in self._divided(spans, commit):
            seconds[spent_on] += length
            self._totals[spent_on] += length
        self._note_periods(spans, seconds, commit)
        if any(seconds[spent_on] for spent_on in RECOVERING):
            answered = [failure for failure in self._failures if failure.detected_at <= until]
            self._failures = [failure for failure in self._failures if failure.detected_at > until]
            self.recoveries.append(Recovery(tuple(answered), until, seconds))
        self._marks = [mark for mark in self._marks if mark.at > until]
        self._settled_to = until
        if commit.step is not None:
            for spent_on, worth in self._worth.items():
                worth.extend(commit.step, [seconds[spent_on]])
            self.timeline.commit(commit.step, [until])
        if measured < self._speed.steps <= WARM_STEPS:
            self._take_out_warm_up()

    def _periods(self, spans: Iterable[tuple[State, float]]) -> Iterator[tuple[State, Period]]:
        """Yield the spans since the last settled step with their times."""
        at = self._settled_to
        for state, seconds in spans:
            yield state, Period(at, at := at + seconds)

    def _note_periods(
        self, spans: Sequence[tuple[State, float]], seconds: Mapping[State, float], commit: _Commit
    ) -> None:
        """Note in the timeline when the `seconds` that these spans have lost were spent."""
        periods = list(self._periods(spans))
        for state, period in periods:
            if state in _PAUSED:
                extend(self.timeline.pauses, period)
        is_last_lost = commit.step is None and commit.rest is State.REDO
        dropped = [it for state, it in periods[: None if is_last_lost else -1] if state is WORK]
        if seconds[State.REDO] and (length := sum(it.end - it.start for it in dropped)):
            share = min(1.0, seconds[State.REDO] / length)
            self.timeline.interrupted += [it._replace(share=share) for it in dropped]
        _, (start, end, _) = periods[-1]
        if end > start and not commit.strength.has_all:
            share = min(1.0, seconds[State.DEGRADED] / (end - start))
            extend(self.timeline.reduced, Period(start, end, share))

    def _take_out_warm_up(self) -> None:
        """Reclassify the warm-up overhead of the first steps from productive to slow time.

        The normal step time was not known when those steps ran, and they may have compiled kernels.
        """
        for step, seconds in self._worth[WORK].since(self._first_step):
            moved = -self._worth[WORK].change(step, -max(0.0, seconds - self._speed.seconds))
            self._totals[WORK] -= moved
            self._totals[State.SLOW] += moved
            self._worth[State.SLOW].change(step, moved)

    def _is_plain(self, commit: _Commit) -> bool:
        """Return whether this is simply the next training step, with no pause or event before it.

        That is true of nearly all steps.
        """
        is_next = self._state is WORK and commit.step == self._worth[WORK].stop
        is_known = commit.workload == self._workloads.current and self._speed.steps >= WARM_STEPS
        pauses = commit.valid_seconds or commit.save_seconds
        return is_next and is_known and not self._marks and not pauses

    def _measure(self, work: Sequence[float], strength: Strength) -> list[float]:
        """Record the durations of uninterrupted steps, and return their times at full speed."""
        productive = self._speed.add(work, strength)
        self.usual_seconds = self._speed.measured.value or self.usual_seconds
        return productive

    def _settle_work(self, commits: Iterable[float], strength: Strength) -> None:
        """Split the time of consecutive, uninterrupted steps into productive and lost time.

        `commits` has the time at which each step ended.
        """
        times = [self._settled_to, *commits]
        if times != sorted(times):
            times = list(accumulate(times, max))
        work = list(map(sub, times[1:], times))
        productive = self._measure(work, strength)
        rest = list(map(sub, work, productive))
        none = [0.0] * len(work)
        degraded, slow = (none, rest) if strength.has_all else (rest, none)
        self.timeline.commit(self._worth[WORK].stop, times[1:])
        if not strength.has_all and times[-1] > times[0]:
            share = sum(rest) / (times[-1] - times[0])
            extend(self.timeline.reduced, Period(times[0], times[-1], share))
        for state, seconds in zip(WORTH, (productive, degraded, slow), strict=True):
            self._totals[state] += sum(seconds)
            self._worth[state].extend(self._worth[state].stop, seconds)
        self._settled_to = times[-1]

    def _spans(self, until: float) -> tuple[list[tuple[State, float]], State]:
        """Split the time since the last finished step into (activity, seconds) intervals.

        Also returns the job's activity at the time `until`, where the intervals end.
        """
        spans: list[tuple[State, float]] = []
        state = self._state
        since = self._settled_to
        for mark in sorted(self._marks, key=itemgetter(0)):
            if mark.at > until:
                break
            if state is State.STARTUP and mark.state is not WORK:
                continue
            if mark.at > since:
                spans.append((state, mark.at - since))
                since = mark.at
            state = mark.state
        spans.append((state, until - since))
        return spans, state

    def _take_earlier_save(self, commit: _Commit) -> float:
        """Return the seconds of a save between the last settled step and a recovery or the end."""
        save = self._saves.pop(self._worth[WORK].stop, None)
        if save is None or save.generation >= commit.generation:
            return 0.0
        return save.blocked_seconds or 0.0

    def _divided(
        self, spans: Sequence[tuple[State, float]], commit: _Commit
    ) -> Iterator[tuple[State, float]]:
        """Yield (activity, seconds) spans, with training split into productive and lost time."""
        *before, (last, length) = spans
        yield from (span for span in spans if span[0] is not WORK)
        interrupted = sum(seconds for state, seconds in before if state is WORK)
        work = length if last is WORK else 0.0
        saved = self._take_earlier_save(commit)
        yield State.CHECKPOINT, min(interrupted, saved)
        interrupted = max(0.0, interrupted - saved)
        if commit.step is None:
            yield State.REDO, interrupted
            yield commit.rest, work
            return
        plans = ((m.at, m.discards) for m in self._marks if m.discards is not None)
        _, discards = max((plan for plan in plans if plan[0] <= commit.at), default=(0.0, False))
        if discards:
            yield State.REDO, interrupted
        else:
            work += interrupted
        yield State.VALIDATION, min(work, commit.valid_seconds)
        work = max(0.0, work - commit.valid_seconds)
        # A snapshot may have carried the time of the earlier save into this step's line.
        saving = min(work, max(0.0, commit.save_seconds - saved))
        yield State.CHECKPOINT, saving
        work -= saving
        if not before:
            self._measure((work,), commit.strength)
        productive = self._speed.productive(work, commit.strength)
        yield State.PRODUCTIVE, productive
        yield (State.SLOW if commit.strength.has_all else State.DEGRADED), work - productive


def goodput(seconds: Mapping[State, float]) -> float | None:
    """Return the productive time divided by the wall time, or None if no time has passed.

    The productive time is what the committed steps would have taken at the job's full speed.
    """
    total = sum(seconds.values())
    # Within a time window, a rollback may discard more work than was done.
    return round(max(0.0, seconds[State.PRODUCTIVE]) / total, 4) if total > 0 else None


def _finished(spans: Sequence[tuple[State, float]]) -> list[tuple[State, float]]:
    """Count everything from the start of the last training interval onward as training time.

    This is for a step that finished although the job had been told to stop. `spans` has the step's
    intervals, as (activity, seconds) pairs.
    """
    last = max((index for index, span in enumerate(spans) if span[0] is WORK), default=0)
    return [*spans[:last], (WORK, sum(seconds for _, seconds in spans[last:]))]
