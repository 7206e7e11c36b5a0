"""A short record of each plan, launch and end of a run, with who has asked for it. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

import msgspec

from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.job import FinishEntry, RestartEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry, ResumedEntry, TakenBackEntry
from everstep.elastic.protocol.journal.requests import (
    DrainRequestedEntry,
    ScaledEntry,
    ScaleRequestedEntry,
    ScaleRevertedEntry,
    UpdateAppliedEntry,
    UpdateRefusedEntry,
    UpdateRequestedEntry,
    UpdateRevertedEntry,
    UpdateSkippedEntry,
    UserRequestEntry,
)
from everstep.elastic.protocol.journal.training import RollbackEntry
from everstep.elastic.protocol.plan import Action
from everstep.elastic.run_files.full_speed import FULL


class Cause(StrEnum):
    """What has made a run lose time."""

    FAILURES = "failures"
    QUEUE = "queue"
    OWN_CHANGES = "own_changes"


class TransitionKind(StrEnum):
    """What a run did at a transition."""

    PLAN = "plan"
    END = "end"
    VANISH = "vanish"
    """The launch has not recorded its end, so this has the time of its last sign of life."""
    RELAUNCH = "relaunch"


class Transition(msgspec.Struct, array_like=True):
    """A plan, an end or a relaunch."""

    at: float
    kind: TransitionKind
    cause: Cause | None = None
    """The cause unless an incident came first, or None if the journal names none."""
    generation: int = 0
    gpus: int = 0
    """The plan's size, which includes missing GPUs and no spares."""
    missing: float = 0.0
    """The fraction of the throughput that the plan lacks."""
    lost: dict[str, str | None] = {}
    """The UUIDs of the devices that had no worker at the plan."""
    is_reverted: bool = False
    """Whether the plan has tried a user's change, with which the job could not train."""


@dataclass(slots=True)
class Transitions:
    """The transitions of a run since its first plan."""

    all: list[Transition] = field(default_factory=list)
    rollbacks_by_user: list[float] = field(default_factory=list)
    """The times at which steps were taken back because of `everstep rollback`."""
    _asked: Cause | None = None
    _is_rolling_back: bool = False
    _is_stopping: bool = False
    _replicas: int = 0

    def add_plan(
        self, plan: PlanEntry, positions: int, workers: int, lost: Mapping[str, str | None]
    ) -> None:
        """Add a plan, with the UUIDs of the devices that are `lost`.

        The launch has had ranks at so many `positions`, and has `workers` GPUs with its spares.
        """
        cause = self._asked or (Cause.QUEUE if plan.action == Action.RESIZE else None)
        missing = 0.0 if plan.throughput >= FULL else 1.0 - plan.throughput
        gpus = positions or workers
        if missing and (not self.all or self.all[-1].kind is TransitionKind.RELAUNCH):
            # The journal has no positions for the GPUs that a launch has never had.
            gpus = max(
                gpus, min(workers, round(gpus / plan.throughput) if missing < 1 else workers)
            )
        elif missing and (plan.full_replicas or 0) == self._replicas:
            gpus = max(gpus, self.all[-1].gpus)
        self._replicas = plan.full_replicas or 0
        self.all.append(
            Transition(
                plan.at, TransitionKind.PLAN, cause, plan.generation, gpus, missing, dict(lost)
            )
        )
        self._asked = None

    def add(self, entry: JournalEntry, last_at: float) -> None:
        """Add any other journal entry. `last_at` is the time of the entry or step before it."""
        if not self.all:
            return
        match entry:
            case FinishEntry():
                self.all.append(Transition(entry.at, TransitionKind.END, _cause_of_end(entry)))
            case RestartEntry():
                if self.all[-1].kind is not TransitionKind.END:
                    # Unless an incident says that it was killed, it was told to end, and has saved.
                    at = min(max(last_at, entry.trained_at or 0.0), entry.at)
                    cause = Cause.OWN_CHANGES if self._is_stopping else Cause.QUEUE
                    self.all.append(Transition(at, TransitionKind.VANISH, cause))
                self.all.append(Transition(entry.at, TransitionKind.RELAUNCH))
                self._asked = None
                self._is_stopping = False
            case UserRequestEntry(command="stop"):
                self._is_stopping = True
            case RollbackEntry() if entry.request:
                self._asked = Cause.OWN_CHANGES
                self._is_rolling_back = True
            case TakenBackEntry() if self._is_rolling_back:
                self.rollbacks_by_user.append(entry.at)
            case ResumedEntry() if self._asked is None:
                self._is_rolling_back = False
            case (
                UpdateRequestedEntry(is_dry_run=False)
                | ScaleRequestedEntry()
                | UserRequestEntry(command="drain" | "drain --undo")
            ):
                self._asked = Cause.OWN_CHANGES
            case DrainRequestedEntry():
                self._asked = self._asked or Cause.QUEUE
            case UpdateRefusedEntry() | UpdateSkippedEntry():
                self._asked = None
            # A failure may have come between a request and its plan.
            case UpdateAppliedEntry() if not self._is_rolling_back:
                self._claim(entry.generation)
            case ScaledEntry() if entry.wanted:
                self._claim(entry.generation)
                self._asked = None
            case UpdateRevertedEntry():
                self._claim(entry.generation, is_reverted=True)
            case ScaleRevertedEntry():
                self._claim(entry.generation - 1, is_reverted=True)

    def _claim(self, generation: int, *, is_reverted: bool = False) -> None:
        """Note that a recent plan has carried out a user's request."""
        for transition in self.all[-2:]:
            if transition.generation == generation:
                transition.cause = Cause.OWN_CHANGES
                transition.is_reverted = is_reverted


def _cause_of_end(finish: FinishEntry) -> Cause | None:
    if finish.outcome == "completed":
        return None
    if finish.is_by_user:
        return Cause.OWN_CHANGES
    return Cause.QUEUE if finish.outcome in ("saved", "interrupted") else Cause.FAILURES
