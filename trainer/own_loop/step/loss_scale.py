"""Dynamic loss scaling for float16 training.

Small gradients underflow in float16 unless the loss is scaled up. If the scale is too large, some
gradients overflow and the step has no update. So the scale falls after overflows, and rises after a
run of steps without any. The rules and the setting names are those of megatron-core's
DynamicGradScaler. This module does no I/O: every rank derives the same next scale from the commit
vote.

As in Megatron, a step that overflows advances neither the learning rate schedule nor Adam's count
of updates. Such steps are counted here, so that the counts are saved and restored with the scale.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from everstep.trainer.config.train import TrainConfig

FACTOR: Final = 2.0


class LossScale(NamedTuple):
    """The state of the dynamic loss scaler."""

    value: float
    """The loss scale of the next step."""
    fine: int
    """The number of consecutive steps without an overflow."""
    left: int
    """The number of further overflows after which the scale falls (the hysteresis)."""
    overflows: int = 0
    """The total number of steps that overflowed."""
    samples: int = 0
    """The total number of samples in the steps that overflowed."""

    @classmethod
    def of(cls, numbers: Sequence[float]) -> LossScale:
        """Build the loss scaler's state from its field values, such as those in a checkpoint."""
        return cls(numbers[0], *map(int, numbers[1:]))

    @property
    def record(self) -> tuple[float, ...]:
        """The loss scaler's fields to save in a checkpoint's manifest.

        Checkpoint formats before 4 have only the first three fields.
        """
        return tuple(self) if self.overflows else self[:3]

    def factor(self, train: TrainConfig) -> float:
        """Return the factor by which to multiply the sum of a microbatch's token losses.

        In float16, the factor is the loss scale divided by the microbatch's token count, because
        the scale is meant for the mean loss. The count is rounded down to a power of 2, so that the
        multiplication causes no rounding error. In other precisions, the factor is 1.
        """
        if train.dtype != "float16":
            return 1.0
        tokens = train.micro_batch_size * train.seq_length
        return self.value / (1 << tokens.bit_length() - 1)

    def after(self, is_finite: bool, train: TrainConfig, samples: int = 0) -> LossScale:
        """Return the loss scale after a step of `samples` samples that was finite or overflowed."""
        if not is_finite:
            left = self.left - 1
            fallen = max(self.value / FACTOR, train.min_loss_scale)
            counts = (self.overflows + 1, self.samples + samples) if train.revision > 1 else ()
            return LossScale(fallen if left <= 0 else self.value, 0, left, *counts)
        if self.fine + 1 < train.loss_scale_window:
            return self._replace(fine=self.fine + 1)
        return self._replace(value=self.value * FACTOR, fine=0, left=train.hysteresis)


NO_SCALE: Final = (0.0, 0, -math.inf, 0, 0)
"""The values that a rank without a loss scale contributes to a MAX all-reduce of `LossScale`. They
never exceed those of a real loss scale."""


def initial_scale(train: TrainConfig) -> LossScale:
    """Return the loss scale of a job's first step, which stays 1 unless the job uses float16."""
    value = train.initial_loss_scale if train.dtype == "float16" else 1.0
    return LossScale(value, 0, train.hysteresis)
