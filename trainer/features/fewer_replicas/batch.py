"""Assigns the samples of a global batch to fewer replicas. This module does no I/O.

The *full job* is the job at its original size, which the script's flags describe. Each of its
replicas draws one microbatch at a time. The remaining replicas divide those microbatches among
themselves without splitting any, so that all per-microbatch computations stay the same. Reduced-TP
guest replicas run those of the last replicas. With train.batch_tolerance, a step may end early or
late, and the next one begins where it has ended.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace

from everstep.elastic.planning.costs.memory import Fit
from everstep.elastic.protocol.deferral import Deferral
from everstep.elastic.protocol.interleaving import Interleaving
from everstep.ntp.layout.ranges import Range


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
        # In a step that catches up, a guest has neither time nor memory for more.
        shared = min(microbatches, self.planned)
        taken = [size * (count * shared // self.planned) for size, count in self.shares]
        first = microbatches - sum(taken[self.own or 0 :])
        return range(first) if self.own is None else range(first, first + taken[self.own])


@dataclass(frozen=True, slots=True)
class BatchPlan:
    """What the controller's plan says about the microbatches of this rank's steps."""

    guests: Guests = Guests()
    fit: Fit = field(default_factory=Fit)
    """What to recompute, and the limit for a microbatch group (0 keeps the script's)."""
    catch_up_fit: Fit | None = None
    """What replaces `fit` in steps that are larger than usual."""
    deferral: Deferral = field(default_factory=Deferral)
    largest_batch: int = 0
    """The microbatches of the job's largest global batch. Smaller ones of a ramp defer nothing."""
    left_out: tuple[Range, ...] = ()
    """The skipped steps. They defer nothing either, as Megatron counts a whole batch for each."""
    micro_batch_size: int = 1
    steps: int = 0
    last_sample: int = 0
    """The samples that the run has consumed after its `steps` if it defers none."""
    keeps_graphs: bool = False
    """Whether the script's CUDA graphs can run these steps."""

    def microbatches(self, nominal: int, step: int, consumed: int) -> int:
        """Return the size of a `step` that has `nominal` microbatches by the script's flags."""
        is_skipped = any(part.start <= step < part.stop for part in self.left_out)
        if is_skipped or nominal != self.largest_batch:
            return nominal
        # A run never lags by a whole batch. More is due to an earlier batch size or release.
        lag = (self.last_sample - consumed) // self.micro_batch_size % nominal
        skipped = (
            range(it.start, min(it.stop, self.steps)) for it in self.left_out if it.start > step
        )
        later = self.steps - step - 1 - sum(map(len, skipped))
        return nominal + self.deferral.at(step).change(lag, later)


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
    consumed: int = 0
    """The samples of all earlier steps."""
    is_evaluating: bool = False

    @property
    def evaluating(self) -> Replicas:
        """The division in an evaluation, which guests skip and which defers nothing."""
        group = (self.plan.catch_up_fit or self.plan.fit).group
        return replace(self, plan=BatchPlan(fit=Fit(group=group)), is_evaluating=True)

    @property
    def skipping(self) -> Replicas:
        """The division in a skipped step, whose number Megatron's counters may not have."""
        return replace(self, plan=replace(self.plan, deferral=Deferral()))

    def fit(self, full_count: int) -> Fit:
        """Return what makes this step fit into memory."""
        plan = self.plan
        is_larger = self.total_count(full_count) > plan.largest_batch - plan.deferral.usual.deferred
        return plan.catch_up_fit if plan.catch_up_fit and is_larger else plan.fit

    def interleaving(self, full_count: int) -> Interleaving:
        """Return the microbatch groups that this replica's pipeline may use in this step."""
        return Interleaving(self.stages, self.interleaved, self.fit(full_count).group)

    def total_count(self, full_count: int) -> int:
        """Return the number of real microbatches that all replicas, guests included, run."""
        return self.plan.microbatches(full_count * self.full, self.step, self.consumed)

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
        return self.interleaving(full_count).padded(max(1, needed))

    def microbatches(self, full_count: int, first: int) -> list[int]:
        """Return the numbers of this replica's microbatches in a step that begins at `first`.

        The original replicas draw in turn, so microbatch `n` is that of replica `n % full`. Those
        of one replica stay together, so that a rank needs the samplers of only a few.

        A dummy microbatch is a copy of a real one from the same step, so it causes no numerical
        overflow that the step would not have anyway.
        """
        numbers = range(first, first + self.total_count(full_count))
        by_replica = sorted(numbers, key=lambda n: n % self.full)
        shared = self.microbatch_range(full_count)
        each, rest = divmod(len(shared), self.remaining)
        start = shared.start + self.own * each + min(self.own, rest)
        own = sorted(by_replica[start : start + self.own_count(full_count)])
        return own + (own or by_replica)[-1:] * (self.padded_count(full_count) - len(own))

    def original_indexes(self, full_count: int) -> list[int]:
        """Return the place that each of those microbatches has in its original replica's step."""
        is_exact = self.plan.deferral.is_exact
        first = 0 if is_exact else self.consumed // self.plan.micro_batch_size
        return [(n - first) // self.full for n in self.microbatches(full_count, first)]

    def original_count(self, full_count: int) -> int:
        """Return the number of microbatches that an original replica would run in this step."""
        return -(-self.total_count(full_count) // self.full)

    def passes_before(self, full_count: int, index: int, chunk: int, chunks: int) -> list[int]:
        """Return how often an original replica has run each of its `chunks` before this pass."""
        group = self.interleaved or 1
        first = index - index % group
        end = min(first + group, self.original_count(full_count))
        return [end] * chunk + [index] + [first] * (chunks - chunk - 1)

    def deal(
        self,
        full_counts: Iterable[int],
        first: int = 0,
        note: Callable[[int, int], None] | None = None,
    ) -> Iterator[int]:
        """Yield the numbers of this replica's microbatches from `step` on, which begins at `first`.

        `note` gets each training step and its microbatches.
        """
        then = self
        for full_count in full_counts:
            total = then.total_count(full_count)
            if note and not self.is_evaluating:
                note(then.step, total)
            yield from then.microbatches(full_count, first)
            first += total
            consumed = then.consumed + total * self.plan.micro_batch_size
            then = replace(then, step=then.step + 1, consumed=consumed)
