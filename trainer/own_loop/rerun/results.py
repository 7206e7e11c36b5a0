"""The results of the runs of a step, and their comparison.

This module does no I/O. With deterministic kernels, two runs of the same samples on the same GPUs
give the same bits. So do runs on other GPUs with the same layout. Runs at different layouts differ
by rounding.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.trainer.numerics.spike import Bounds


@dataclass(frozen=True, slots=True)
class LocalBatchResult:
    """One replica's result for one local batch.

    `loss` is the mean loss, and `grad_norm` the norm of its gradient in the TP-sharded tensors.
    """

    loss: float
    grad_norm: float


@dataclass(frozen=True, slots=True)
class StepResult:
    """The results of a training step that all ranks share, such as its loss and gradient norm.

    The ranks get them from the all-reduce that ends the step.
    """

    losses: tuple[float, ...]
    """The mean loss of each replica's local batch."""
    loss: float
    """The mean loss of the global batch."""
    grad_norm: float
    sums_agree: bool = True
    """Whether all replicas have the same all-reduced gradients, as far as that was checked."""
    outvoted: int | None = None
    """The index of the replica whose all-reduced gradients differ from the majority's."""

    def anomaly(self, bounds: Bounds | None) -> AnomalyKind | None:
        """Return the kind of anomaly in this result, such as a NaN or a spike, or None.

        `bounds` are the spike thresholds. Without them, spikes are not detected.
        """
        if not self.sums_agree:
            return AnomalyKind.GRAD_SUM
        values = (self.loss, self.grad_norm)
        if any(map(math.isnan, values)):
            return AnomalyKind.NAN
        if any(map(math.isinf, values)):
            return AnomalyKind.INF
        return bounds.exceeded_by(*values) if bounds else None

    @property
    def is_applicable(self) -> bool:
        """Whether the loss and gradient norm are finite, and the replicas' gradients agree."""
        return self.sums_agree and math.isfinite(self.loss) and math.isfinite(self.grad_norm)

    def difference(self, other: StepResult) -> float:
        """Return the largest relative difference in loss or gradient norm from `other`.

        `other` is the result of computing the same step another time.
        """
        if self.sums_agree != other.sums_agree:
            return math.inf
        mine, theirs = ((*run.losses, run.loss, run.grad_norm) for run in (self, other))
        return max(map(relative_difference, mine, theirs))


def relative_difference(first: float, second: float) -> float:
    """Return the difference of two values divided by their mean.

    The result is 0 for equal values and for two NaNs, and infinite if only one value is finite.
    """
    if first == second or (math.isnan(first) and math.isnan(second)):
        return 0.0
    if not (math.isfinite(first) and math.isfinite(second)) or first == -second:
        return math.inf
    return abs((first - second) / (first + second) * 2)


def differ(first: LocalBatchResult, second: LocalBatchResult, tolerance: float) -> bool:
    """Return whether two results for the same samples differ by more than `tolerance`."""
    pairs = (first.loss, second.loss), (first.grad_norm, second.grad_norm)
    return any(relative_difference(*pair) > tolerance for pair in pairs)


@dataclass(frozen=True, slots=True)
class Verdict:
    """The outcome of computing each replica's batch on two replicas and comparing the results.

    `disputed` is true if the two results differ for any batch. `replica` is the index of the faulty
    replica, or None if there is none or it cannot be identified.
    """

    disputed: bool
    replica: int | None = None


def arbitrate(
    own: Sequence[LocalBatchResult], others: Sequence[LocalBatchResult], tolerance: float
) -> Verdict:
    """Identify the faulty replica, after each replica's batch was computed on two replicas.

    ``own[i]`` is replica i's result for its own batch, and ``others[i]`` is the result of replica i
    + 1 (wrapping around) for that batch. A faulty replica is part of two mismatches, and each of
    its neighbors of only one. That is not decisive with two replicas, or if only some samples
    trigger the fault. The replica with the larger or non-finite result is then blamed, because the
    rerun was caused by too large a value.
    """
    count = len(own)
    against = [0] * count
    for replica, (mine, theirs) in enumerate(zip(own, others, strict=True)):
        if differ(mine, theirs, tolerance):
            after = (replica + 1) % count
            against[replica] += 2
            against[after] += 2
            match _larger(mine, theirs):
                case 0:
                    against[replica] += 1
                case 1:
                    against[after] += 1
    worst = max(against)
    wrong = [replica for replica, points in enumerate(against) if points == worst]
    return Verdict(worst > 0, wrong[0] if worst > 0 and len(wrong) == 1 else None)


def _larger(first: LocalBatchResult, second: LocalBatchResult) -> int | None:
    """Return which of two results (0 or 1) has the larger loss or gradient norm. None is a tie."""
    ratio = _excess(first, second), _excess(second, first)
    return None if ratio[0] == ratio[1] else int(ratio[1] > ratio[0])


def _excess(first: LocalBatchResult, second: LocalBatchResult) -> float:
    """Return the factor by which `first` exceeds `second` in loss or in gradient norm.

    The larger of the two factors counts. A factor is infinite if only the value of `first` is NaN
    or infinite.
    """
    pairs = (first.loss, second.loss), (first.grad_norm, second.grad_norm)
    return max(map(_ratio, pairs))


def _ratio(pair: tuple[float, float]) -> float:
    first, second = pair
    if not math.isfinite(first):
        return math.inf if math.isfinite(second) else 1.0
    if not math.isfinite(second):
        return 0.0
    return first / second if second > 0 else (1.0 if first == second else math.inf)
