"""What one rank has computed in a step, before the data-parallel reduction."""

from __future__ import annotations

from typing import NamedTuple


class RankResult(NamedTuple):
    """A loss over `terms` tokens or microbatches, and a norm. The defaults mean unknown."""

    loss_sum: float = 0.0
    terms: float = 0.0
    grad_norm: float | None = None
