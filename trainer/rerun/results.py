"""What the runs of a step gave, and how two of them are compared.

Pure. Two runs of the same samples on the same devices give the same bits where the arithmetic is
deterministic. On other devices they do if the layouts are the same, and differ by rounding if not.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.trainer.rerun.spike import Bounds


@dataclass(frozen=True, slots=True)
class LocalBatchResult:
    """What one replica computed of one share of the batch: the mean loss, and the norm of that
    loss's gradient in the tensors that are cut over slots."""

    loss: float
    grad_norm: float


@dataclass(frozen=True, slots=True)
class StepResult:
    """What all ranks know after the vote: the mean loss of each replica's share, that of the batch,
    and the norm of its gradient.

    `sums_agree`: the replicas have the same sums of the gradients, as far as that was checked.
    `outvoted`: the place of the one that has others than most.
    """

    losses: tuple[float, ...]
    loss: float
    grad_norm: float
    sums_agree: bool = True
    outvoted: int | None = None

    def anomaly(self, bounds: Bounds | None) -> AnomalyKind | None:
        """What is wrong with the step, if anything; nothing finite is without `bounds`."""
        if not self.sums_agree:
            return AnomalyKind.GRAD_SUM
        figures = (self.loss, self.grad_norm)
        if any(map(math.isnan, figures)):
            return AnomalyKind.NAN
        if any(map(math.isinf, figures)):
            return AnomalyKind.INF
        if bounds is not None and self.loss > bounds.loss:
            return AnomalyKind.SPIKE
        if bounds is not None and self.grad_norm > bounds.grad_norm:
            return AnomalyKind.GRAD_NORM
        return None

    @property
    def is_applicable(self) -> bool:
        """Whether the update can be applied."""
        return self.sums_agree and math.isfinite(self.loss) and math.isfinite(self.grad_norm)

    def difference(self, other: StepResult) -> float:
        """The largest relative difference to another run of the step."""
        if self.sums_agree != other.sums_agree:
            return math.inf
        mine, theirs = ((*each.losses, each.loss, each.grad_norm) for each in (self, other))
        return max(map(relative_difference, mine, theirs))


def relative_difference(first: float, second: float) -> float:
    """The difference over the mean: 0 for equal values, and for two that are no number; infinite
    where only one of both is finite."""
    if first == second or (math.isnan(first) and math.isnan(second)):
        return 0.0
    if not (math.isfinite(first) and math.isfinite(second)) or first == -second:
        return math.inf
    return abs((first - second) / (first + second) * 2)


def differ(first: LocalBatchResult, second: LocalBatchResult, tolerance: float) -> bool:
    """Whether two replicas computed different things of the same samples."""
    pairs = (first.loss, second.loss), (first.grad_norm, second.grad_norm)
    return any(relative_difference(*pair) > tolerance for pair in pairs)


@dataclass(frozen=True, slots=True)
class Verdict:
    """Whom two runs of each share speak against. `disputed`: some of them differ. `replica`: the
    place of the one that is wrong in the order of replicas; None if that is open, or none is."""

    disputed: bool
    replica: int | None = None


def arbitrate(
    own: Sequence[LocalBatchResult], others: Sequence[LocalBatchResult], tolerance: float
) -> Verdict:
    """Decide which replica is wrong, as shown by the shares of all of them.

    ``own[i]`` is what replica i computed of its share, ``others[i]`` what the replica after it made
    of the same samples; the first one comes after the last. A replica that is wrong is so in two
    comparisons, its neighbours in one. With two replicas, or where one is wrong only with some
    samples, the result that is not finite, or the larger one, speaks against who computed it: too
    large is what led here.
    """
    count = len(own)
    against = [0] * count
    for place, (mine, theirs) in enumerate(zip(own, others, strict=True)):
        if differ(mine, theirs, tolerance):
            after = (place + 1) % count
            against[place] += 2
            against[after] += 2
            match _larger(mine, theirs):
                case 0:
                    against[place] += 1
                case 1:
                    against[after] += 1
    worst = max(against)
    wrong = [place for place, points in enumerate(against) if points == worst]
    return Verdict(worst > 0, wrong[0] if worst > 0 and len(wrong) == 1 else None)


def _larger(first: LocalBatchResult, second: LocalBatchResult) -> int | None:
    """Which of two results is too large, 0 or 1; None if neither is more so than the other."""
    ratio = _excess(first, second), _excess(second, first)
    return None if ratio[0] == ratio[1] else int(ratio[1] > ratio[0])


def _excess(first: LocalBatchResult, second: LocalBatchResult) -> float:
    """How many times as large as the second one the first is, in loss or norm; infinite where only
    the first is not finite."""
    pairs = (first.loss, second.loss), (first.grad_norm, second.grad_norm)
    return max(map(_ratio, pairs))


def _ratio(pair: tuple[float, float]) -> float:
    first, second = pair
    if not math.isfinite(first):
        return math.inf if math.isfinite(second) else 1.0
    if not math.isfinite(second):
        return 0.0
    return first / second if second > 0 else (1.0 if first == second else math.inf)
