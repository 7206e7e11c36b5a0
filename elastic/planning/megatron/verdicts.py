"""Judges a recovery by the result of a repeated step. This module is pure.

All ranks apply these rules to the same inputs, so they agree without asking the controller. A
result that differs is computed a second time by new ranks, because only a difference that repeats
is the fault of the recovery.

That rule cannot judge a recovery in place, where a wrapper that is applied once more on each entry
gives a new value each time. It is compared with new processes instead, and its result never counts
against a layout or the snapshots.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

from everstep.elastic.protocol.recovery_checks import (
    Check,
    Outcome,
    RecoveryKind,
    Reentry,
    StepResult,
    Verdict,
)


class Tolerance(NamedTuple):
    """The relative differences that rounding may cause between two parallel layouts."""

    loss: float
    grad_norm: float


TOLERANCES: Final = {
    "float32": Tolerance(1e-5, 2e-4),
    "tf32": Tolerance(5e-4, 5e-3),
    "float16": Tolerance(5e-4, 5e-3),
    "bfloat16": Tolerance(2e-3, 2e-2),
    "fp8": Tolerance(1e-2, 5e-2),
    "fp4": Tolerance(5e-2, 2e-1),
}
"""By the lowest precision in which the job multiplies matrices."""
NOISE: Final = 1 / 20
"""A difference is noise if two runs that should be equal differ by this fraction of it."""
NOISE_IN_PLACE: Final = 1 / 4
"""The same for a recovery in place, where a false alarm only makes recoveries slower."""
OTHER_MASKS: Final = Tolerance(5e-2, 3e-1)
"""What other dropout masks may explain. Beyond that, new processes must confirm the result."""
_SHARED_DEFECT: Final = Verdict(RecoveryKind.IN_PLACE, Outcome.POSTPONED, "new processes fail too")


class Evidence(NamedTuple):
    """What the ranks have seen in the step that is checked."""

    result: StepResult
    precision: str
    why_random: str = ""
    """The reason why even a correct recovery may give another result, such as dropout."""
    defect: str = ""
    """Something that is wrong whatever the result is, such as microbatches that never ran."""


def differs(check: Check, result: StepResult, precision: str) -> bool:
    """Return whether `result` is further from the known one than rounding explains."""
    return check.known is not None and _distance(check.known, result, precision) > 1


def judge(
    check: Check, seen: Evidence, earlier: Sequence[Verdict], *, is_trusted: bool = False
) -> tuple[Verdict, ...]:
    """Return the verdict on a recovery, followed by what that means for other kinds."""
    on_processes = next((it for it in earlier if it.kind is RecoveryKind.IN_PLACE), None)
    on_layouts = [it for it in earlier if it is not on_processes]
    verdicts = _on_layout(check, seen, on_layouts, is_trusted)
    if check.reentry is not None:
        own = _in_place(check, seen, on_processes.covers if on_processes else ())
        return (own,) if own.stops_ranks or check.kind is own.kind else (*verdicts, own)
    if on_processes is not None and on_processes.outcome is Outcome.RETRIED:
        return _in_new_processes(check, seen, verdicts, on_processes)
    return verdicts


def judge_restore(
    layout: RecoveryKind, error: str, earlier: Sequence[Verdict], *, is_in_place: bool
) -> tuple[Verdict, ...]:
    """Return the verdicts on a recovery whose restored state is not that of the snapshot."""
    if is_in_place:
        return (Verdict(RecoveryKind.IN_PLACE, Outcome.RETRIED, error),)
    failed = {it.kind: it.outcome for it in earlier if it.stops_ranks}
    # A transient error, such as a missing mount, must not cost the snapshots.
    verdict = Verdict(layout, Outcome.MISMATCH if layout in failed else Outcome.RETRIED, error)
    is_shared = failed.get(RecoveryKind.IN_PLACE) is Outcome.RETRIED
    return (verdict, _SHARED_DEFECT) if is_shared else (verdict,)


def _in_place(check: Check, seen: Evidence, covered: tuple[Reentry, ...]) -> Verdict:
    """Judge processes that have run the script before. In doubt, new ones repeat the step."""
    kind, known, reentry = RecoveryKind.IN_PLACE, check.known, check.reentry
    assert reentry is not None
    if seen.defect:
        return Verdict(kind, Outcome.RETRIED, seen.defect)
    outcome, reason, _ = _finding(check, seen, {})
    if known is None or outcome is Outcome.POSTPONED:
        return Verdict(kind, outcome, reason, None, covered)
    is_blurred = check.has_other_layout and seen.why_random
    if (
        _apart(known, seen.result, OTHER_MASKS if is_blurred else _in_place_tolerance(check, seen))
        > 1
    ):
        outcome, reason = Outcome.RETRIED, _comparison(known, seen.result)
    elif check.is_known_unproven:
        why = "but the processes that computed it before had not been checked either"
        return Verdict(kind, Outcome.POSTPONED, f"{reason}, {why}", None, covered)
    layouts = {reentry.layout}
    if outcome is Outcome.VERIFIED:
        layouts.add(RecoveryKind.SAME_LAYOUT)
    shown = {Reentry(it, spare) for it in layouts for spare in (False, reentry.has_warm_spare)}
    return Verdict(kind, outcome, reason, seen.result, tuple(sorted(shown.union(covered))))


def _in_new_processes(
    check: Check, seen: Evidence, verdicts: tuple[Verdict, ...], attempt: Verdict
) -> tuple[Verdict, ...]:
    """Add to the `verdicts` on new processes what they show about the `attempt` in place."""

    def found(outcome: Outcome, clause: str) -> Verdict:
        return Verdict(attempt.kind, outcome, f"{attempt.reason}, {clause}", None, attempt.covers)

    known, theirs, outcome = check.known, attempt.result, verdicts[0].outcome
    if seen.defect:
        return *verdicts, _SHARED_DEFECT
    mismatch = found(Outcome.MISMATCH, "which new processes did not reproduce")
    if known is None or theirs is None or theirs.step != seen.result.step:
        return *verdicts, mismatch
    tolerance = _in_place_tolerance(check, seen)
    apart, noise = (_apart(it, seen.result, tolerance) for it in (theirs, known))
    if apart <= 1:
        return *verdicts, found(Outcome.VERIFIED, "and so it has in new processes")
    if not verdicts[0].stops_ranks and apart * NOISE_IN_PLACE <= noise:
        why = "but new processes do not reproduce the step either"
        return *verdicts, found(Outcome.NOT_VERIFIED, why)
    if check.is_known_unproven and noise > 1:
        why = "the known result followed an unchecked recovery in place, and may be wrong too"
        return Verdict(check.kind, Outcome.POSTPONED, why), mismatch
    # One more attempt shows whether the job is deterministic.
    return verdicts if outcome is Outcome.RETRIED else (*verdicts, mismatch)


def _in_place_tolerance(check: Check, seen: Evidence) -> Tolerance:
    """In the same layout, a forward pass rounds as before, so even a small loss term shows."""
    tolerance = TOLERANCES[seen.precision]
    return (
        tolerance if check.has_other_layout else tolerance._replace(loss=TOLERANCES["float32"].loss)
    )


def _on_layout(
    check: Check, seen: Evidence, earlier: Sequence[Verdict], is_trusted: bool
) -> tuple[Verdict, ...]:
    """Return the verdict on `check.kind`, followed by any that withdraw `earlier` mismatches."""
    attempts = {
        verdict.kind: verdict.result
        for verdict in earlier
        if verdict.stops_ranks and verdict.result and verdict.result.step == seen.result.step
    }
    outcome, reason, withdrawn = _finding(check, seen, attempts)
    verdict = Verdict(check.kind, outcome, reason, None if seen.defect else seen.result)
    if is_trusted and verdict.stops_ranks:
        reason += "; training continues, because megatron.protection is trusted"
        verdict = Verdict(check.kind, Outcome.NOT_VERIFIED, reason)
    return verdict, *(Verdict(kind, outcome, reason) for kind in withdrawn)


def _finding(
    check: Check, seen: Evidence, attempts: dict[RecoveryKind, StepResult]
) -> tuple[Outcome, str, list[RecoveryKind]]:
    known, result, precision = check.known, seen.result, seen.precision
    if seen.defect:
        return Outcome.MISMATCH, seen.defect, []
    if known is None:
        return (
            Outcome.POSTPONED,
            "no uncommitted step with a reliable result was left to repeat",
            [],
        )
    found, distance = _comparison(known, result), _distance(known, result, precision)
    if distance <= 1 and not known.grad_norm and check.has_other_layout:
        return Outcome.NOT_VERIFIED, f"{found}, but only --clip-grad gives a gradient norm", []
    if distance <= 1 and not seen.why_random:
        return Outcome.VERIFIED, found, []

    others = {kind: theirs for kind, theirs in attempts.items() if kind is not check.kind}
    if alike := [kind for kind in others if _distance(others[kind], result, precision) <= 1]:
        why = (
            "two kinds of recovery agree on that, so either the failing GPU computed wrongly, or "
            "the script has a fault that both share (everstep verify tells which)"
        )
        return Outcome.OLD_RESULT_SUSPECT, f"{found}; {why}", alike
    if check.kind is RecoveryKind.CHECKPOINT:
        # Kernels drift apart over the steps since the checkpoint, so being much closer is enough.
        kinds = [k for k in others if distance > NOISE * _distance(known, others[k], precision)]
        if others and not kinds:
            return Outcome.VERIFIED, found, []
        why = "so a resume from the checkpoint does not reproduce it either"
        return Outcome.NOT_VERIFIED, f"{found}, {why}", kinds
    if seen.why_random:
        return Outcome.NOT_VERIFIED, f"{found}, but {seen.why_random}", []
    if precision == "float16" and not math.isfinite(result.grad_norm) and check.has_other_layout:
        return Outcome.POSTPONED, f"iteration {known.step + 1} overflowed in float16", []
    if (first := attempts.get(check.kind)) is None:
        return Outcome.RETRIED, found, []
    if _distance(first, result, precision) > NOISE * distance:
        why = "the first attempt had yet other values, so the job is not deterministic"
        return Outcome.NOT_VERIFIED, f"{found}, but {why}", []
    return Outcome.MISMATCH, found, []


def _distance(known: StepResult, result: StepResult, precision: str) -> float:
    return _apart(known, result, TOLERANCES[precision])


def _apart(known: StepResult, result: StepResult, tolerance: Tolerance) -> float:
    """Return the largest difference between two results, as a multiple of its tolerance."""
    if known.tokens != result.tokens:
        return math.inf
    # The rounding error of a loss comes from the logits, and does not vanish with the loss.
    loss = _relative(known.loss, result.loss, least=1.0) / tolerance.loss
    return max(loss, _relative(known.grad_norm, result.grad_norm) / tolerance.grad_norm)


def _relative(known: float, value: float, least: float = 0.0) -> float:
    if known == value or (math.isnan(known) and math.isnan(value)):
        return 0.0
    if not math.isfinite(known - value):
        return math.inf
    return abs(known - value) / max(abs(known), abs(value), least)


def _comparison(known: StepResult, result: StepResult) -> str:
    def value(before: float, now: float) -> str:
        return f"{now:.7g} ({f'was {before:.7g}' if _relative(before, now) else 'as before'})"

    tokens = "" if known.tokens == result.tokens else f" instead of {known.tokens:,}"
    return (
        f"the repeated iteration {known.step + 1} has loss {value(known.loss, result.loss)}, "
        f"gradient norm {value(known.grad_norm, result.grad_norm)} and {result.tokens:,} "
        f"tokens{tokens}"
    )
