"""The gradients that a plan keeps from an interrupted step, and the samples that remain.

A failure ends the current step on all ranks. A healthy replica keeps its gradients if they have not
yet been reduced with those of other replicas, and the next plan computes only the remaining
samples. All replicas share the remaining samples, including the replicas that keep gradients, so
that the step finishes early. Every sample of the global batch ends up in exactly one replica's
gradient, once.

`trainer.own_loop.planning.kept_gradients` determines which replicas can keep their gradients.
Samples are identified by their indices in the step's global batch.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise

from everstep.ntp.layout.ranges import EvenParts, Range, deal, merged, subtract


@dataclass(frozen=True, slots=True)
class Kept:
    """The reusable gradients that a replica computed for `samples` under plan `generation`."""

    replica: int
    generation: int
    samples: tuple[Range, ...]


@dataclass(frozen=True, slots=True)
class KeptGradients:
    """The split of an interrupted step into samples with reusable gradients and those to compute.

    `shares` has the number of remaining samples that each replica computes, in the layout's order.
    A replica with 0 computes nothing in this step.
    """

    kept: tuple[Kept, ...]
    shares: tuple[int, ...]

    @property
    def kept_samples(self) -> int:
        """The number of samples that need not be computed again."""
        return sum(count(entry.samples) for entry in self.kept)

    @property
    def samples(self) -> int:
        """The number of samples in the step."""
        return self.kept_samples + sum(self.shares)

    def is_whole(self, batch: int) -> bool:
        """Return whether the reused and the remaining samples cover a global batch exactly once."""
        kept = sorted(chain.from_iterable(entry.samples for entry in self.kept))
        disjoint = all(one.stop <= other.start for one, other in pairwise(kept))
        return (
            disjoint
            and (not kept or kept[-1].stop <= batch)
            and min(self.shares, default=0) >= 0
            and self.samples == batch
        )

    def fresh(self, batch: int) -> list[tuple[Range, ...]]:
        """Return, for each replica, the samples of the interrupted step that it must compute."""
        kept = chain.from_iterable(entry.samples for entry in self.kept)
        return list(deal(subtract(Range(0, batch), kept), self.shares))


@dataclass(frozen=True, slots=True)
class LocalBatch:
    """One replica's samples of a step.

    The gradients of the `kept` samples are left from an interrupted attempt at the step, and the
    `fresh` samples must be computed.
    """

    kept: tuple[Range, ...]
    fresh: tuple[Range, ...]

    @classmethod
    def of_all(cls, shares: Sequence[LocalBatch]) -> LocalBatch:
        """Merge several local batches into one."""
        kept = merged(run for batch in shares for run in batch.kept)
        return cls(kept, merged(run for batch in shares for run in batch.fresh))

    @property
    def all_fresh(self) -> LocalBatch:
        """This local batch with all samples to be computed, reusing no earlier gradients."""
        return LocalBatch((), tuple(sorted((*self.kept, *self.fresh))))


def dealt(samples: Iterable[Range], parts: int) -> list[LocalBatch]:
    """Split `samples` evenly into `parts` local batches, all to be computed from scratch."""
    samples = tuple(samples)
    sizes = EvenParts(count(samples), parts).sizes()
    return [LocalBatch((), ranges) for ranges in deal(samples, sizes)]


def count(samples: Iterable[Range]) -> int:
    """Return the number of samples in these ranges."""
    return sum(map(len, samples))
