"""Checksums of the tensors that a rank exchanges in a repeated step, and their comparison.

Megatron's kernels need not be deterministic, so a hash would differ in every run, and a norm would
miss garbage of the right magnitude. Each checksum is therefore a count sketch: a few sums of the
tensor's elements with fixed random signs. The distance between two of them estimates the distance
between their tensors.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np
import torch
from msgspec import Struct
from numpy.typing import NDArray
from torch import Tensor
from torch.nn.functional import pad

from everstep.trainer.features.numerics.judging.culprit import CLEARLY, FirstWrong

SUMS: Final = 32
"""The length of a checksum, with which it estimates a distance to about 13%."""
PIECE: Final = SUMS * 131_071
"""The number of elements that are summed at a time. It is no multiple of any hidden size."""
HUGE: Final = 1e10
"""A norm that no sound tensor has. It may overflow only on the healthy GPU that receives it."""
MIN_ERROR: Final = 0.25
"""The least relative error that blames a GPU. A smaller one may have grown from an unseen one."""


class Summer:
    """Computes checksums on `device`, without waiting for it."""

    def __init__(self, device: str) -> None:
        bits = np.random.default_rng(0).integers(2, size=PIECE, dtype=np.int8)
        self._signs = torch.from_numpy(2 * bits - 1).to(device)

    def checksum(self, tensors: Iterable[Tensor]) -> Tensor:
        """Return one checksum for all `tensors`."""
        total = self._signs.new_zeros(SUMS, dtype=torch.float32)
        for tensor in tensors:
            flat = tensor.detach().reshape(-1)
            # FP8 has no arithmetic.
            for piece in (flat.view(torch.int8) if flat.itemsize == 1 else flat).split(PIECE):
                signed = piece.to(total.device) * self._signs[: len(piece)]
                if missing := -len(signed) % SUMS:
                    signed = pad(signed, (0, missing))
                total += signed.view(-1, SUMS).sum(0, dtype=torch.float32)
        return total


class PassId(NamedTuple):
    """A forward or backward pass. `microbatch` counts through the global batch."""

    chunk: int
    microbatch: int
    is_backward: bool


class Pass(Struct, frozen=True):
    """The tensors that a rank received and sent in one pass, in that order of events."""

    id: PassId
    checksums: bytes
    is_foreign: list[bool]
    """For each tensor, whether the rank received it."""
    is_exact: list[bool]
    """For each tensor, whether it has integers. One token for another expert changes much."""

    @property
    def sums(self) -> NDArray[np.float64]:
        """The checksums, with a row for each tensor."""
        return np.frombuffer(self.checksums, np.float32).reshape(-1, SUMS).astype(np.float64)


def first_overflow(trace: Sequence[Pass]) -> FirstWrong:
    """Find the first tensor that is NaN, infinite, or about to overflow."""
    for start, each in _numbered(trace):
        norms = np.where(each.is_exact, 0.0, _norms(each.sums))
        for at in map(int, np.flatnonzero(norms > HUGE)):
            return FirstWrong(start + at, each.is_foreign[at] or bool(norms[at] < CLEARLY * HUGE))
    return FirstWrong(None)


def first_difference(trace: Sequence[Pass], right: Sequence[Pass], tolerance: float) -> FirstWrong:
    """Find the first tensor that differs from the same pass in `right`, if that has the pass.

    An error near the relative `tolerance` counts as foreign, since it may have grown on its way.
    """
    known = {each.id: each for each in right}
    clear = max(MIN_ERROR, CLEARLY * tolerance)
    for start, each in _numbered(trace):
        if (other := known.get(each.id)) is None:
            continue
        if other.is_foreign != each.is_foreign:
            return FirstWrong(start, is_foreign=True)
        with np.errstate(invalid="ignore"):
            errors = _norms(each.sums - other.sums)
            norms = _norms(other.sums)
        for at in map(int, np.flatnonzero(errors > np.where(each.is_exact, 0, tolerance * norms))):
            is_small = bool(errors[at] <= clear * norms[at])
            return FirstWrong(start + at, each.is_foreign[at] or is_small)
    return FirstWrong(None)


def _numbered(trace: Sequence[Pass]) -> Iterator[tuple[int, Pass]]:
    """Yield each pass with the number of its first tensor."""
    start = 0
    for each in trace:
        yield start, each
        start += len(each.is_foreign)


def _norms(sums: NDArray[np.float64]) -> NDArray[np.float64]:
    norms = np.linalg.norm(sums, axis=1)
    return np.where(np.isnan(norms), np.inf, norms)
