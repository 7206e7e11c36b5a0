"""The fields of the commit vote, the all-reduce that ends a step, and values derived from them.

Workers of two versions vote together in a rolling upgrade, so the order of the fields is fixed.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from everstep.elastic.checkpoint.manifest import Tier
from everstep.trainer.numerics.spike import Bounds


class Vote(NamedTuple):
    """The fields of the commit vote, the all-reduce that ends a step.

    Each field is a sum over all ranks.
    """

    square_norm: float
    """The squared norm of the gradient of the summed token losses."""
    loss_sum: float
    tokens: float
    digest_upper: float
    """The upper half of the digest of the step's samples. The sums of both halves are exact for up
    to 2**21 samples."""
    digest_lower: float
    pause: float
    """The number of ranks that were asked to stop after this step."""
    save: float
    """The number of ranks that were asked for a checkpoint in shared storage."""
    save_locally: float
    """The number of ranks that were asked for a node-local checkpoint."""
    writing: float
    """The number of ranks that are still writing a checkpoint shard."""
    loss_bounds: float = 0.0
    norm_bounds: float = 0.0
    spikes: float = 0.0
    informed: float = 0.0
    """The number of ranks that have seen enough steps to detect loss spikes. `loss_bounds`,
    `norm_bounds` and `spikes` are sums over these ranks."""
    valid_loss_sum: float = 0.0
    valid_tokens: float = 0.0
    skipped: float = 0.0
    """A flag that is set after the all-reduce if the step's optimizer update is skipped regardless
    of its result."""
    user_errors: float = 0.0
    """The number of exceptions in the data set or the loss function, and of invalid token IDs."""
    batch_balance: float = 0.0
    """A value that is zero unless ranks that should read the same batch read different ones
    (`trainer.own_loop.step.user_code`)."""
    callback_errors: float = 0.0
    """The number of consecutive steps, up to the previous one, in which the user's callback raised
    an exception."""

    @classmethod
    def of(cls, numbers: Sequence[float]) -> Vote:
        """Parse the output of the all-reduce that ends a step, ignoring the script's metrics."""
        return cls(*numbers[: len(cls._fields)])

    @property
    def bounds(self) -> Bounds | None:
        """The loss and gradient norm above which the step is a spike.

        The value is None if no rank has seen enough steps.
        """
        if not self.informed:
            return None
        return Bounds(self.loss_bounds / self.informed, self.norm_bounds / self.informed)

    @property
    def in_a_row(self) -> int:
        """The number of consecutive steps with a loss or gradient spike just before this step.

        Only ranks that have seen enough steps to detect spikes contribute.
        """
        return round(self.spikes / self.informed) if self.informed else 0

    @property
    def loss(self) -> float:
        """The mean loss per token."""
        return self.loss_sum / (self.tokens or 1)

    @property
    def valid_loss(self) -> float | None:
        """The mean validation loss, or None if the step ran no validation."""
        return self.valid_loss_sum / self.valid_tokens if self.valid_tokens else None

    @property
    def saves(self) -> frozenset[Tier]:
        """The storage tiers (shared or node-local) for which a checkpoint was requested."""
        asked = {Tier.SHARED: self.save, Tier.LOCAL: self.save_locally}
        return frozenset(tier for tier, ranks in asked.items() if ranks)

    @property
    def grad_norm(self) -> float:
        """The norm of the gradient of the mean loss."""
        return math.sqrt(self.square_norm) / (self.tokens or 1) if self.is_finite else math.nan

    @property
    def is_finite(self) -> bool:
        """Whether the loss and the gradients are finite."""
        return math.isfinite(self.square_norm) and math.isfinite(self.loss_sum)
