"""Judges the jobs under everstep against two jobs under torchrun. Pure.

What those two agree on bit for bit, everstep must reproduce in the same layout. Where they differ,
or the layout does, only losses and gradient norms can be compared.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from everstep.elastic.protocol.journal.failures import FaultInjectedEntry
from everstep.elastic.protocol.journal.recovery import (
    GuestsRefusedEntry,
    InPlaceFailedEntry,
    PlanEntry,
    RanksKeptEntry,
    RecoveryCheckedEntry,
    WaitingForDevicesEntry,
)
from everstep.elastic.protocol.recovery_checks import CheckOutcome, RecoveryKind
from everstep.trainer.tools.verify.orders import Schedule
from everstep.trainer.tools.verify.records import Process
from everstep.trainer.tools.verify.report import Result, Row, Trial
from everstep.trainer.tools.verify.run import Run, peak_bytes, step_seconds

FLOAT32_TOLERANCES: Final = {"loss": 1e-4, "gradient norm": 2e-3}
HALF_TOLERANCES: Final = {"loss": 5e-3, "gradient norm": 5e-2}
"""Relative tolerances. They cover several steps, over which rounding errors add up."""
NOISE_FACTOR: Final = 10
"""How far a value may exceed the largest difference between the two jobs under torchrun."""
MAX_RANDOM_ERROR: Final = 0.45
"""Other dropout masks do not explain a metric that has about halved or doubled."""
_KINDS: Final = {
    Trial.KILL: RecoveryKind.SAME_LAYOUT,
    Trial.IN_PLACE: RecoveryKind.IN_PLACE,
    Trial.FEWER_REPLICAS: RecoveryKind.FEWER_REPLICAS,
    Trial.REDUCED_TP: RecoveryKind.REDUCED_TP,
}


class Reference:
    """The two jobs under torchrun, with a method for each row of the table."""

    def __init__(self, schedule: Schedule, first: Run, second: Run) -> None:
        self._schedule = schedule
        self._first = first.first_ranks
        self._second = second.first_ranks
        self._start = self._first[0].start
        self._metrics = _metrics(self._first)
        self._noise = self._errors(self._second)
        self._tolerances = FLOAT32_TOLERANCES if self._start.is_float32 else HALF_TOLERANCES
        self._unrepeatable = next(_changed_tensors(self._first, self._second, schedule.last), None)

    def torchrun(self) -> Row:
        """Return whether torchrun reproduces its own results."""
        row = Row(Trial.TORCHRUN, Result.SAME_BITS, first_difference=self._unrepeatable)
        if self._unrepeatable:
            row.result = Result.NOT_VERIFIED
            row.details = "The job is not deterministic. To compare bits, add --deterministic-mode."
        return self._timed(row, self._second)

    def no_failure(self, run: Run) -> Row:
        """Judge the steps before the kill."""
        ranks = run.first_ranks
        step = self._schedule.saved
        if sum(step in rank.states for rank in ranks) < len(self._first):
            return Row(Trial.NO_FAILURE, Result.FAILED, run.problem or "A rank failed by itself.")
        return self._timed(self._same_layout(Trial.NO_FAILURE, ranks, step), ranks)

    def kill(self, run: Run, trial: Trial = Trial.KILL) -> Row:
        """Judge the steps after the kill."""
        schedule = self._schedule
        ranks = run.ranks_in(schedule.recovered)
        killed_at = next((it.killed_at for it in run.processes if it.killed_at), None)
        if killed_at is None or len(ranks) < len(self._first):
            why = run.problem or "The job did not continue on all of its GPUs."
            return _with_own_check(Row(trial, Result.FAILED, why), run)
        row = self._same_layout(trial, ranks, schedule.recovered)
        resumed = min(ranks[0].updates)
        # Both states come from the same job, so this holds with nondeterministic kernels too.
        if changed := next(_changed_tensors(run.first_ranks, ranks, resumed), None):
            row = Row(trial, Result.DIFFERS, "The state was not restored as it was.", changed)
        elif resumed <= 0:
            row.result = Result.FAILED
            row.details = (
                "The script began again from its first step. Give --load the same directory as "
                f"--save. A script without them must save within {schedule.saved} steps, and load "
                "that checkpoint when it starts."
            )
        elif row.result is Result.NOT_VERIFIED and resumed in ranks[0].states:
            row.details += " Weights and optimizer state were restored bit for bit."
        row.recovery_seconds = run.recovery_seconds(killed_at, schedule.killed, ranks[0])
        row.repeated_steps = schedule.killed - resumed
        row.step_seconds = step_seconds(ranks[0], range(resumed, schedule.steps))
        row.peak_memory_bytes = peak_bytes(ranks, schedule.recovered)
        return _with_own_check(row, run)

    def in_place(self, run: Run) -> Row:
        """Judge the steps after a kill that the other ranks were to survive in their processes."""
        row = self.kill(run := run.before_lost_gpu(), Trial.IN_PLACE)
        kept = run.entries(RanksKeptEntry)
        failed = run.entries(InPlaceFailedEntry)
        if not row.result.is_safe:
            row.details = f"Set megatron.recovery=restart. {row.details}".strip()
        elif kept and kept[0].kept_ranks:
            row.details = f"{row.details} {_what_was_kept(kept[0])}".strip()
        else:
            reasons = [it.reason for it in failed] + [why for it in kept for why in it.reasons]
            because = f", because {reasons[0]}" if reasons else ""
            row = Row(Trial.IN_PLACE, Result.SKIPPED, f"All ranks got new processes{because}.")
        return row

    def lost_gpu(self, trial: Trial, run: Run) -> Row:
        """Judge the steps on fewer replicas or at reduced TP."""
        schedule = self._schedule
        ranks = run.ranks_in(self._schedule.last)
        if why := _why_not_tried(trial, run):
            return _with_own_check(skipped(trial, why), run)
        faults = run.entries(FaultInjectedEntry)
        if run.problem or not faults or not 0 < len(ranks) < len(self._first):
            why = run.problem or "The job did not lose its GPU."
            return _with_own_check(Row(trial, Result.FAILED, why), run)
        row = self._by_metrics(trial, ranks)
        resumed = min(ranks[0].updates)
        outcomes = [it.outcome for it in _checks(trial, run)[-1:]]
        # The job's own check passes only if the layout has kept the masks.
        is_random = self._start.has_dropout and CheckOutcome.VERIFIED not in outcomes
        is_random |= CheckOutcome.NOT_VERIFIED in outcomes and row.result is Result.DIFFERS
        if is_random and max(self._errors(ranks).values(), default=0.0) < MAX_RANDOM_ERROR:
            row.result = Result.NOT_VERIFIED
            row.details += " Another layout draws other random numbers. Verify without dropout too."
        # Only rank 0 is sure to hold the same weights as before.
        ours, theirs = (it[0].states[schedule.last].weights for it in (ranks, self._first))
        row.first_difference = next(_changed(theirs, ours, 0), None)
        row.recovery_seconds = run.recovery_seconds(
            faults[0].fired_at, schedule.loses_gpu, ranks[0]
        )
        row.repeated_steps = schedule.loses_gpu - resumed
        row.step_seconds = step_seconds(ranks[0], range(schedule.loses_gpu, schedule.steps))
        row.peak_memory_bytes = peak_bytes(ranks, schedule.last)
        return _with_own_check(row, run)

    def _same_layout(self, trial: Trial, ranks: Sequence[Process], step: int) -> Row:
        if (megatron := ranks[0].start.megatron) != self._start.megatron:
            why = f"The script imported {megatron}, and under torchrun {self._start.megatron}."
            return Row(trial, Result.DIFFERS, why)
        if self._unrepeatable:
            row = self._by_metrics(trial, ranks, step)
            row.result = Result.NOT_VERIFIED if row.result.is_safe else row.result
            return row
        for first, second, ours in zip(self._first, self._second, ranks, strict=True):
            # A state dict may also hold times or paths, which never repeat.
            again = second.states[step].digests
            digests = first.states[step].digests
            stable = {name: it for name, it in digests.items() if again.get(name) == it}
            for name in _changed(stable, ours.states[step].digests, ours.rank):
                return Row(trial, Result.DIFFERS, _described(self._errors(ranks, step)), name)
        if all(update.is_skipped for update in ranks[0].updates.values() if update.step < step):
            why = "Every update overflowed. Lower --initial-loss-scale, or raise --steps."
            return Row(trial, Result.NOT_VERIFIED, why)
        return Row(trial, Result.SAME_BITS)

    def _by_metrics(self, trial: Trial, ranks: Sequence[Process], last: float = math.inf) -> Row:
        if not (errors := self._errors(ranks, last)):
            return Row(trial, Result.NOT_VERIFIED, "No loss or gradient norm is known.")
        noise = {name: NOISE_FACTOR * self._noise.get(name, 0.0) for name in errors}
        result = Result.CLOSE
        if any(errors[name] > max(noise[name], self._tolerances[name]) for name in errors):
            result = Result.DIFFERS
        elif any(noise[name] > self._tolerances[name] for name in errors):
            result = Result.NOT_VERIFIED
        return Row(trial, result, _described(errors))

    def _errors(self, ranks: Sequence[Process], last: float = math.inf) -> dict[str, float]:
        """Return each metric's largest relative difference from the first job under torchrun.

        Steps after `last` do not count, because aborted collectives spoil the step of a failure.
        """
        errors: dict[str, float] = {}
        for (step, name), ours in _metrics(ranks).items():
            if step <= last and (theirs := self._metrics.get((step, name))) is not None:
                error = abs(ours - theirs) / (max(abs(ours), abs(theirs)) or 1.0)
                errors[name] = max(error, errors.get(name, 0.0))
        return errors

    def _timed(self, row: Row, ranks: Sequence[Process]) -> Row:
        row.step_seconds = step_seconds(ranks[0], range(1, self._schedule.saved))
        row.peak_memory_bytes = peak_bytes(ranks, self._schedule.saved - 1)
        return row


def skipped(trial: Trial, why: str) -> Row:
    """Return the row of a trial that the job's level or layout rules out."""
    return Row(
        trial, Result.SKIPPED, f"Not tried, because {why.partition('; ')[0].removesuffix('.')}."
    )


def _what_was_kept(kept: RanksKeptEntry) -> str:
    return (
        f"Kept {kept.kept_ranks} of {kept.ranks} ranks and {kept.kept_communicators} of "
        f"{kept.communicators} communicators."
    )


def _why_not_tried(trial: Trial, run: Run) -> str:
    """Return why the running job declined to continue in the layout of `trial`, or ""."""
    if waits := run.entries(WaitingForDevicesEntry):
        return waits[-1].reason
    if trial is Trial.FEWER_REPLICAS or run.problem:
        return ""
    if refusals := run.entries(GuestsRefusedEntry):
        return refusals[-1].reason
    plan = run.entries(PlanEntry)[-1]
    return "" if plan.guests else plan.why_no_guests or plan.reason


def _checks(trial: Trial, run: Run) -> list[RecoveryCheckedEntry]:
    return [it for it in run.entries(RecoveryCheckedEntry) if it.kind == _KINDS[trial]]


def _with_own_check(row: Row, run: Run) -> Row:
    """Add the outcome of the check that the recovery made itself."""
    if checks := _checks(row.trial, run):
        row.recovery_checked = checks[-1].outcome
        # No GPU was faulty here, so a suspect old result is a mismatch too.
        if row.recovery_checked in (CheckOutcome.MISMATCH, CheckOutcome.OLD_RESULT_SUSPECT):
            row.result = Result.DIFFERS
            row.details = f"Its own check failed: {checks[-1].reason}."
    return row


def _metrics(ranks: Sequence[Process]) -> dict[tuple[int, str], float]:
    return {key: value for rank in ranks for key, value in rank.metrics.items()}


def _described(errors: Mapping[str, float]) -> str:
    listed = ", ".join(f"{name} {error:.1e}" for name, error in errors.items())
    return f"Relative difference: {listed}." if errors else ""


def _changed_tensors(old: Sequence[Process], new: Sequence[Process], step: int) -> Iterator[str]:
    """Yield the weights and optimizer tensors that differ in a step, if it has digests."""
    for before, after in zip(old, new, strict=True):
        if (state := before.states.get(step)) and step in after.states:
            tensors = state.weights | state.optimizer
            yield from _changed(tensors, after.states[step].digests, after.rank)


def _changed(expected: Mapping[str, str], found: Mapping[str, str], rank: int) -> Iterator[str]:
    return (f"{name} on rank {rank}" for name in expected if found.get(name) != expected[name])
