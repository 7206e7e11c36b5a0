"""Finds the steps that a run has repeated or abandoned, which the report's charts shade.

A recovery *repeats* steps to get the same results again. A rollback, or a start from an earlier
checkpoint, *abandons* them, and with them the incidents that happened there. Only the journal knows
either, because steps.jsonl keeps just the latest line of each step.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.job import RestartEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry, TakenBackEntry
from everstep.elastic.protocol.journal.training import RollbackEntry, StepsCorruptEntry
from everstep.elastic.run_files.incident import Incident


class Steps(NamedTuple):
    """The steps from `first` to `last`, which the job gave up at the time `at`."""

    first: int
    last: int
    at: float


@dataclass(slots=True)
class Repeats:
    """The repeated and the abandoned steps of a run, from its journal entries in their order."""

    _abandoned: dict[tuple[int, int], Steps] = field(default_factory=dict)
    """By generation and first step, because the journal may have two entries for one rollback."""
    _of_plans: list[Steps] = field(default_factory=list)
    """The steps that each plan runs again. The range is empty if there are none."""
    _saved: int = -1
    _restarted_at: float | None = None

    @property
    def abandoned(self) -> list[Steps]:
        """The steps that the run has abandoned."""
        return [steps for steps in self._abandoned.values() if steps.first <= steps.last]

    def add(self, entry: JournalEntry) -> None:
        """Account for a journal entry."""
        match entry:
            case CheckpointEntry(tier="shared"):
                self._saved = entry.step
            case RestartEntry():
                self._restarted_at = entry.at
            case PlanEntry():
                last = entry.resume_step + entry.lost_steps + entry.redone - 1
                self._of_plans.append(Steps(entry.resume_step, last, entry.at))
            case TakenBackEntry() if self._of_plans:
                last = max(self._of_plans[-1].last, entry.step + entry.steps - 1)
                self._of_plans[-1] = self._of_plans[-1]._replace(last=last)
                # A start is a rollback if it ignores a newer checkpoint.
                if self._restarted_at is not None and entry.step <= self._saved:
                    self._abandon(entry.generation, Steps(entry.step, last, self._restarted_at))
                self._restarted_at = None
            case StepsCorruptEntry():
                self._abandon(entry.generation, Steps(entry.step, entry.last_step, entry.at))
            case RollbackEntry() if not entry.only_skips:
                # A request stops the job before `step`, whereas an anomaly is found in it.
                last = entry.step - 1 if entry.request else entry.step
                self._abandon(entry.generation, Steps(entry.resume_step, last, entry.at))

    def _abandon(self, generation: int, steps: Steps) -> None:
        self._abandoned[generation, steps.first] = steps
        self._saved = min(self._saved, steps.first - 1)

    def is_abandoned(self, step: int, at: float) -> bool:
        """Return whether the `step` that ran at the time `at` has been abandoned since."""
        return step >= self._abandoned_from(at)

    def repeated(self, incidents: Iterable[Incident]) -> list[Steps]:
        """Return the steps that ran again after a recovery or a restart, and still count."""
        ranges = list(self._of_plans)
        for incident in incidents:
            # A plan knows only the committed steps, but an incident also those that followed.
            index = bisect_left(ranges, incident.at, key=lambda steps: steps.at)
            if incident.step is not None and incident.repeated_steps and index < len(ranges):
                ranges[index] = ranges[index]._replace(last=max(ranges[index].last, incident.step))
        found = []
        trained_since = -inf
        for first, last, at in ranges:
            last_kept = int(min(last, self._abandoned_from(trained_since) - 1))
            if first <= last_kept:
                found.append(Steps(first, last_kept, at))
            trained_since = at
        return found

    def _abandoned_from(self, since: float) -> float:
        """Return the first step that was abandoned after the time `since`, or infinity."""
        return min((it.first for it in self._abandoned.values() if it.at > since), default=inf)
