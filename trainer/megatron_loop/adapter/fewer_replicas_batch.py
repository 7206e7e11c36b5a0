"""Which samples a replica takes when fewer replicas share the full job's global batch. Pure.

The *full job* is the one that the script's flags describe. Its replicas each draw a microbatch at a
time. The remaining replicas deal those microbatches out among themselves, and keep each one whole,
so that whatever is computed per microbatch stays the same. Guests take the last ones of a step.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, TypeVar

PRIVATE: tuple[str, ...] = ()

Microbatch = TypeVar("Microbatch")


@dataclass(frozen=True, slots=True)
class Guests:
    """The `shares` of a job's guests in a step of `planned` microbatches: the data-parallel size of
    each, and the microbatches of each of its replicas. This rank is in guest number `own`, if any.
    """

    shares: tuple[tuple[int, int], ...] = ()
    planned: int = 1
    own: int | None = None

    def share(self, microbatches: int) -> range:
        """Which of a step's microbatches this rank's guest takes, or else the whole replicas."""
        taken = [size * (count * microbatches // self.planned) for size, count in self.shares]
        first = microbatches - sum(taken[self.own or 0 :])
        return range(first) if self.own is None else range(first, first + taken[self.own])


@dataclass(frozen=True, slots=True)
class Replicas:
    """The data-parallel sizes of the full job and of this rank's world, and this rank's replica.

    `interleaved` is the number of microbatches that a virtual pipeline stage runs in a row, and is
    0 without virtual stages. Each method takes the microbatches per replica of the full job.
    """

    full: int
    remaining: int
    own: int
    stages: int = 1
    interleaved: int = 0
    guests: Guests = Guests()

    @property
    def evaluating(self) -> Replicas:
        """The same in an evaluation, which guests sit out."""
        return replace(self, guests=Guests())

    def share(self, full_count: int) -> range:
        """Which of a step's microbatches the replicas of this rank's world take."""
        return self.guests.share(full_count * self.full)

    def own_count(self, full_count: int) -> int:
        """How many of a step's microbatches this replica takes."""
        return len(self.share(full_count)[self.own :: self.remaining])

    def padded_count(self, full_count: int) -> int:
        """How many microbatches every replica runs. Replicas take part in each other's collectives,
        so those with fewer of their own run padding after them."""
        needed = max(1, self.interleaved, -(-len(self.share(full_count)) // self.remaining))
        # Megatron's interleaved schedule refuses a last group that is shorter than the pipeline.
        if self.interleaved and 0 < (last := needed % self.interleaved) < self.stages:
            return needed + self.stages - last
        return needed

    def deal(
        self, loaders: Sequence[Iterator[Microbatch]], full_counts: Iterable[int]
    ) -> Iterator[Microbatch]:
        """This replica's microbatches, step after step, from the `loaders` of the full job's.

        Padding repeats a microbatch of the same step, so it overflows only if the step does.
        """
        for full_count in full_counts:
            try:
                step = [next(loader) for _ in range(full_count) for loader in loaders]
            except StopIteration:
                return
            own = [step[each] for each in self.share(full_count)[self.own :: self.remaining]]
            yield from own
            yield from (own or step)[-1:] * (self.padded_count(full_count) - len(own))


class Shuffled(NamedTuple):
    """The samples `first + permutation[position]`, with the epoch's permutation of `size`."""

    positions: range
    epoch: int
    size: int
    first: int


@dataclass(frozen=True, slots=True)
class SampleOrder:
    """What Megatron's samplers give each replica of the full job.

    One of Megatron's own samplers for each replica would hold the shuffled data set once per
    replica, on every rank. These share the permutation, and only taken microbatches look into it.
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
