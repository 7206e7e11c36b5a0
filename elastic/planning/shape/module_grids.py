"""The parallel layouts of a MIMO job's modules, and their batches with fewer replicas. Pure.

Each module has its own GPUs, with its own tensor-parallel and data-parallel size. In a *round*,
every replica of the language model takes one microbatch, and every replica of an encoder takes one
batch. Megatron's bridge splits or joins the encoders' outputs in order, so that each microbatch
gets the embeddings of its own samples.

With fewer replicas, the language model takes the same microbatches in more rounds. An encoder
replica runs those batches of the original job that contain the samples that it must deliver.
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
    """The parallel layout of one module of a multimodal (MIMO) model, such as its vision encoder.

    The module has `stages * replicas * width` consecutive ranks, starting at `first`. `width` is TP
    x CP. `together` is the number of replicas that share experts, and that can only be dropped
    together.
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
        """All ranks of the module in the job without failures."""
        return range(self.first, self.first + self.size(self.replicas))

    def size(self, replicas: int) -> int:
        """Return how many GPUs the given number of this module's replicas need."""
        return replicas * self.width * self.stages

    def ranks_of(self, replica: int) -> list[int]:
        """Return the ranks of one of the module's replicas in the job without failures."""
        starts = self.ranks[replica * self.width :: self.replicas * self.width]
        return [rank for start in starts for rank in range(start, start + self.width)]


def replicas_in(modules: Sequence[ModuleGrid], ranks: Collection[int]) -> tuple[int, ...]:
    """Count the replicas of each module of a multimodal model if only `ranks` keep running."""
    return tuple(
        sum(rank in ranks for rank in module.ranks) // module.size(1) for module in modules
    )


class BatchSegment(NamedTuple):
    """A segment of the output of one encoder batch. `start` and `stop` are fractions of it."""

    batch: int
    start: Fraction
    stop: Fraction


@dataclass(frozen=True, slots=True)
class Bridge:
    """The routing of an encoder's outputs to the language model of a multimodal (MIMO) job.

    `encoders` and `languages` are the current data-parallel sizes of the two modules, and the
    `full_` fields are their sizes before any failure. Batches and microbatches keep the indexes
    that they would have without a failure.
    """

    full_encoders: int
    full_languages: int
    encoders: int
    languages: int

    @property
    def is_accepted(self) -> bool:
        """Whether Megatron accepts the DP sizes of encoder and LLM: one must divide the other."""
        return max(self.encoders, self.languages) % min(self.encoders, self.languages) == 0

    @property
    def most_passes(self) -> int:
        """The most forward passes that an encoder replica runs per language model microbatch."""
        share = Fraction(self.languages * self.full_encoders, self.encoders * self.full_languages)
        return ceil(share + 1 - Fraction(1, share.denominator))

    def deliveries(self, encoder: int, round_: int, microbatches: int) -> list[list[BatchSegment]]:
        """Return the outputs that one encoder replica sends to each language model replica.

        The outputs are for round `round_`. In each round, every replica of the language model runs
        one microbatch. `microbatches` is the total for the step. Dummy microbatches repeat the last
        real one of their replica.
        """
        share = Fraction(self.languages, self.encoders)
        start = round_ * self.languages + encoder * share
        batches = Fraction(self.full_encoders, self.full_languages)
        found = []
        for microbatch, begin, end in _cut(start, start + share):
            taken = microbatch if microbatch < microbatches else microbatch - self.languages
            found.append(list(_cut((taken + begin) * batches, (taken + end) * batches)))
        return found


def _cut(start: Fraction, stop: Fraction) -> Iterator[BatchSegment]:
    """Split the interval from `start` to `stop` at every integer, and yield the segments."""
    for whole in range(floor(start), ceil(stop)):
        yield BatchSegment(whole, max(start - whole, Fraction(0)), min(stop - whole, Fraction(1)))
