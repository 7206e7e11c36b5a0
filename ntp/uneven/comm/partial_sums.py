"""Checksums of the tensors that a rank sends within its replica during one run of a step.

The ranks of a replica depend on each other, so one rank's wrong result reaches all of them with the
next collective. But each rank's *input* to that collective is its own. The faulty rank is therefore
the first one whose contribution is not finite, or differs from another run on the same samples.
`trainer.numerics.culprit` searches for that rank. Each contribution is recorded as its sum,
which reveals any NaN or infinity and nearly any other difference.

Few steps are ever rerun, so the first run of a step sums only a sample of each large contribution.
The sample is a band that shifts by its own width from row to row, and so touches every row and
every column. Reruns also sum the whole tensor. After a transient fault all runs do, because the
sample may have missed the wrong values, and the full sum will show them next time.

Nondeterministic kernels round differently in each run, so their runs are compared with a relative
tolerance. Sums are useless for that: their terms cancel, often to zero, and rounding can then
change them by any factor. Such a job records the L2 norm instead of each sum. The relative error of
a norm is no larger than that of the tensor's elements.

A rank's contributions have the same order in every run of a step.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import Tensor

SAMPLED = 8
"""The checksum of a large tensor covers about one in this many of its elements."""

LARGE = 1 << 18
"""The number of elements from which only a sample of a tensor is summed for its checksum. Summing a
smaller tensor is faster than sampling it."""


@dataclass(frozen=True, slots=True)
class Trace:
    """The checksums that one rank recorded during one run of a step, in order."""

    samples: tuple[float, ...] = ()
    """For each tensor, the sum of a sample of its elements."""
    is_foreign: tuple[bool, ...] = ()
    """For each tensor, whether this rank received it, as from another pipeline stage."""
    sums: tuple[float, ...] = ()
    """For each tensor, the sum of all its elements. This is usually empty except in a rerun."""

    def first_not_finite(self) -> int | None:
        """Return the index of the first checksum that is NaN or infinite, or None."""
        sums = self.sums or self.samples
        return next((i for i, total in enumerate(sums) if not math.isfinite(total)), None)

    def first_difference(self, other: Trace, tolerance: float = 0.0) -> int | None:
        """Return the index of the first checksum that differs between two runs of a step, or None.

        Two NaNs count as equal. `tolerance` is relative, and may be used only if the checksums are
        L2 norms (`PartialSums.takes_norms`).
        """
        mine, theirs = self.samples, other.samples
        if self.sums and other.sums:
            mine, theirs = self.sums, other.sums
        pairs = zip(mine, theirs, strict=True)
        return next((i for i, pair in enumerate(pairs) if not _is_same(*pair, tolerance)), None)


def _is_same(first: float, second: float, tolerance: float) -> bool:
    both_nan = math.isnan(first) and math.isnan(second)
    return both_nan or math.isclose(first, second, rel_tol=tolerance)


class PartialSums:
    """The recorder of checksums, in `dtype`, of the tensors that a rank exchanges in a step.

    All recorded tensors must be contiguous, as collectives and messages require anyway.
    """

    def __init__(self, dtype: torch.dtype = torch.float32) -> None:
        self._dtype = dtype
        self._bands: dict[torch.Size, _Band] = {}
        self.is_thorough = False
        """Whether the first run of a step also sums whole tensors."""
        self.takes_norms = False
        """Whether L2 norms are recorded in place of sums."""
        self.begin(again=False)

    def begin(self, again: bool) -> None:
        """Start recording checksums for a new run of a step. `again` is true for a rerun."""
        self._samples: list[Tensor] = []
        self._foreign: set[int] = set()
        self._sums: list[Tensor] | None = [] if again or self.is_thorough else None

    # This runs dozens of times per step, with cold caches, so it avoids every unnecessary call.
    def gave(self, tensor: Tensor) -> None:
        """Record the checksum of a `tensor` that this rank sends or contributes to a collective."""
        values = tensor.detach() if tensor.requires_grad else tensor
        shape = values.shape
        sample = values
        if shape.numel() >= LARGE:
            if shape not in self._bands:
                self._bands[shape] = _band(shape)
            sample = values.as_strided(*self._bands[shape])
        reduce = _norm if self.takes_norms else Tensor.sum
        self._samples.append(reduce(sample, dtype=self._dtype))
        if self._sums is not None:
            self._sums.append(reduce(values, dtype=self._dtype))

    def got(self, tensor: Tensor) -> None:
        """Record the checksum of a `tensor` from another pipeline stage or from an all-to-all."""
        self._foreign.add(len(self._samples))
        self.gave(tensor)

    def trace(self) -> Trace:
        """Return the checksums recorded so far. This waits for the GPU."""
        return Trace(
            tuple(map(float, self._samples)),
            tuple(number in self._foreign for number in range(len(self._samples))),
            tuple(map(float, self._sums or ())),
        )


def _norm(values: Tensor, *, dtype: torch.dtype) -> Tensor:
    # The kernel widens 16-bit floats without a copy, but refuses integers and wider floats.
    if values.dtype not in (torch.float16, torch.bfloat16):
        values = values.to(dtype)
    norm: Tensor = torch.linalg.vector_norm(values, dtype=dtype)
    return norm


_Band = tuple[tuple[int, ...], tuple[int, ...]]
"""The size and strides of the view of a tensor that is summed for its checksum."""


def _band(shape: torch.Size) -> _Band:
    """Return the shape and strides of a view that samples a large contiguous tensor for a checksum.

    The view is a diagonal band, or the whole tensor if its rows are short.
    """
    width = shape[-1] // SAMPLED if len(shape) > 1 else 0
    if width == 0:
        return (shape.numel(),), (1,)
    # The stride is shorter than a row, so that no row is skipped.
    stride = shape[-1] - width
    return ((shape.numel() - width) // stride + 1, width), (stride, 1)
