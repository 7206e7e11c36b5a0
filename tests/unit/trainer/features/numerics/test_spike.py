"""The spike detector on noise, on jumps, and on losses whose trend changes."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import numpy.typing as npt
import pytest

from everstep.elastic.config.numerics import SpikeConfig
from everstep.trainer.features.numerics.judging.spike import SpikeDetector

Noise = npt.NDArray[np.float64]
NOISES: dict[str, Callable[[np.random.Generator, int], Noise]] = {
    "normal": lambda rng, size: rng.standard_normal(size),
    "laplace": lambda rng, size: rng.laplace(size=size),
    "student": lambda rng, size: rng.standard_t(5, size=size),
}
WARM = 300
"""Steps after which the default window is full."""


def spikes(detector: SpikeDetector, losses: Noise, grad_norm: float = 1.0) -> list[int]:
    """The steps at which a loss is not believed."""
    found = []
    for step, loss in enumerate(map(float, losses)):
        bounds = detector.bounds
        is_spike = bounds is not None and loss > bounds.loss
        if is_spike:
            found.append(step)
        detector.observe(loss, grad_norm, detector.in_a_row + 1 if is_spike else 0)
    return found


@pytest.mark.parametrize("kind", NOISES)
def test_noise_gives_at_most_one_false_alarm_in_ten_thousand_steps(kind: str) -> None:
    steps = 40_000
    losses = 3.0 + 0.05 * NOISES[kind](np.random.default_rng(7), steps)
    assert len(spikes(SpikeDetector(SpikeConfig()), losses)) <= steps / 10_000


def test_every_jump_by_eight_deviations_is_found_within_two_steps() -> None:
    rng, deviation = np.random.default_rng(3), 0.6745
    for _ in range(100):
        losses = rng.standard_normal(WARM + 23)
        losses[WARM + 20 :] += 8 * deviation
        found = spikes(SpikeDetector(SpikeConfig()), losses)
        assert found and found[0] >= WARM + 20, found
