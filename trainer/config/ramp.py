"""Computes each step's global batch size."""

from __future__ import annotations

from everstep.trainer.config.train import TrainConfig


def samples_before(train: TrainConfig, step: int) -> int:
    """Return the number of samples in the steps before `step`."""
    samples = 0
    for part in train.batch_ramp:
        steps = min(step, part.steps)
        samples += steps * part.samples
        step -= steps
    return samples + step * train.global_batch_size
