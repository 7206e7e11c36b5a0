"""The time that the full replicas, or a guest, take for a number of microbatches. Pure.

A pipeline with `m` microbatches takes `m + (stages - 1) / chunks`, multiplied by the relative time
of a microbatch. A guest adds the time of its transfers (`elastic.planning.costs.guest_costs`).
Recomputation makes each microbatch slower, but frees memory for groups that need fewer dummies.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from everstep.elastic.planning.costs.guest_costs import (
    interleaving_of,
    pace,
    stall_time,
    transfer_time,
)
from everstep.elastic.planning.costs.memory import Fit
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.planning.shape.model_sizes import GuestSize
from everstep.elastic.protocol.gpu_memory import NOTHING, Recomputed
from everstep.elastic.protocol.interleaving import Interleaving

ROUNDING = 1e-9
"""A fraction of a microbatch that is larger than any floating-point error."""


class Run(NamedTuple):
    """The part of one data-parallel rank in a step."""

    time: float = 0.0
    microbatches: int = 0
    """These include dummy microbatches."""
    group: int = 0
    """The largest group of the interleaved schedule, or 0 for the usual one."""
    recomputed: Recomputed = NOTHING


class _Mode(NamedTuple):
    """With this recomputation, a step takes `fixed + pace * microbatches`."""

    recomputed: Recomputed
    pace: float
    fixed: float
    interleaving: Interleaving

    def run(self, needed: int) -> Run:
        count = self.interleaving.padded(needed)
        is_usual = self.interleaving._replace(largest=0).group_for(count)
        group = 0 if is_usual else self.interleaving.group_for(count)
        return Run(self.fixed + self.pace * count, count, group, self.recomputed)

    def most(self, time: float) -> int:
        return self.interleaving.runnable(int((time - self.fixed) / self.pace + ROUNDING))


class Runner(NamedTuple):
    """The timing model of all full replicas, or of one guest.

    `streams` is their data-parallel size: the number of replicas divided by the CP size. Each
    data-parallel rank runs at least `fewest` microbatches.
    """

    streams: int
    modes: tuple[_Mode, ...]
    fewest: int = 0

    def run(self, each: int) -> Run:
        """Return the fastest way for each data-parallel rank to run so many real microbatches."""
        return min(mode.run(each) for mode in self.modes)

    def share(self, microbatches: int) -> Run:
        """Return the fastest way for all data-parallel ranks together to run these."""
        return self.run(-(-microbatches // self.streams))

    def most(self, time: float) -> int:
        """Return how many microbatches each data-parallel rank can run within `time`."""
        return max(self.fewest, *[mode.most(time) for mode in self.modes])

    def most_before(self, time: float) -> int:
        """Return how many it can run in less than `time`."""
        return self.most(time - 2 * ROUNDING * self.modes[-1].pace)


def whole_runner(shape: JobShape, whole: int, fits: Iterable[Fit]) -> Runner:
    """Return the timing model of `whole` full replicas."""
    return Runner(whole // shape.megatron.context, tuple(_mode(shape, None, it, 0) for it in fits))


def guest_runner(
    shape: JobShape, size: GuestSize, fits: Iterable[Fit], whole: int, guests: int
) -> Runner:
    """Return the timing model of one of the `guests` beside `whole` full replicas."""
    rules = shape.megatron
    transfers = transfer_time(shape, size, whole, guests)
    modes = tuple(_mode(shape, size, fit, transfers) for fit in fits)
    fewest = modes[0].interleaving.padded(1) if rules.keeps_every_guest else 0
    return Runner(size.replicas // rules.context, modes, fewest)


def _mode(shape: JobShape, size: GuestSize | None, fit: Fit, transfers: float) -> _Mode:
    slowness = pace(shape, size, fit.recomputed)
    bubble = size.bubble if size else (shape.stages - 1) / shape.chunks
    interleaving = interleaving_of(shape, size, fit.group)
    fixed = slowness * bubble + stall_time(shape, size, fit.recomputed) + transfers
    return _Mode(fit.recomputed, slowness, fixed, interleaving)
