"""Journal and steps -> the summary of a run.

Pure: it reads the entries of the two files and nothing else, which shows that they explain the run.

- ``lost_steps`` counts steps that had been committed and were not part of the state that went on,
  so they were taken again.
- ``restores`` are the times that the job went back to a checkpoint, as no worker held the state any
  more: to which ``step``, why, and how many ``seconds`` passed from that decision until all workers
  went on. ``tier`` says where it was: at the common location (shared) or on the nodes' disks
  (local); or the job went back to its start (initial). ``restored_steps`` is the number of steps
  that the last of them found done.
- ``redone_steps`` counts steps on which work had begun when a failure dropped it;
  ``redone_samples`` counts the samples of these that no replica kept.
- ``skipped_updates`` counts steps without an update, as loss or gradients were not finite.
- ``anomalies`` are steps with a NaN, a spike, corrupted state or an error in user code, with the
  cause and what was done; ``seconds`` is the time from the step's begin until that was known.
- ``determinism`` is there where each step ran twice: how many steps did, how many gave the same to
  the last bit, and the relative differences of the others.
- ``failures`` have one entry for each, however many processes and probes told of it. What was said
  first names it, unless something worse turned out, or its cause. ``line`` says all in one
  sentence, ``log`` has the worker's lines, and ``after`` names the first where several failed.
- ``recover_seconds`` runs from the fault (its injection, or else its detection) to the first step
  that the generation which answers it commits. ``detect_seconds`` is known for injected faults.
- ``steadiness`` is the time that the committed steps would have taken at the run's median step
  time, over the time they took with everything between them. ``goodput`` is its old name.
- ``ledger_goodput`` is the goodput of status, report and metrics: the time that the committed steps
  would have taken at the job's full speed, over the wall time.
- A job on Megatron's own loop has ``loop``, the ``first_step`` that this run took (later than 0 if
  it began from a checkpoint of the user's), and the ``script_errors`` that its ranks raised.
  ``restores`` has the tier ``memory`` where the job went back to an older snapshot.
- ``ledger`` has the seconds of the run in each state; `elastic.run_files.time_breakdown` explains
  them.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, chain
from statistics import median
from typing import Any, Generic, TypeVar

import msgspec
from msgspec.structs import asdict, replace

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
    ReplicasDifferEntry,
    RunsComparedEntry,
    ScriptErrorEntry,
)
from everstep.elastic.run_files.time_breakdown import goodput, time_breakdown_of
from everstep.health.events import RANK, Severity
from everstep.health.formatting import duration

Kind = TypeVar("Kind", bound=JournalEntry)
OfGeneration = TypeVar("OfGeneration", PlanEntry, ResumedEntry)


class SummarizedStep(msgspec.Struct, frozen=True):
    """What the summary reads of a line of steps.jsonl: memory may not hold all lines whole."""

    step: int
    loss: float | None
    weights_digest: str | None
    seconds: float
    generation: int
    at: float
    valid_seconds: float = 0.0
    save_seconds: float = 0.0
    samples: int | None = None
    stage: int | None = None


def summarize(
    job: str, entries: Sequence[JournalEntry], steps: Sequence[SummarizedStep], outcome: str
) -> dict[str, Any]:
    """The content of summary.json; `outcome` is completed, halted, interrupted or failed."""
    plans = _of(PlanEntry, entries)
    lost = {plan.generation: plan.lost_steps for plan in plans}
    # The lines of steps also have those of an earlier run, of which a controller knows nothing.
    lost |= {entry.generation: entry.steps for entry in _of(TakenBackEntry, entries)}
    restores = _of(RestoredEntry, entries)
    runs = [entry.difference for entry in _of(RunsComparedEntry, entries)]
    differ = bool(_of(ReplicasDifferEntry, entries))
    digests = [step.weights_digest for step in steps if step.weights_digest is not None]
    spent, steadiness = time_breakdown_of(entries, map(asdict, steps)).seconds(), _steadiness(steps)
    return {
        "job": job,
        # Not the number of lines, of which some may have been dropped or damaged.
        "committed_steps": steps[-1].step + 1 if steps else 0,
        "lost_steps": sum(lost.values()),
        "restored_steps": restores[-1].step if restores else 0,
        "restores": [_restore(entry, plans) for entry in restores],
        "redone_steps": sum(bool(plan.redone) for plan in plans),
        "redone_samples": sum(plan.redone_samples for plan in plans),
        "skipped_updates": _skipped_updates(entries),
        "anomalies": [_anomaly(entry) for entry in _of(AnomalyEntry, entries)],
        "generations": len(plans),
        "failures": summarize_failures(entries),
        "hangs": [
            {"step": hang.step, "cause": hang.cause, "devices": hang.devices, "reason": hang.reason}
            for hang in _of(HangEntry, entries)
        ],
        "final_loss": steps[-1].loss if steps else None,
        "final_weights_digest": digests[-1] if digests else None,
        "replicas_bitwise_equal": not differ if digests else None,
        "goodput": steadiness,
        "steadiness": steadiness,
        "ledger_goodput": goodput(spent),
        "ledger": {state: round(seconds, 4) for state, seconds in spent.items()},
        "outcome": outcome,
        **({"determinism": _determinism(runs)} if runs else {}),
        **_of_megatron_loop(entries, steps),
    }


def _of(kind: type[Kind], entries: Sequence[JournalEntry]) -> list[Kind]:
    return [entry for entry in entries if type(entry) is kind]


def _of_megatron_loop(
    entries: Sequence[JournalEntry], steps: Sequence[SummarizedStep]
) -> dict[str, Any]:
    starts = [entry for entry in entries if isinstance(entry, StartEntry | RestartEntry)]
    if not starts or starts[-1].loop != "megatron":
        return {}
    errors = _of(ScriptErrorEntry, entries)
    return {
        "loop": "megatron",
        "first_step": steps[0].step if steps else None,
        "script_errors": [
            {"step": entry.step, "member": entry.member, "error": entry.error} for entry in errors
        ],
    }


def summarize_failures(entries: Sequence[JournalEntry]) -> list[dict[str, Any]]:
    """What the summary says of failures, in the order in which they were noticed."""
    plans = _ByGeneration(_of(PlanEntry, entries))
    resumed = _ByGeneration(_of(ResumedEntry, entries))
    found, first = [], dict[int, FailureEntry]()
    for entry in _failures(entries):
        # What one plan answers has followed from the first of it, or has the same cause.
        before = first.setdefault(entry.generation, entry) if entry.placed else entry
        failure = _failure(entry, plans, resumed) | {"log": entry.log or []}
        failure["after"] = None if before is entry else before.id
        found.append(failure | {"line": _line(failure, entry.evidence)})
    return found


def _line(failure: Mapping[str, Any], evidence: str) -> str:
    what = f"{failure['kind']} of {failure['device'] or 'the program'} in step {failure['at_step']}"
    after = f", after {failure['after']}" if failure["after"] else ""
    answer = f"; then {failure['action']}" if failure["action"] else ""
    took = f" in {duration(failure['recover_seconds'])}" if failure["recover_seconds"] else ""
    return f"{what}{after}: {evidence}{answer}{took}"


class _ByGeneration(Generic[OfGeneration]):
    """Entries in which the first one from a generation on is found quickly: there may be ten
    thousand, and as many questions."""

    def __init__(self, entries: Sequence[OfGeneration]) -> None:
        self._entries: Sequence[OfGeneration] = entries
        self._highest = list(accumulate((entry.generation for entry in entries), max))

    def first(self, least: int) -> OfGeneration | None:
        """The first entry of this generation, or of a later one."""
        place = bisect_left(self._highest, least)
        return self._entries[place] if place < len(self._entries) else None


def _determinism(differences: list[float | None]) -> dict[str, Any]:
    ordered = sorted(math.inf if value is None else value for value in differences)
    most = len(ordered) - 1
    return {
        "steps": len(ordered),
        "identical": ordered.count(0.0),
        "average": sum(ordered) / len(ordered),
        "median": ordered[most // 2],
        "p99": ordered[most * 99 // 100],
        "largest": ordered[-1],
    }


def _restore(restored: RestoredEntry, plans: Sequence[PlanEntry]) -> dict[str, Any]:
    plan = next((plan for plan in plans if plan.generation == restored.generation), None)
    # Runs that began before there were local checkpoints lack the tier, and may still go on.
    only = "shared" if restored.checkpoint else "initial"
    return {
        "step": restored.step - 1,
        "tier": restored.tier or only,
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
    """Those of the history that went on."""
    steps: set[int] = set()
    for entry in entries:
        if isinstance(entry, NonFiniteEntry):
            steps.add(entry.step)
        elif isinstance(entry, TakenBackEntry):
            steps = {step for step in steps if step < entry.step}
    return len(steps)


def _failures(entries: Sequence[JournalEntry]) -> list[FailureEntry]:
    """The failures, with all that is said of each in one entry."""
    found: list[list[FailureEntry]] = []
    groups: dict[str, list[FailureEntry]] = {}
    for entry in entries:
        if isinstance(entry, RestartEntry):
            # The names of failures may begin again.
            found += _each_once(groups.values())
            groups = {}
        elif isinstance(entry, FailureEntry):
            known = {id(groups[name]): groups[name] for name in _names(entry) if name in groups}
            group = [*chain(*known.values()), entry]
            groups.update((name, group) for each in group for name in _names(each))
    return [_joined(group) for group in (*found, *_each_once(groups.values()))]


def _each_once(groups: Iterable[list[FailureEntry]]) -> Iterable[list[FailureEntry]]:
    return {id(group): group for group in groups}.values()


def _names(failure: FailureEntry) -> tuple[str, ...]:
    return (failure.id, *(failure.same_as or ()))


def _joined(group: Sequence[FailureEntry]) -> FailureEntry:
    """One entry for all that is said of a failure: how bad it is from the worst, and when and where
    it struck from that with the process that ended."""
    if len(group) == 1:
        return group[0]
    worst = max(group, key=lambda each: (RANK[Severity(each.severity)], bool(each.signals)))
    ended = next((each for each in group if each.member), group[0])
    # A fault may also strike what had failed before.
    faults = (each for each in group if (each.fault_at or math.inf) <= ended.detected_at)
    injected = next(faults, ended)
    return replace(
        ended,
        id=group[0].id,
        kind=worst.kind,
        device=worst.device,
        evidence=worst.evidence,
        fault_at=injected.fault_at,
        fault_phase=injected.fault_phase,
        placed=any(each.placed for each in group),
    )


def _failure(
    failure: FailureEntry,
    plans: _ByGeneration[PlanEntry],
    resumed: _ByGeneration[ResumedEntry],
) -> dict[str, Any]:
    # Where no process ended, nothing had to be done.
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
    }


def _steadiness(steps: Sequence[SummarizedStep]) -> float | None:
    seconds = [step.seconds for step in steps]
    total = sum(seconds)
    return round(min(1.0, median(seconds) * len(seconds) / total), 4) if total > 0 else None


def _rounded(seconds: float | None) -> float | None:
    return round(seconds, 4) if seconds is not None else None
