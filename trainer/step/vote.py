"""The commit vote: what all ranks sum behind a step, and what follows from the sums.

Workers of two versions vote together in a rolling upgrade, so the fields keep their places.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from everstep.elastic.checkpoint.manifest import Tier
from everstep.trainer.rerun.spike import Bounds


class Vote(NamedTuple):
    """Fields of the commit vote; each is the sum over all ranks.

    Gradients are sums over tokens, so `square_norm` is that of the summed gradient. The digest's
    halves are exact as long as a batch has at most 2**21 samples. Four fields count ranks: those
    that were asked to stop after this step, those that were asked for a checkpoint of either tier,
    and those that still write their share of one.

    `informed` ranks know enough steps to say what is believed of this one; the three fields before
    it are sums over these. `skipped` is set behind the vote: the step has no update, whatever its
    numbers are.

    `user_errors` counts exceptions of the data set or the loss function, and token ids outside the
    vocabulary. `batch_balance` is 0 unless ranks that must share a batch have different ones
    (`trainer.step.user_code`). `callback_errors`: the callback raised after so many steps
    right before this one.
    """

    square_norm: float
    loss_sum: float
    tokens: float
    digest_upper: float
    digest_lower: float
    pause: float
    save: float
    save_locally: float
    writing: float
    loss_bounds: float = 0.0
    norm_bounds: float = 0.0
    spikes: float = 0.0
    informed: float = 0.0
    valid_loss_sum: float = 0.0
    valid_tokens: float = 0.0
    skipped: float = 0.0
    user_errors: float = 0.0
    batch_balance: float = 0.0
    callback_errors: float = 0.0

    @classmethod
    def of(cls, numbers: Sequence[float]) -> Vote:
        """The fields of a vote; the sums of a script's metrics may follow them."""
        return cls(*numbers[: len(cls._fields)])

    @property
    def bounds(self) -> Bounds | None:
        """What is believed of the step; None where no rank knows."""
        if not self.informed:
            return None
        return Bounds(self.loss_bounds / self.informed, self.norm_bounds / self.informed)

    @property
    def in_a_row(self) -> int:
        """How many steps right before this one were spikes, as far as a rank knows."""
        return round(self.spikes / self.informed) if self.informed else 0

    @property
    def loss(self) -> float:
        """The mean loss."""
        return self.loss_sum / (self.tokens or 1)

    @property
    def valid_loss(self) -> float | None:
        """The mean loss on validation data; None where the step does not measure it."""
        return self.valid_loss_sum / self.valid_tokens if self.valid_tokens else None

    @property
    def saves(self) -> frozenset[Tier]:
        """The tiers for which a checkpoint was asked for."""
        asked = {Tier.SHARED: self.save, Tier.LOCAL: self.save_locally}
        return frozenset(tier for tier, ranks in asked.items() if ranks)

    @property
    def grad_norm(self) -> float:
        """Norm of the gradient of the mean loss."""
        return math.sqrt(self.square_norm) / (self.tokens or 1) if self.is_finite else math.nan

    @property
    def is_finite(self) -> bool:
        """Whether loss and gradients are numbers."""
        return math.isfinite(self.square_norm) and math.isfinite(self.loss_sum)
