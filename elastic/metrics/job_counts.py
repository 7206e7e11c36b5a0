"""The counters and histograms behind a job's Prometheus metrics. The module does no I/O."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from itertools import product

from everstep.elastic.metrics.series import (
    Durations,
    Example,
)
from everstep.elastic.protocol.journal.checkpoints import (
    CheckpointEntry,
)
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import FailureEntry
from everstep.elastic.protocol.journal.job import FilesWrittenLateEntry, RestartEntry, TookOverEntry
from everstep.elastic.protocol.journal.notices import TrainedNotice
from everstep.elastic.protocol.journal.recovery import (
    InPlaceFailedEntry,
    PlanEntry,
    RanksKeptEntry,
    TakenBackEntry,
)
from everstep.elastic.protocol.journal.training import (
    NonFiniteEntry,
    RollbackEntry,
    StepsCorruptEntry,
)
from everstep.elastic.protocol.plan import Action
from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.run_files.last_hour import MINUTE
from everstep.elastic.run_files.time_breakdown import RECOVERING, Recovery, State, StepLine
from everstep.health.events import RANK, FaultKind, Severity

STEP_BOUNDS = (0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250, 1000)
PHASE_BOUNDS = (0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 600)
RECOVERY_BOUNDS = tuple(sorted((*PHASE_BOUNDS, 7.5, 15, 20, 45, 90, 135, 200, 450, 900)))
"""A percentile is only as exact as its bucket is narrow, so from 5 s on each bound is at most 1.5
times the previous one."""
RETURN = "return"
"""The `kind` label of a recovery without a failure, such as when a GPU returns."""

# The reasons why committed steps are repeated.
NO_COPY = "no_copy"
ROLLBACK = "rollback"


@dataclass(slots=True)
class JobCounts:
    """What has been counted over the whole run."""

    stats: JobStats = field(default_factory=JobStats)
    state_seconds: dict[State, float] = field(default_factory=lambda: dict.fromkeys(State, 0.0))
    failures: dict[tuple[FaultKind, Severity], int] = field(
        default_factory=lambda: dict.fromkeys(product(FaultKind, Severity), 0)
    )
    newest: dict[tuple[str, ...], Example] = field(default_factory=dict)
    plans: dict[Action, int] = field(default_factory=lambda: dict.fromkeys(Action, 0))
    counted: Counter[str] = field(default_factory=Counter)
    lost: dict[tuple[int, str], int] = field(default_factory=dict)
    stall_seconds: float = 0.0
    steps: Durations = field(default_factory=lambda: Durations(STEP_BOUNDS))
    recoveries: dict[str, Durations] = field(
        default_factory=lambda: {kind: Durations(RECOVERY_BOUNDS) for kind in (*FaultKind, RETURN)}
    )
    phases: dict[State, Durations] = field(
        default_factory=lambda: {state: Durations(PHASE_BOUNDS) for state in RECOVERING}
    )
    degrees: set[int] = field(default_factory=set)
    newest_step_seconds: float | None = None
    _newest_step: tuple[int, int, float] = (-1, -1, 0.0)
    _known: set[str] = field(default_factory=set)
    _rolls_back: bool = False
    _highest: int = -1
    _blocked: dict[int, float] = field(default_factory=dict)
    _recovered: int = 0

    def add(self, entry: JournalEntry | StepLine) -> None:
        """Count a journal entry or a step line. Raises NewerJournal."""
        self.stats.add(entry)
        if isinstance(entry, JournalEntry):
            self._count(entry)
        else:
            self._count_step(entry)
        time_breakdown = self.stats.time_breakdown
        for state, seconds in time_breakdown.seconds().items():
            self.state_seconds[state] = max(self.state_seconds[state], seconds)
        for recovery in time_breakdown.recoveries[self._recovered :]:
            self._add_recovery(recovery)
        self._recovered = len(time_breakdown.recoveries)

    def _count_step(self, line: StepLine) -> None:
        self._time_step(line["generation"], line["step"], line["at"])
        # A repeated step counts once, because the next leader may not find its earlier line.
        if line["step"] > self._highest:
            self._highest = line["step"]
            self.steps.add(line["seconds"])
            self.counted["tokens"] += line["tokens"]
            self._block(line["step"], line.get("save_seconds", 0.0))

    def _time_step(self, generation: int, step: int, at: float) -> None:
        """Time the steps since the last one that was heard of, unless a recovery lies between."""
        last_generation, last_step, last_at = self._newest_step
        if at > last_at:
            self._newest_step = generation, step, at
            if generation == last_generation and step > last_step:
                self.newest_step_seconds = (at - last_at) / (step - last_step)

    def _block(self, step: int, seconds: float) -> None:
        """Count a step's wait for a save once, although its line and the journal both report it."""
        if seconds > (known := self._blocked.get(step, 0.0)):
            self.stall_seconds += seconds - known
            self._blocked[step] = seconds

    def _count(self, entry: JournalEntry) -> None:
        counted = self.counted
        match entry:
            case TrainedNotice():
                self._time_step(entry.generation, entry.step, entry.at)
            case RestartEntry():
                # Failure ids may be reused after a restart.
                self._known.clear()
            case FailureEntry():
                # Several entries may be about one failure.
                names = {entry.id, *(entry.same_as or ())}
                if names.isdisjoint(self._known):
                    kind = FaultKind(entry.kind), Severity(entry.severity)
                    self.failures[kind] += 1
                    self.newest[kind] = Example({"failure": entry.id}, 1.0, entry.at)
                self._known |= names
            case PlanEntry():
                self.plans[Action(entry.action)] += 1
                counted["steps redone"] += entry.redone
                counted["samples redone"] += entry.redone_samples
                self._lose(entry.generation, entry.lost_steps)
                self._rolls_back = False
                self.degrees |= {min(stages) for stages in entry.degrees}
            case TakenBackEntry():
                self._lose(entry.generation, entry.steps)
            case RanksKeptEntry():
                counted["kept ranks"] += entry.kept_ranks
                counted["warm_spare ranks"] += entry.warm_spares
                counted["new ranks"] += entry.ranks - entry.kept_ranks - entry.warm_spares
                counted["kept communicators"] += entry.kept_communicators
                counted["new communicators"] += entry.communicators - entry.kept_communicators
            case RollbackEntry() | StepsCorruptEntry():
                self._rolls_back = True
            case CheckpointEntry():
                self._block(entry.step + 1, entry.blocked_seconds or 0.0)
            case FilesWrittenLateEntry():
                counted[entry.event] += 1 + int(entry.seconds / MINUTE)
            case TookOverEntry() | NonFiniteEntry() | InPlaceFailedEntry():
                counted[entry.event] += 1

    def _lose(self, generation: int, steps: int) -> None:
        """Record how many committed steps the job must repeat after one recovery.

        The journal may report the number twice, in a `plan` entry and then in a `taken_back` entry.
        The larger number counts.
        """
        known = (key for key in self.lost if key[0] == generation)
        key = next(known, (generation, ROLLBACK if self._rolls_back else NO_COPY))
        self.lost[key] = max(steps, self.lost.get(key, 0))

    def _add_recovery(self, recovery: Recovery) -> None:
        kind = RETURN
        exemplar = None
        if recovery.failures:
            worst = max(recovery.failures, key=lambda failure: RANK[Severity(failure.severity)])
            kind = worst.kind
            exemplar = Example({"failure": worst.id}, recovery.total, recovery.ended_at)
        self.recoveries[kind].add(recovery.total, exemplar)
        for state in RECOVERING:
            if recovery.seconds[state]:
                self.phases[state].add(recovery.seconds[state])
