"""The summary of a run (summary.json), computed from its journal and step lines.

The summary uses nothing but those two files and their caches, which shows that they explain the
run.

- ``lost_steps`` counts committed steps that were repeated, because the state from which the job
  continued did not include them.
- ``restores`` lists the rollbacks to an older state. Each has its ``step``, its reason, and the
  ``seconds`` from the decision until all workers continued. ``tier`` is shared (a checkpoint or a
  snapshot on disk), memory (a snapshot in memory) or initial (the job's start).
  ``restored_steps`` is the number of steps that the last restore kept.
- ``redone_steps`` counts steps that a failure interrupted, and ``redone_samples`` counts their
  samples.
- ``skipped_updates`` counts steps without an update because the loss or gradients were not finite.
- ``anomalies`` lists steps with a NaN, a spike or corrupted state, with the diagnosis and the
  action. ``seconds`` is the time from the step's start to the diagnosis.
- ``failures`` has one entry per failure, however many processes and probes reported it. The first
  report names the failure, unless a later one shows something worse or the cause. ``line``
  describes it in one line, and ``log`` has the worker's log lines. ``after`` names the first
  failure if several happened together.
- ``incidents`` has the latest incidents, as in `everstep status --json`. One may span several
  failures, as of the workers that try a dead GPU, or have none, as when the job was killed whole.
- ``recover_seconds`` runs from the injection of a fault, or else its detection, to the first step
  committed after the recovery. ``detect_seconds`` is known only for injected faults.
- ``steadiness`` is the time that the committed steps would have taken at the run's median step
  time, divided by the time from first to last. ``goodput`` is an alias of it.
- ``ledger_goodput`` is the goodput of status, report and metrics: the time that the committed steps
  would have taken at the job's full speed, divided by the wall time.
- ``script_errors`` has the errors that the ranks raised.
- ``first_step`` is above 0 if the job started from the user's own checkpoint.
- ``ledger`` has the run's seconds in each state of `elastic.run_files.time_breakdown`.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, chain
from pathlib import Path
from typing import Any, Generic, TypeVar

import msgspec
from msgspec.structs import replace

from everstep.elastic.planning.protection import has_hooks
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import FailureEntry, HangEntry
from everstep.elastic.protocol.journal.job import RestartEntry, StartEntry
from everstep.elastic.protocol.journal.recovery import (
    PlanEntry,
    RestoredEntry,
    ResumedEntry,
    TakenBackEntry,
)
from everstep.elastic.protocol.journal.training import (
    AnomalyEntry,
    NonFiniteEntry,
    ScriptErrorEntry,
)
from everstep.elastic.run_files.brief_journal import read_brief_journal
from everstep.elastic.run_files.cached_stats import read_stats
from everstep.elastic.run_files.lines import read_backward, read_lines
from everstep.elastic.run_files.run_dir import STEPS
from everstep.elastic.run_files.time_breakdown import goodput
from everstep.health.events import RANK, Severity
from everstep.health.formatting import duration

Kind = TypeVar("Kind", bound=JournalEntry)
OfGeneration = TypeVar("OfGeneration", PlanEntry, ResumedEntry)


class _Step(msgspec.Struct, frozen=True):
    step: int
    loss: float | None


def summarize(run_dir: Path, job: str, outcome: str) -> dict[str, Any]:
    """Return the content of summary.json for a job that ended with `outcome`. Raises OSError."""
    entries, _, ended_at = read_brief_journal(run_dir)
    stats = read_stats(run_dir, ended_at or 0.0)
    last = next(read_backward(run_dir / STEPS, _Step), None)
    lines = read_lines(run_dir / STEPS, _Step, on_damage=lambda _: None)
    plans = _of(PlanEntry, entries)
    lost = {plan.generation: plan.lost_steps for plan in plans}
    # These entries also count steps of an earlier start, which the controller does not know.
    lost |= {entry.generation: entry.steps for entry in _of(TakenBackEntry, entries)}
    starts = [entry for entry in entries if isinstance(entry, StartEntry | RestartEntry)]
    restores = _of(RestoredEntry, entries)
    spent = stats.time_breakdown.seconds()
    steadiness = stats.step_seconds.steadiness()
    return {
        "job": job,
        # Not the number of lines, of which some may have been dropped or damaged.
        "committed_steps": last.step + 1 if last else 0,
        "lost_steps": sum(lost.values()),
        "restored_steps": restores[-1].step if restores else 0,
        "restores": [_restore(entry, plans) for entry in restores],
        "redone_steps": sum(bool(plan.redone) for plan in plans),
        "redone_samples": sum(plan.redone_samples for plan in plans),
        "skipped_updates": _skipped_updates(entries),
        "anomalies": [_anomaly(entry) for entry in _of(AnomalyEntry, entries)],
        "generations": len(plans),
        "failures": summarize_failures(entries, sees_steps=not starts or has_hooks(starts[-1])),
        "incidents": [incident.as_json() for incident in stats.history.incidents],
        "hangs": [
            {"step": hang.step, "cause": hang.cause, "devices": hang.devices, "reason": hang.reason}
            for hang in _of(HangEntry, entries)
        ],
        "final_loss": last.loss if last else None,
        "goodput": steadiness,
        "steadiness": steadiness,
        "ledger_goodput": goodput(spent),
        "ledger": {state: round(seconds, 4) for state, seconds in spent.items()},
        "outcome": outcome,
        "loop": "megatron",
        "first_step": next((line.step for _, line in lines), None),
        "script_errors": [
            {"step": entry.step, "member": entry.member, "error": entry.error}
            for entry in _of(ScriptErrorEntry, entries)
        ],
    }


def _of(kind: type[Kind], entries: Sequence[JournalEntry]) -> list[Kind]:
    return [entry for entry in entries if type(entry) is kind]


def summarize_failures(
    entries: Sequence[JournalEntry], *, sees_steps: bool = True
) -> list[dict[str, Any]]:
    """Return the summary's entry for each failure, in order of detection."""
    plans = _ByGeneration(_of(PlanEntry, entries))
    resumed = _ByGeneration(_of(ResumedEntry, entries))
    found = []
    first = dict[int, FailureEntry]()
    for entry in _failures(entries):
        # Failures that one plan handles follow from the first of them, or share its cause.
        before = first.setdefault(entry.generation, entry) if entry.placed else entry
        failure = _failure(entry, plans, resumed) | {"log": entry.log or []}
        failure["at_step"] = entry.at_step if sees_steps else None
        failure["after"] = None if before is entry else before.id
        found.append(failure | {"line": _line(failure, entry.evidence)})
    return found


def _line(failure: Mapping[str, Any], evidence: str) -> str:
    what = f"{failure['kind']} of {failure['device'] or 'the program'}"
    if failure["at_step"] is not None:
        what += f" in step {failure['at_step']}"
    after = f", after {failure['after']}" if failure["after"] else ""
    answer = f"; then {failure['action']}" if failure["action"] else ""
    took = f" in {duration(failure['recover_seconds'])}" if failure["recover_seconds"] else ""
    return f"{what}{after}: {evidence}{answer}{took}"


class _ByGeneration(Generic[OfGeneration]):
    """An index for finding journal entries by plan number, which is fast even in a long run."""

    def __init__(self, entries: Sequence[OfGeneration]) -> None:
        self._entries: Sequence[OfGeneration] = entries
        self._highest = list(accumulate((entry.generation for entry in entries), max))

    def first(self, least: int) -> OfGeneration | None:
        """Return the first journal entry whose recovery generation is at least `least`, or None."""
        index = bisect_left(self._highest, least)
        return self._entries[index] if index < len(self._entries) else None


def _restore(restored: RestoredEntry, plans: Sequence[PlanEntry]) -> dict[str, Any]:
    plan = next((plan for plan in plans if plan.generation == restored.generation), None)
    return {
        "step": restored.step - 1,
        "tier": restored.tier or None,
        "seconds": _rounded(restored.at - plan.at) if plan else None,
        "reason": plan.reason if plan else None,
    }


def _anomaly(found: AnomalyEntry) -> dict[str, Any]:
    return {
        "id": found.id,
        "step": found.step,
        "kind": found.kind,
        "diagnosis": found.diagnosis,
        "device": found.device,
        "action": found.action,
        "seconds": _rounded(found.diagnosed_at - found.began_at),
    }


def _skipped_updates(entries: Sequence[JournalEntry]) -> int:
    """Count the skipped optimizer updates, except in steps that a rollback discarded."""
    steps: set[int] = set()
    for entry in entries:
        if isinstance(entry, NonFiniteEntry):
            steps.add(entry.step)
        elif isinstance(entry, TakenBackEntry):
            steps = {step for step in steps if step < entry.step}
    return len(steps)


def _failures(entries: Sequence[JournalEntry]) -> list[FailureEntry]:
    """Return one journal entry per failure, which merges all reports of that failure."""
    found: list[list[FailureEntry]] = []
    groups: dict[str, list[FailureEntry]] = {}
    for entry in entries:
        if isinstance(entry, RestartEntry):
            # Failure ids may be reused after a restart.
            found += _each_once(groups.values())
            groups = {}
        elif isinstance(entry, FailureEntry):
            known = {id(groups[name]): groups[name] for name in _names(entry) if name in groups}
            group = [*chain(*known.values()), entry]
            groups.update((name, group) for report in group for name in _names(report))
    return [_joined(group) for group in (*found, *_each_once(groups.values()))]


def _each_once(groups: Iterable[list[FailureEntry]]) -> Iterable[list[FailureEntry]]:
    return {id(group): group for group in groups}.values()


def _names(failure: FailureEntry) -> tuple[str, ...]:
    return (failure.id, *(failure.same_as or ()))


def _joined(group: Sequence[FailureEntry]) -> FailureEntry:
    """Merge the journal entries that report the same failure into one.

    The kind, GPU and evidence come from the worst report. The time and the step come from the
    report of the process that ended.
    """
    if len(group) == 1:
        return group[0]
    worst = max(group, key=lambda report: (RANK[Severity(report.severity)], bool(report.signals)))
    ended = next((report for report in group if report.member), group[0])
    # A fault may also be injected into a GPU that had already failed.
    faults = (report for report in group if (report.fault_at or math.inf) <= ended.detected_at)
    injected = next(faults, ended)
    return replace(
        ended,
        id=group[0].id,
        kind=worst.kind,
        device=worst.device,
        evidence=worst.evidence,
        fault_at=injected.fault_at,
        fault_phase=injected.fault_phase,
        placed=any(report.placed for report in group),
    )


def _failure(
    failure: FailureEntry,
    plans: _ByGeneration[PlanEntry],
    resumed: _ByGeneration[ResumedEntry],
) -> dict[str, Any]:
    # If no process ended, no recovery was needed.
    answer = plans.first(failure.generation + 1) if failure.member is not None else None
    began = failure.fault_at or failure.detected_at
    first = None
    if answer is not None and failure.placed:
        first = resumed.first(answer.generation)
    detected = failure.detected_at - failure.fault_at if failure.fault_at else None
    return {
        "id": failure.id,
        "kind": failure.kind,
        "device": failure.device,
        "at_step": failure.at_step,
        "phase": failure.fault_phase or failure.phase,
        "action": answer.action if answer is not None else None,
        "detect_seconds": _rounded(detected),
        "recover_seconds": _rounded(first.at - began if first is not None else None),
        "reason": answer.reason if answer is not None else failure.evidence,
    } | ({"host": failure.host} if failure.host else {})


def _rounded(seconds: float | None) -> float | None:
    return round(seconds, 4) if seconds is not None else None
