"""Assigns the samples of an unchanged global batch to fewer replicas. This module does no I/O.

The *full job* is the job at its original size, which the script's flags describe. Each of its
replicas draws one microbatch at a time. The remaining replicas divide those microbatches among
themselves without splitting any, so that all per-microbatch computations stay the same. Reduced-TP
guest replicas run the last microbatches of a step.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, TypeVar

Microbatch = TypeVar("Microbatch")


@dataclass(frozen=True, slots=True)
class Guests:
    """How many of each step's microbatches the job's reduced-TP guest replicas run."""

    shares: tuple[tuple[int, int], ...] = ()
    """For each reduced-TP guest, its data-parallel size and its microbatches per replica."""
    planned: int = 1
    """The total number of microbatches in the step for which `shares` was planned."""
    own: int | None = None
    """The number of this rank's reduced-TP guest, or None if the rank's replica runs at full TP."""

    def microbatch_range(self, microbatches: int) -> range:
        """Return the range of a step's microbatches that this rank and its DP peers run.

        The replicas that have all their GPUs share the first range. Each reduced-TP replica gets
        its own range after that.
        """
        taken = [size * (count * microbatches // self.planned) for size, count in self.shares]
        first = microbatches - sum(taken[self.own or 0 :])
        return range(first) if self.own is None else range(first, first + taken[self.own])


@dataclass(frozen=True, slots=True)
class Replicas:
    """The division of a step's microbatches among the current data-parallel replicas.

    Only the replicas in this rank's torch.distributed world are covered. In all methods,
    `full_count` is the number of microbatches per replica at the job's original size.
    """

    full: int
    """The job's original data-parallel size, before any failure."""
    remaining: int
    """The current data-parallel size of this rank's torch.distributed world."""
    own: int
    """The data-parallel rank of this process."""
    stages: int = 1
    interleaved: int = 0
    """The number of microbatches that a virtual pipeline stage runs in a row, or 0 without virtual
    stages."""
    guests: Guests = Guests()

    @property
    def evaluating(self) -> Replicas:
        """The division of microbatches in an evaluation, which reduced-TP replicas skip."""
        return replace(self, guests=Guests())

    def microbatch_range(self, full_count: int) -> range:
        """Return the range of a step's microbatches that this rank and its DP peers run."""
        return self.guests.microbatch_range(full_count * self.full)

    def own_count(self, full_count: int) -> int:
        """Return the number of real microbatches that this replica runs in a step."""
        return len(self.microbatch_range(full_count)[self.own :: self.remaining])

    def padded_count(self, full_count: int) -> int:
        """Return the number of microbatches that every replica runs, including dummy microbatches.

        Replicas take part in each other's collectives, so a replica with fewer real microbatches
        runs dummy microbatches after them.
        """
        needed = max(
            1, self.interleaved, -(-len(self.microbatch_range(full_count)) // self.remaining)
        )
        # Megatron's interleaved schedule refuses a last group that is shorter than the pipeline.
        if self.interleaved and 0 < (last := needed % self.interleaved) < self.stages:
            return needed + self.stages - last
        return needed

    def deal(
        self, loaders: Sequence[Iterator[Microbatch]], full_counts: Iterable[int]
    ) -> Iterator[Microbatch]:
        """Yield this replica's microbatches, step by step, padded with dummy microbatches.

        `loaders` has one data loader for each replica of the job at its original size. A dummy
        microbatch is a copy of a real one from the same step, so it causes no numerical overflow
        that the step would not have anyway.
        """
        for full_count in full_counts:
            try:
                step = [next(loader) for _ in range(full_count) for loader in loaders]
            except StopIteration:
                return
            own = [
                step[index]
                for index in self.microbatch_range(full_count)[self.own :: self.remaining]
            ]
            yield from own
            yield from (own or step)[-1:] * (self.padded_count(full_count) - len(own))


class Shuffled(NamedTuple):
    """A microbatch of shuffled samples, given as `positions` in an epoch's random permutation.

    The permutation has `size` elements. Each sample's index is `first + permutation[position]`.
    """

    positions: range
    epoch: int
    size: int
    first: int


@dataclass(frozen=True, slots=True)
class SampleOrder:
    """The samples that Megatron's samplers would give each replica at the job's original size.

    With one of Megatron's samplers per replica, every rank would hold the shuffled data set once
    per replica. Here all replicas share one permutation, which is read only for the microbatches
    that run.
    """

    total: int
    consumed: int
    micro_batch_size: int
    replicas: int

    def single(self, replica: int) -> Iterator[range]:
        size, stride = self.micro_batch_size, self.micro_batch_size * self.replicas
        for first in range(self.consumed, self.total - stride + 1, stride):
            yield range(first + replica * size, first + (replica + 1) * size)

    def cyclic(self, replica: int, *, data_sharding: bool) -> Iterator[Shuffled]:
        size, stride = self.micro_batch_size, self.micro_batch_size * self.replicas
        per_epoch = self.total - self.total % stride
        consumed = self.consumed
        while True:
            epoch, done = divmod(consumed, per_epoch)
            if data_sharding:
                shuffled = per_epoch // self.replicas
                first, positions = replica * shuffled, range(done // self.replicas, shuffled)
            else:
                # This can exceed an epoch. As in Megatron, the first replicas then draw one more
                # microbatch from it, and skip the first of the next epoch.
                shuffled = self.total - self.total % size
                first, positions = 0, range(done + replica, shuffled, self.replicas)
            for at in range(0, len(positions) - size + 1, size):
                consumed += stride
                yield Shuffled(positions[at : at + size], epoch, shuffled, first)
