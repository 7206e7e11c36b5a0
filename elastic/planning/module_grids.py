"""A MIMO job whose modules have GPUs of their own, and how fewer replicas share its samples.

Pure. Each module has a grid of ranks, with its own tensor-parallel and data-parallel size. In a
*round*, every replica of the language model takes one microbatch, and every replica of an encoder
takes one batch. Megatron's bridge splits or joins the encoders' outputs, in order, so that each
microbatch gets the embeddings of its own samples.

With fewer replicas, the language model takes the same microbatches in more rounds. An encoder
replica runs the full job's batches that hold the samples which it now has to deliver.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from fractions import Fraction
from math import ceil, floor
from typing import Final, NamedTuple

LANGUAGE: Final = "language"
"""Megatron's name for the language model. All other modules are encoders."""


@dataclass(frozen=True, slots=True)
class ModuleGrid:
    """The ranks of a module, from `first` on: `stages` times `replicas` times `width`.

    `width` is TP x CP. The module shrinks by `together` replicas at a time, which share experts.
    """

    name: str
    first: int
    tensor: int
    width: int
    replicas: int
    stages: int = 1
    together: int = 1

    @property
    def ranks(self) -> range:
        """All of its ranks in the full job."""
        return range(self.first, self.first + self.size(self.replicas))

    def size(self, replicas: int) -> int:
        """The GPUs of so many replicas."""
        return replicas * self.width * self.stages

    def ranks_of(self, replica: int) -> list[int]:
        """The ranks of one replica in the full job."""
        starts = self.ranks[replica * self.width :: self.replicas * self.width]
        return [rank for start in starts for rank in range(start, start + self.width)]


def replicas_in(modules: Sequence[ModuleGrid], ranks: Collection[int]) -> tuple[int, ...]:
    """How many replicas of each module a plan has that keeps these `ranks` of the full job."""
    return tuple(sum(rank in ranks for rank in each.ranks) // each.size(1) for each in modules)


class Piece(NamedTuple):
    """The part from `start` to `stop`, as fractions, of the output of a step's encoder `batch`."""

    batch: int
    start: Fraction
    stop: Fraction


@dataclass(frozen=True, slots=True)
class Bridge:
    """The data-parallel sizes of an encoder and of the language model: in the full job, and now.

    Microbatches and batches are numbered through a step, round by round of the full job.
    """

    full_encoders: int
    full_languages: int
    encoders: int
    languages: int

    @property
    def is_accepted(self) -> bool:
        """Megatron's rule: one data-parallel size must divide the other."""
        return max(self.encoders, self.languages) % min(self.encoders, self.languages) == 0

    @property
    def most_passes(self) -> int:
        """The most batches that an encoder replica runs in one round."""
        share = Fraction(self.languages * self.full_encoders, self.encoders * self.full_languages)
        return ceil(share + 1 - Fraction(1, share.denominator))

    def deliveries(self, encoder: int, round_: int, microbatches: int) -> list[list[Piece]]:
        """What an encoder replica sends in a round, to each of its language replicas. The step has
        so many `microbatches` in all, and padding repeats the last one."""
        share = Fraction(self.languages, self.encoders)
        start = round_ * self.languages + encoder * share
        batches = Fraction(self.full_encoders, self.full_languages)
        found = []
        for microbatch, begin, end in _cut(start, start + share):
            taken = min(microbatch, microbatches - 1)
            found.append(list(_cut((taken + begin) * batches, (taken + end) * batches)))
        return found


def _cut(start: Fraction, stop: Fraction) -> Iterator[Piece]:
    """An interval, cut at the whole numbers."""
    for whole in range(floor(start), ceil(stop)):
        yield Piece(whole, max(start - whole, Fraction(0)), min(stop - whole, Fraction(1)))
