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
from collections.abc import Iterable, Sequence
from itertools import accumulate, chain
from statistics import median
from typing import Any

import msgspec
from msgspec.structs import asdict

from everstep.elastic.run_files.time_breakdown import Entry, goodput, time_breakdown_of
from everstep.health.events import RANK
from everstep.health.formatting import duration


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
    job: str, journal: Sequence[Entry], steps: Sequence[SummarizedStep], outcome: str
) -> dict[str, Any]:
    """The content of summary.json; `outcome` is completed, halted, interrupted or failed."""
    plans = [entry for entry in journal if entry["event"] == "plan"]
    lost = {plan["generation"]: plan["lost_steps"] for plan in plans}
    # The lines of steps also have those of an earlier run, of which a controller knows nothing.
    lost |= {e["generation"]: e["steps"] for e in journal if e["event"] == "taken_back"}
    restores = [entry for entry in journal if entry["event"] == "restored"]
    runs = [entry["difference"] for entry in journal if entry["event"] == "runs_compared"]
    differ = any(entry["event"] == "replicas_differ" for entry in journal)
    digests = [step.weights_digest for step in steps if step.weights_digest is not None]
    spent, steadiness = time_breakdown_of(journal, map(asdict, steps)).seconds(), _steadiness(steps)
    return {
        "job": job,
        # Not the number of lines, of which some may have been dropped or damaged.
        "committed_steps": steps[-1].step + 1 if steps else 0,
        "lost_steps": sum(lost.values()),
        "restored_steps": restores[-1]["step"] if restores else 0,
        "restores": [_restore(entry, plans) for entry in restores],
        "redone_steps": sum(bool(plan["redone"]) for plan in plans),
        "redone_samples": sum(plan["redone_samples"] for plan in plans),
        "skipped_updates": _skipped_updates(journal),
        "anomalies": [_anomaly(entry) for entry in journal if entry["event"] == "anomaly"],
        "generations": len(plans),
        "failures": summarize_failures(journal),
        "hangs": [
            {name: entry[name] for name in ("step", "cause", "devices", "reason")}
            for entry in journal
            if entry["event"] == "hang"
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
        **_of_megatron_loop(journal, steps),
    }


def _of_megatron_loop(journal: Sequence[Entry], steps: Sequence[SummarizedStep]) -> dict[str, Any]:
    starts = [entry for entry in journal if entry["event"] in ("start", "restart")]
    if not starts or starts[-1].get("loop") != "megatron":
        return {}
    errors = (entry for entry in journal if entry["event"] == "script_error")
    return {
        "loop": "megatron",
        "first_step": steps[0].step if steps else None,
        "script_errors": [{n: each[n] for n in ("step", "member", "error")} for each in errors],
    }


def summarize_failures(journal: Sequence[Entry]) -> list[dict[str, Any]]:
    """What the summary says of failures, in the order in which they were noticed."""
    plans = _ByGeneration([entry for entry in journal if entry["event"] == "plan"])
    resumed = _ByGeneration([entry for entry in journal if entry["event"] == "resumed"])
    found, first = [], dict[int, Entry]()
    for entry in _failures(journal):
        # What one plan answers has followed from the first of it, or has the same cause.
        before = first.setdefault(entry["generation"], entry) if entry["placed"] else entry
        failure = _failure(entry, plans, resumed) | {"log": entry.get("log", [])}
        failure["after"] = None if before is entry else before["id"]
        found.append(failure | {"line": _line(failure, entry["evidence"])})
    return found


def _line(failure: Entry, evidence: str) -> str:
    what = f"{failure['kind']} of {failure['device'] or 'the program'} in step {failure['at_step']}"
    after = f", after {failure['after']}" if failure["after"] else ""
    answer = f"; then {failure['action']}" if failure["action"] else ""
    took = f" in {duration(failure['recover_seconds'])}" if failure["recover_seconds"] else ""
    return f"{what}{after}: {evidence}{answer}{took}"


class _ByGeneration:
    """Entries in which the first one from a generation on is found quickly: there may be ten
    thousand, and as many questions."""

    def __init__(self, entries: Sequence[Entry]) -> None:
        self._entries = entries
        self._highest = list(accumulate((entry["generation"] for entry in entries), max))

    def first(self, least: int) -> Entry | None:
        """The first entry of this generation, or of a later one."""
        place = bisect_left(self._highest, least)
        return self._entries[place] if place < len(self._entries) else None


def _determinism(differences: list[float]) -> dict[str, Any]:
    ordered = sorted(differences)
    most = len(ordered) - 1
    return {
        "steps": len(ordered),
        "identical": ordered.count(0.0),
        "average": sum(ordered) / len(ordered),
        "median": ordered[most // 2],
        "p99": ordered[most * 99 // 100],
        "largest": ordered[-1],
    }


def _restore(restored: Entry, plans: Sequence[Entry]) -> dict[str, Any]:
    plan = next((plan for plan in plans if plan["generation"] == restored["generation"]), None)
    # Runs that began before there were local checkpoints lack the tier, and may still go on.
    only = "shared" if restored["checkpoint"] else "initial"
    return {
        "step": restored["step"] - 1,
        "tier": restored.get("tier", only),
        "seconds": _rounded(restored["at"] - plan["at"]) if plan else None,
        "reason": plan["reason"] if plan else None,
    }


def _anomaly(found: Entry) -> dict[str, Any]:
    seconds = _rounded(found["diagnosed_at"] - found["began_at"])
    names = ("id", "step", "kind", "diagnosis", "device", "action")
    return {name: found[name] for name in names} | {"seconds": seconds}


def _skipped_updates(journal: Sequence[Entry]) -> int:
    """Those of the history that went on."""
    steps: set[int] = set()
    for entry in journal:
        if entry["event"] == "non_finite":
            steps.add(entry["step"])
        elif entry["event"] == "taken_back":
            steps = {step for step in steps if step < entry["step"]}
    return len(steps)


def _failures(journal: Sequence[Entry]) -> list[Entry]:
    """The failures, with all that is said of each in one entry."""
    found: list[list[Entry]] = []
    groups: dict[str, list[Entry]] = {}
    for entry in journal:
        if entry["event"] == "restart":
            # The names of failures may begin again.
            found += _each_once(groups.values())
            groups = {}
        elif entry["event"] == "failure":
            known = {id(groups[name]): groups[name] for name in _names(entry) if name in groups}
            group = [*chain(*known.values()), entry]
            groups.update((name, group) for each in group for name in _names(each))
    return [_joined(group) for group in (*found, *_each_once(groups.values()))]


def _each_once(groups: Iterable[list[Entry]]) -> Iterable[list[Entry]]:
    return {id(group): group for group in groups}.values()


def _names(failure: Entry) -> tuple[str, ...]:
    return (failure["id"], *failure.get("same_as", ()))


def _joined(group: Sequence[Entry]) -> Entry:
    """One entry for all that is said of a failure: how bad it is from the worst, and when and where
    it struck from that with the process that ended."""
    if len(group) == 1:
        return group[0]
    worst = max(group, key=lambda each: (RANK[each["severity"]], bool(each["signals"])))
    ended = next((each for each in group if each["member"]), group[0])
    # A fault may also strike what had failed before.
    faults = (each for each in group if (each["fault_at"] or math.inf) <= ended["detected_at"])
    injected = next(faults, ended)
    return {
        **ended,
        "id": group[0]["id"],
        **{name: worst[name] for name in ("kind", "device", "evidence")},
        **{name: injected[name] for name in ("fault_at", "fault_phase")},
        "placed": any(each["placed"] for each in group),
    }


def _failure(failure: Entry, plans: _ByGeneration, resumed: _ByGeneration) -> dict[str, Any]:
    # Where no process ended, nothing had to be done.
    answer = plans.first(failure["generation"] + 1) if failure["member"] is not None else None
    began = failure["fault_at"] or failure["detected_at"]
    first = None
    if answer is not None and failure["placed"]:
        first = resumed.first(answer["generation"])
    detected = failure["detected_at"] - failure["fault_at"] if failure["fault_at"] else None
    return {
        "id": failure["id"],
        "kind": failure["kind"],
        "device": failure["device"],
        "at_step": failure["at_step"],
        "phase": failure["fault_phase"] or failure["phase"],
        "action": answer["action"] if answer is not None else None,
        "detect_seconds": _rounded(detected),
        "recover_seconds": _rounded(first["at"] - began if first is not None else None),
        "reason": answer["reason"] if answer is not None else failure["evidence"],
    }


def _steadiness(steps: Sequence[SummarizedStep]) -> float | None:
    seconds = [step.seconds for step in steps]
    total = sum(seconds)
    return round(min(1.0, median(seconds) * len(seconds) / total), 4) if total > 0 else None


def _rounded(seconds: float | None) -> float | None:
    return round(seconds, 4) if seconds is not None else None
