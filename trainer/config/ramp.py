"""Computes each step's global batch size."""

from __future__ import annotations

from everstep.trainer.config.stages import stage_at
from everstep.trainer.config.train import TrainConfig


def samples_before(train: TrainConfig, step: int) -> int:
    """Return the number of samples in the steps before `step`."""
    return stage_at(train, step).samples_until(step)


def batch_size(train: TrainConfig, step: int) -> int:
    """Return the global batch size of a step."""
    return samples_before(train, step + 1) - samples_before(train, step)
