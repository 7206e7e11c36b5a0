"""Judges a recovery by the result of a repeated step. This module is pure.

All ranks apply these rules to the same inputs, so they agree without asking the controller. A
result that differs is computed a second time by new ranks, because only a difference that repeats
is the fault of the recovery.

That rule cannot judge a recovery in place, where a wrapper that is applied once more on each entry
gives a new value each time. It is compared with new processes instead, and its result never counts
against a layout or the snapshots.

Nor is the rule enough to give up the snapshots, because the known result may be the last work of a
failing GPU. The new ranks therefore compute a second step, which the next ones must reproduce.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from everstep.elastic.protocol.recovery_checks import (
    Check,
    CheckOutcome,
    Dispute,
    RecoveryKind,
    RecoveryVerdict,
    Reentry,
    StepResult,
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
OTHER_MASKS: Final = Tolerance(5e-2, 1.0)
"""What other dropout masks may explain, which includes any finite gradient norm."""
GROSS: Final = Tolerance(5e-2, 3e-1)
"""A difference that is too large to put down to the last work of a failing GPU."""
LOSS_IN_PLACE: Final = 1 / 4
"""The share of the loss's tolerance that is left for nondeterministic kernels in one layout."""
LAST_BITS: Final = 1e-6
"""The relative difference that is allowed even in a job that seems deterministic."""

NOISE: Final = 1 / 20
"""A difference is noise if two runs that should be equal differ by this fraction of it."""
NOISE_IN_PLACE: Final = 1 / 4
"""The same for a recovery in place, where a false alarm only makes recoveries slower."""
NOISE_OF_MASKS: Final = 1 / 2
"""The same for a difference beyond `OTHER_MASKS`, and two runs with different masks."""
NOISE_IN_SECOND_STEP: Final = 1 / 100
"""The same for a second step, where a false alarm costs committed steps."""

_SHARED_DEFECT: Final = RecoveryVerdict(
    RecoveryKind.IN_PLACE, CheckOutcome.POSTPONED, "new processes fail too"
)


class CheckEvidence(NamedTuple):
    """What the ranks have seen in the step that is checked."""

    result: StepResult
    precision: str
    why_other_masks: str = ""
    """The reason why the step draws other random numbers, which explains `OTHER_MASKS`."""
    why_other_data: str = ""
    """The reason why the step may have had another batch, which explains any difference."""
    defect: str = ""
    """Something that is wrong whatever the result is, such as microbatches that never ran."""
    is_deterministic: bool = False
    """Whether only other state can change the loss, as `must_repeat_exactly` says."""

    @property
    def tolerance(self) -> Tolerance:
        """The differences that a correct recovery may show on the same batch."""
        return OTHER_MASKS if self.why_other_masks else self.narrowed(TOLERANCES[self.precision])

    def narrowed(self, tolerance: Tolerance) -> Tolerance:
        """Return what a deterministic job leaves of a tolerance. One equal norm may be chance."""
        is_exact = self.is_deterministic and not (self.why_other_masks or self.why_other_data)
        return tolerance._replace(loss=LAST_BITS) if is_exact else tolerance

    def agrees_with(self, other: StepResult) -> bool:
        """Return whether the result is within that tolerance of an `other` one."""
        return _distance(other, self.result, self.tolerance) <= 1

    def repeats(self, other: StepResult) -> bool:
        """Return whether the result is so close to an `other` one that it needs no excuse."""
        return _distance(other, self.result, self.narrowed(TOLERANCES["float32"])) <= 1


class _Finding(NamedTuple):
    outcome: CheckOutcome
    reason: str
    cleared: Sequence[RecoveryKind] = ()
    """The other kinds whose mismatch this finding replaces."""


def must_repeat_exactly(
    check: Check, earlier: Sequence[RecoveryVerdict], *, is_asked: bool
) -> bool:
    """Return whether the job has shown that it is deterministic, or `is_asked` to be by a flag."""
    return not check.has_other_layout and (is_asked or any(it.is_deterministic for it in earlier))


def judge(
    check: Check,
    seen: CheckEvidence,
    earlier: Sequence[RecoveryVerdict],
    *,
    is_trusted: bool = False,
) -> tuple[RecoveryVerdict, ...]:
    """Return the verdict on a recovery, followed by what that means for other kinds."""
    is_exact = seen.result == check.known and not check.has_other_layout
    # A loss alone often agrees by chance, and only --clip-grad gives a gradient norm.
    is_proof = is_exact and bool(seen.result.grad_norm)
    has_shown = is_proof or any(it.is_deterministic for it in earlier)
    verdicts = _verdicts(check, seen, earlier, is_trusted)
    return tuple(replace(it, is_deterministic=has_shown) for it in verdicts)


def _verdicts(
    check: Check, seen: CheckEvidence, earlier: Sequence[RecoveryVerdict], is_trusted: bool
) -> tuple[RecoveryVerdict, ...]:
    in_place = next((it for it in earlier if it.kind is RecoveryKind.IN_PLACE), None)
    verdicts = _on_layout(check, seen, earlier, is_trusted)
    if check.reentry is not None:
        own = _in_place(check, seen, in_place.covers if in_place else ())
        return (own,) if own.stops_ranks or check.kind is own.kind else (*verdicts, own)
    if in_place is not None and in_place.outcome is CheckOutcome.RETRIED:
        return _in_new_processes(check, seen, verdicts, in_place)
    return verdicts


def find_dispute(
    check: Check, seen: CheckEvidence, earlier: Sequence[RecoveryVerdict], verdict: RecoveryVerdict
) -> Dispute | None:
    """Return what a second step must settle before `verdict` rules out snapshots, if anything."""
    if (verdict.kind, verdict.outcome) != (RecoveryKind.SAME_LAYOUT, CheckOutcome.MISMATCH):
        return None
    if check.known is None or check.dispute is not None or seen.defect:
        return None
    rounding = TOLERANCES[seen.precision]
    if math.isinf(_distance(check.known, seen.result, rounding)):
        # Training must not continue from a NaN, or from a batch with other tokens.
        return None
    first = _failed_attempts(earlier, seen.result.step)[check.kind]
    return Dispute(check.known, seen.result, _distance(first, seen.result, rounding))


def ask_for_second_step(dispute: Dispute, result: StepResult) -> tuple[RecoveryVerdict, Check]:
    """Return the verdict and the next plan's check, given the `result` of the second step."""
    reason = (
        f"{_comparison(dispute.old, dispute.new)}, but the failing GPU may have computed the old "
        f"values wrongly, so iteration {result.step + 1} is checked too"
    )
    kind = RecoveryKind.SAME_LAYOUT
    return RecoveryVerdict(kind, CheckOutcome.RETRIED, reason), Check(kind, result, dispute=dispute)


def judge_restore(
    layout: RecoveryKind, error: str, earlier: Sequence[RecoveryVerdict], *, is_in_place: bool
) -> tuple[RecoveryVerdict, ...]:
    """Return the verdicts on a recovery whose restored state is not that of the snapshot."""
    if is_in_place:
        return (RecoveryVerdict(RecoveryKind.IN_PLACE, CheckOutcome.RETRIED, error),)
    failed = {it.kind: it.outcome for it in earlier if it.stops_ranks}
    # A transient error, such as a missing mount, must not cost the snapshots.
    verdict = RecoveryVerdict(
        layout, CheckOutcome.MISMATCH if layout in failed else CheckOutcome.RETRIED, error
    )
    is_shared = failed.get(RecoveryKind.IN_PLACE) is CheckOutcome.RETRIED
    return (verdict, _SHARED_DEFECT) if is_shared else (verdict,)


# Layouts, snapshots and checkpoints.


def _on_layout(
    check: Check, seen: CheckEvidence, earlier: Sequence[RecoveryVerdict], is_trusted: bool
) -> tuple[RecoveryVerdict, ...]:
    """Return the verdict on `check.kind`, followed by any that withdraw `earlier` mismatches."""
    if check.dispute and check.kind is RecoveryKind.SAME_LAYOUT and check.reentry is None:
        return (_on_second_step(check, seen),)
    outcome, reason, cleared = _finding(check, seen, _failed_attempts(earlier, seen.result.step))
    verdict = RecoveryVerdict(check.kind, outcome, reason, None if seen.defect else seen.result)
    if is_trusted and verdict.stops_ranks:
        reason += "; training continues, because megatron.protection is trusted"
        verdict = RecoveryVerdict(check.kind, CheckOutcome.NOT_VERIFIED, reason)
    return verdict, *(RecoveryVerdict(kind, outcome, reason) for kind in cleared)


def _failed_attempts(
    earlier: Sequence[RecoveryVerdict], step: int
) -> dict[RecoveryKind, StepResult]:
    """Return the results with which new processes have failed the check of `step`."""
    return {
        verdict.kind: verdict.result
        for verdict in earlier
        if verdict.stops_ranks and verdict.kind is not RecoveryKind.IN_PLACE
        if verdict.result and verdict.result.step == step
    }


def _finding(
    check: Check, seen: CheckEvidence, attempts: dict[RecoveryKind, StepResult]
) -> _Finding:
    known = check.known
    if seen.defect:
        return _Finding(CheckOutcome.MISMATCH, seen.defect)
    if known is None:
        why = "no uncommitted step with a reliable result was left to repeat"
        return _Finding(CheckOutcome.POSTPONED, why)
    if not seen.agrees_with(known):
        return _explain_difference(check, known, seen, attempts)
    found = _comparison(known, seen.result)
    if why := seen.why_other_masks or seen.why_other_data:
        return _Finding(CheckOutcome.NOT_VERIFIED, f"{found}, but {why}")
    if check.has_other_layout and not known.grad_norm:
        why = "only --clip-grad gives a gradient norm"
        return _Finding(CheckOutcome.NOT_VERIFIED, f"{found}, but {why}")
    if not check.has_other_layout and seen.result != known:
        why = "nondeterministic kernels or unregistered state can cause that"
        return _Finding(CheckOutcome.CLOSE, f"{found}; {why}")
    return _Finding(CheckOutcome.VERIFIED, found)


def _explain_difference(
    check: Check, known: StepResult, seen: CheckEvidence, attempts: dict[RecoveryKind, StepResult]
) -> _Finding:
    """Find out why a result is not the `known` one. The recovery is the last to be blamed."""
    found = _comparison(known, seen.result)
    others = {kind: result for kind, result in attempts.items() if kind is not check.kind}
    alike = [kind for kind, result in others.items() if seen.agrees_with(result)]
    # Both smaller layouts have fewer full replicas, and may scale the gradients equally wrongly.
    is_smaller = check.kind in (RecoveryKind.REDUCED_TP, RecoveryKind.FEWER_REPLICAS)
    is_gross = _distance(known, seen.result, GROSS) > 1
    if alike and not (is_smaller and is_gross):
        why = (
            "two kinds of recovery agree on that, so either the failing GPU computed wrongly, or "
            "the script has a fault that both share (everstep verify tells which)"
        )
        return _Finding(CheckOutcome.OLD_RESULT_SUSPECT, f"{found}; {why}", alike)
    if check.kind is RecoveryKind.CHECKPOINT:
        return _after_checkpoint(known, seen, others)
    if seen.why_other_data:
        return _Finding(CheckOutcome.NOT_VERIFIED, f"{found}, but {seen.why_other_data}")
    has_overflowed = seen.precision == "float16" and not math.isfinite(seen.result.grad_norm)
    if has_overflowed and check.has_other_layout:
        return _Finding(CheckOutcome.POSTPONED, f"iteration {known.step + 1} overflowed in float16")
    if check.kind not in attempts:
        return _Finding(CheckOutcome.RETRIED, found)

    results = known, attempts[check.kind], seen.result
    if _differ_alike(*results, seen.tolerance, NOISE):
        return _Finding(CheckOutcome.MISMATCH, found)
    # If the layout changes the masks, so does the second attempt, whether or not a flag shows any.
    if check.has_other_layout and _differ_alike(*results, OTHER_MASKS, NOISE_OF_MASKS):
        return _Finding(CheckOutcome.MISMATCH, found)
    why = "the first attempt had yet other values, so the job is not deterministic"
    return _Finding(CheckOutcome.NOT_VERIFIED, f"{found}, but {why}")


def _after_checkpoint(
    known: StepResult, seen: CheckEvidence, others: dict[RecoveryKind, StepResult]
) -> _Finding:
    """Kernels drift over the steps since a checkpoint, so being much closer upholds a mismatch."""
    distance = _distance(known, seen.result, seen.tolerance)
    cleared = [
        kind
        for kind, result in others.items()
        if distance > NOISE * _distance(known, result, seen.tolerance)
    ]
    if others and not cleared:
        why = "which is much closer than from the snapshot"
    else:
        why = "so a resume from the checkpoint does not reproduce it either"
    return _Finding(CheckOutcome.NOT_VERIFIED, f"{_comparison(known, seen.result)}, {why}", cleared)


def _on_second_step(check: Check, seen: CheckEvidence) -> RecoveryVerdict:
    """Judge the snapshots by a step whose known result comes from healthy GPUs."""
    known = check.known
    dispute = check.dispute
    assert known is not None and dispute is not None
    # State that snapshots lack has had only one step to change, so only the job's noise is allowed.
    share = min(1.0, dispute.noise / NOISE_IN_SECOND_STEP)
    tolerance = Tolerance(*(max(LAST_BITS, share * it) for it in TOLERANCES[seen.precision]))
    found = _comparison(dispute.old, dispute.new)
    if _distance(known, seen.result, tolerance) > 1:
        reason = f"{found}, and {_comparison(known, seen.result)}"
        return RecoveryVerdict(check.kind, CheckOutcome.MISMATCH, reason, dispute.new)
    why = (
        f"iteration {known.step + 1} repeats correctly, so either the failing GPU computed "
        "wrongly, or the script has unregistered state that rarely changes"
    )
    return RecoveryVerdict(check.kind, CheckOutcome.OLD_RESULT_SUSPECT, f"{found}; {why}")


# Recoveries in place.


def _in_place(check: Check, seen: CheckEvidence, covered: tuple[Reentry, ...]) -> RecoveryVerdict:
    """Judge processes that have run the script before. In doubt, new ones repeat the step."""
    kind = RecoveryKind.IN_PLACE
    known = check.known
    reentry = check.reentry
    assert reentry is not None
    if seen.defect:
        return RecoveryVerdict(kind, CheckOutcome.RETRIED, seen.defect)
    outcome, reason, _ = _finding(check, seen, {})
    if known is None or outcome is CheckOutcome.POSTPONED:
        return RecoveryVerdict(kind, outcome, reason, None, covered)
    is_blurred = check.has_other_layout and (seen.why_other_masks or seen.why_other_data)
    tolerance = OTHER_MASKS if is_blurred else _in_place_tolerance(check, seen)
    if _distance(known, seen.result, tolerance) > 1:
        outcome = CheckOutcome.RETRIED
        reason = _comparison(known, seen.result)
    elif check.is_known_unproven:
        why = "but the processes that computed it before had not been checked either"
        return RecoveryVerdict(kind, CheckOutcome.POSTPONED, f"{reason}, {why}", None, covered)
    layouts = {reentry.layout}
    if outcome.has_passed:
        layouts.add(RecoveryKind.SAME_LAYOUT)
    shown = {Reentry(it, spare) for it in layouts for spare in (False, reentry.has_warm_spare)}
    return RecoveryVerdict(kind, outcome, reason, seen.result, tuple(sorted(shown.union(covered))))


def _in_new_processes(
    check: Check,
    seen: CheckEvidence,
    verdicts: tuple[RecoveryVerdict, ...],
    attempt: RecoveryVerdict,
) -> tuple[RecoveryVerdict, ...]:
    """Add to the `verdicts` on new processes what they show about the `attempt` in place."""

    def found(outcome: CheckOutcome, clause: str) -> RecoveryVerdict:
        return RecoveryVerdict(
            attempt.kind, outcome, f"{attempt.reason}, {clause}", None, attempt.covers
        )

    if seen.defect:
        return *verdicts, _SHARED_DEFECT
    mismatch = found(CheckOutcome.MISMATCH, "which new processes did not reproduce")
    if check.known is None or attempt.result is None or attempt.result.step != seen.result.step:
        return *verdicts, mismatch
    tolerance = _in_place_tolerance(check, seen)
    from_attempt = _distance(attempt.result, seen.result, tolerance)
    from_known = _distance(check.known, seen.result, tolerance)
    if from_attempt <= 1:
        return *verdicts, found(CheckOutcome.NOT_VERIFIED, "but new processes give the same values")
    if not verdicts[0].stops_ranks and from_known >= NOISE_IN_PLACE * from_attempt:
        why = "but new processes do not reproduce the step either"
        return *verdicts, found(CheckOutcome.NOT_VERIFIED, why)
    if check.is_known_unproven and from_known > 1:
        why = "the known result followed an unchecked recovery in place, and may be wrong too"
        return RecoveryVerdict(check.kind, CheckOutcome.POSTPONED, why), mismatch
    if verdicts[0].outcome is CheckOutcome.RETRIED:
        # One more attempt shows whether the job is deterministic.
        return verdicts
    return *verdicts, mismatch


def _in_place_tolerance(check: Check, seen: CheckEvidence) -> Tolerance:
    return seen.narrowed(tolerance_for(seen.precision, has_other_layout=check.has_other_layout))


def tolerance_for(precision: str, *, has_other_layout: bool) -> Tolerance:
    """In the same layout, a forward pass rounds much as before, so a small loss term shows."""
    tolerance = TOLERANCES[precision]
    if has_other_layout or precision == "float32":
        return tolerance
    return tolerance._replace(loss=LOSS_IN_PLACE * tolerance.loss)


# Comparing results.


def _differ_alike(
    known: StepResult, first: StepResult, second: StepResult, tolerance: Tolerance, noise: float
) -> bool:
    """Return whether two attempts miss the known result, and are much closer to each other."""
    distance = _distance(known, second, tolerance)
    return distance > 1 and _distance(first, second, tolerance) <= noise * distance


def _distance(known: StepResult, result: StepResult, tolerance: Tolerance) -> float:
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
