"""What a rank gave to the others of its replica in one run of a step, as one number each.

Within a replica ranks depend on each other: what one computes wrongly is in the results of all
after the next collective. But what each *gives* to that collective is its own. So the rank that is
wrong is the first one whose contributions are, or differ from those of another run of the same
samples; `trainer.rerun.culprit` looks for it. A contribution is kept as its sum, which shows any
number that is not finite, and nearly any other difference.

Only few steps are looked at twice, so the first run of a step sums a sample of each contribution
that is large: a band that moves by its own width from row to row, and so meets each row and each
column. Later runs of the step sum everything too, and so do all runs once a result has healed by
itself: the sample may have missed what was wrong, and the next time it shows.

Nondeterministic kernels round differently in each run, so their runs are compared with a relative
tolerance. Sums are of no use for that: their terms cancel, often to zero, and rounding then changes
them by any factor. Such a job records the L2 norm in place of each sum. The relative error of a
norm is no larger than that of the tensor's elements.

The order of a rank's contributions is the same in each run of a step.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import Tensor

SAMPLED = 8
"""About one number of this many is in a sample."""

LARGE = 1 << 18
"""Numbers of a contribution of which a sample is summed: those of a smaller one are read faster
than a sample of them is made."""


@dataclass(frozen=True, slots=True)
class Trace:
    """The sums of one run, in order. `is_foreign`: which of them are of what came from another
    pipeline stage, and not of what this rank gave. `samples` are sums of the samples, and `sums`
    those of everything; none for the first run of a step."""

    samples: tuple[float, ...] = ()
    is_foreign: tuple[bool, ...] = ()
    sums: tuple[float, ...] = ()

    def first_not_finite(self) -> int | None:
        """The first sum that is not finite."""
        sums = self.sums or self.samples
        return next((i for i, each in enumerate(sums) if not math.isfinite(each)), None)

    def first_difference(self, other: Trace, tolerance: float = 0.0) -> int | None:
        """The first sum that differs in another run by more than the relative `tolerance`; nan is
        the same as nan. A tolerance needs traces of norms (`PartialSums.takes_norms`)."""
        mine, theirs = self.samples, other.samples
        if self.sums and other.sums:
            mine, theirs = self.sums, other.sums
        pairs = zip(mine, theirs, strict=True)
        return next((i for i, pair in enumerate(pairs) if not _is_same(*pair, tolerance)), None)


def _is_same(first: float, second: float, tolerance: float) -> bool:
    both_nan = math.isnan(first) and math.isnan(second)
    return both_nan or math.isclose(first, second, rel_tol=tolerance)


class PartialSums:
    """Collects the trace of the run in flight; sums have the precision `dtype`.

    All tensors are contiguous, as collectives and messages need them.
    """

    def __init__(self, dtype: torch.dtype = torch.float32) -> None:
        self._dtype = dtype
        self._bands: dict[torch.Size, _Band] = {}
        self.is_thorough = False
        """Whether first runs sum everything, too."""
        self.takes_norms = False
        """Whether L2 norms are recorded in place of sums."""
        self.begin(again=False)

    def begin(self, again: bool) -> None:
        """A run begins. `again`: it is not the first one of the step."""
        self._samples: list[Tensor] = []
        self._foreign: set[int] = set()
        self._sums: list[Tensor] | None = [] if again or self.is_thorough else None

    # There are dozens in a step, each with cold caches: nothing is called here that is not needed.
    def gave(self, tensor: Tensor) -> None:
        """This rank contributes `tensor` to a collective, or sends it."""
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
        """`tensor` came from another pipeline stage."""
        self._foreign.add(len(self._samples))
        self.gave(tensor)

    def trace(self) -> Trace:
        """The sums so far; waits for the device."""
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
"""Size and strides of a sample."""


def _band(shape: torch.Size) -> _Band:
    """The sample of a large contiguous tensor; all of it where rows are short."""
    width = shape[-1] // SAMPLED if len(shape) > 1 else 0
    if width == 0:
        return (shape.numel(),), (1,)
    # Less than a row, so that no row is left out.
    stride = shape[-1] - width
    return ((shape.numel() - width) // stride + 1, width), (stride, 1)
