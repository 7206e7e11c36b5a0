"""What a plan keeps of an interrupted step, and which replica computes the rest of it.

A failure ends the step in flight on all ranks. A healthy replica whose gradients are not yet summed
with those of other replicas keeps them, with the samples they are over, and the next generation
computes the remaining samples only. These are shared by all replicas, also by those that keep some,
so that the step ends early. So every sample of the batch is in the gradient of one replica, once.

Pure. Which replicas can keep their gradients is found by `elastic.planning.kept_gradients`. Samples
are named by their indices in the global batch of the step.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise

from everstep.ntp.layout.ranges import EvenParts, Range, deal, merged, subtract


@dataclass(frozen=True, slots=True)
class Kept:
    """Gradients of a replica, computed under the plan of `generation` over `samples`."""

    replica: int
    generation: int
    samples: tuple[Range, ...]


@dataclass(frozen=True, slots=True)
class KeptGradients:
    """How the first step of a generation continues from what is `kept` of it.

    `shares` are the numbers of samples that each replica computes besides, in the layout's order; 0
    for one that computes nothing in this step.
    """

    kept: tuple[Kept, ...]
    shares: tuple[int, ...]

    @property
    def kept_samples(self) -> int:
        """Samples that need not be computed again."""
        return sum(count(each.samples) for each in self.kept)

    @property
    def samples(self) -> int:
        """All samples of the step."""
        return self.kept_samples + sum(self.shares)

    def is_whole(self, batch: int) -> bool:
        """Whether kept and computed samples are those of a batch, each of them once."""
        kept = sorted(chain.from_iterable(each.samples for each in self.kept))
        disjoint = all(one.stop <= other.start for one, other in pairwise(kept))
        return (
            disjoint
            and (not kept or kept[-1].stop <= batch)
            and min(self.shares, default=0) >= 0
            and self.samples == batch
        )

    def fresh(self, batch: int) -> list[tuple[Range, ...]]:
        """The samples that each replica computes, in the layout's order."""
        kept = chain.from_iterable(each.samples for each in self.kept)
        return list(deal(subtract(Range(0, batch), kept), self.shares))


@dataclass(frozen=True, slots=True)
class LocalBatch:
    """The samples of one replica's gradient of a step: `kept`, and `fresh` ones to compute."""

    kept: tuple[Range, ...]
    fresh: tuple[Range, ...]

    @classmethod
    def of_all(cls, shares: Sequence[LocalBatch]) -> LocalBatch:
        """The samples of several together."""
        kept = merged(run for each in shares for run in each.kept)
        return cls(kept, merged(run for each in shares for run in each.fresh))

    @property
    def anew(self) -> LocalBatch:
        """The same samples, all of them to compute."""
        return LocalBatch((), tuple(sorted((*self.kept, *self.fresh))))


def dealt(samples: Iterable[Range], parts: int) -> list[LocalBatch]:
    """`samples` to compute, in even shares."""
    samples = tuple(samples)
    sizes = EvenParts(count(samples), parts).sizes()
    return [LocalBatch((), each) for each in deal(samples, sizes)]


def count(samples: Iterable[Range]) -> int:
    """How many samples these are."""
    return sum(map(len, samples))
