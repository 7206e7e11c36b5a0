"""Assigns the samples of a global batch to fewer replicas. This module does no I/O.

The *full job* is the job at its original size, which the script's flags describe. Each of its
replicas draws one microbatch at a time. The remaining replicas divide those microbatches among
themselves without splitting any, so that all per-microbatch computations stay the same. Reduced-TP
guest replicas run the last microbatches of a step. With train.batch_tolerance, a step may end
early, and the next one begins with the microbatches that it has left.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from typing import NamedTuple, TypeVar

from everstep.elastic.protocol.deferral import Deferral
from everstep.elastic.protocol.interleaving import Interleaving
from everstep.ntp.layout.ranges import Range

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
        # A repeated step may be larger than planned, but a guest has no memory for a larger group.
        shared = min(microbatches, self.planned)
        taken = [size * (count * shared // self.planned) for size, count in self.shares]
        first = microbatches - sum(taken[self.own or 0 :])
        return range(first) if self.own is None else range(first, first + taken[self.own])


@dataclass(frozen=True, slots=True)
class BatchPlan:
    """What the controller's plan says about the microbatches of this rank's steps."""

    guests: Guests = Guests()
    largest_group: int = 0
    """The limit for an interleaved pipeline's microbatch group, or 0 to keep the script's."""
    deferral: Deferral = field(default_factory=Deferral)
    largest_batch: int = 0
    """The microbatches of the job's largest global batch. Smaller ones of a ramp defer nothing."""
    left_out: tuple[Range, ...] = ()
    """The skipped steps. They defer nothing either, as Megatron counts a whole batch for each."""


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
    """The script's microbatch group size per virtual stage, or 0 without virtual stages."""
    plan: BatchPlan = BatchPlan()
    step: int = 0
    """The number of the training step, counted from 0."""

    @property
    def evaluating(self) -> Replicas:
        """The division in an evaluation, which guests skip and which defers nothing."""
        return replace(self, plan=BatchPlan(largest_group=self.plan.largest_group))

    @property
    def skipping(self) -> Replicas:
        """The division in a skipped step, whose number Megatron's counters may not have."""
        return replace(self, plan=replace(self.plan, deferral=Deferral()))

    @property
    def interleaving(self) -> Interleaving:
        """The microbatch groups that this replica's pipeline may use."""
        return Interleaving(self.stages, self.interleaved, self.plan.largest_group)

    def total_count(self, full_count: int) -> int:
        """Return the number of real microbatches that all replicas, guests included, run."""
        total, plan = full_count * self.full, self.plan
        is_skipped = any(part.start <= self.step < part.stop for part in plan.left_out)
        is_whole = is_skipped or total != plan.largest_batch
        return total if is_whole else total - plan.deferral.at(self.step)

    def microbatch_range(self, full_count: int) -> range:
        """Return the range of a step's microbatches that this rank and its DP peers run."""
        return self.plan.guests.microbatch_range(self.total_count(full_count))

    def own_count(self, full_count: int) -> int:
        """Return the number of real microbatches that this replica runs in a step."""
        return len(self.microbatch_range(full_count)[self.own :: self.remaining])

    def padded_count(self, full_count: int) -> int:
        """Return the number of microbatches that every replica runs, including dummy microbatches.

        Replicas take part in each other's collectives, so a replica with fewer real microbatches
        runs dummy microbatches after them.
        """
        needed = -(-len(self.microbatch_range(full_count)) // self.remaining)
        return self.interleaving.padded(max(1, needed))

    def deal(
        self, loaders: Sequence[Iterator[Microbatch]], full_counts: Iterable[int]
    ) -> Iterator[Microbatch]:
        """Yield this replica's microbatches from `step` on, padded with dummy microbatches.

        `loaders` has one data loader for each replica of the job at its original size. A dummy
        microbatch is a copy of a real one from the same step, so it causes no numerical overflow
        that the step would not have anyway.
        """
        in_order = chain.from_iterable(zip(*loaders, strict=False))
        for step, full_count in enumerate(full_counts, self.step):
            then = replace(self, step=step)
            batch = list(islice(in_order, then.total_count(full_count)))
            if len(batch) < then.total_count(full_count):
                return
            own = [batch[n] for n in then.microbatch_range(full_count)[self.own :: self.remaining]]
            yield from own
            yield from (own or batch)[-1:] * (then.padded_count(full_count) - len(own))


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
