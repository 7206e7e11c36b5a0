"""Gives a rank its microbatches from the job's own batch samplers, one for each original replica.

Whatever those samplers do, such as seeding the data set for an epoch, they do as in the full job.
A rank builds only the few whose microbatches it runs, and each no earlier than it needs it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, islice
from typing import Any

from everstep.trainer.features.fewer_replicas import audit
from everstep.trainer.features.fewer_replicas.batch import Replicas

_Stream = Iterator[list[int] | None]
"""Microbatches, with None at the end of each epoch."""


class DealtSampler:
    """A batch sampler for the current `replicas`, which starts where the job's `sampler` would.

    `build` returns the sampler of one of the original replicas, and `counts` yields the number of
    microbatches that each of them has in a step. Like theirs, an iteration ends with the epoch,
    even within a step, and the next one continues from there.
    """

    def __init__(
        self,
        sampler: Any,
        build: Callable[[int], Any],
        replicas: Replicas,
        counts: Callable[[], Iterable[int]],
    ) -> None:
        self.replicas = replicas
        self._sampler = sampler
        self._build = build
        self._counts = counts
        self._next_epoch: _Stream | None = None

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[list[int]]:
        stream = self._next_epoch or self._deal()
        self._next_epoch = None
        has_begun = False
        for microbatch in stream:
            if microbatch is not None:
                has_begun = True
                yield microbatch
            # A short epoch may have nothing for this rank, and Megatron rejects an empty one.
            elif has_begun:
                self._next_epoch = stream
                return

    def _deal(self) -> _Stream:
        replicas = self.replicas
        size = self._sampler.micro_batch_size
        # After a smaller batch, some replicas are a microbatch ahead. A sampler that started there
        # would drop the last samples of the data set.
        is_exact = replicas.plan.deferral.is_exact
        ahead = 0 if is_exact else self._sampler.consumed_samples // size % replicas.full
        streams: dict[int, _Stream] = {}
        latest: dict[int, list[int]] = {}
        drawn = Counter[int]()
        ended = Counter[int]()
        for number in replicas.deal(self._counts(), ahead, partial(audit.note_dealt, size)):
            index, replica = divmod(number, replicas.full)
            if replica not in streams:
                sampler = self._build(replica)
                sampler.consumed_samples -= ahead * size
                streams[replica] = self._epochs(sampler)
            while drawn[replica] <= index:
                microbatch = next(streams[replica], [])
                if microbatch is None:
                    if ended[replica] == max(ended.values(), default=0):
                        yield None
                    ended[replica] += 1
                elif microbatch:
                    latest[replica] = microbatch
                    drawn[replica] += 1
                else:
                    return
            yield latest[replica]

    def _epochs(self, sampler: Iterable[list[int]]) -> _Stream:
        """Run a sampler again and again, until it has nothing left."""
        has_samples = True
        while has_samples:
            has_samples = False
            for batch in sampler:
                has_samples = True
                yield from self._microbatches(batch)
            yield None

    def _microbatches(self, batch: list[int]) -> list[list[int]]:
        return [batch]


class DealtSteps(DealtSampler):
    """The same for samplers that yield a replica's whole step, which is split after collating."""

    def __iter__(self) -> Iterator[list[int]]:
        microbatches = super().__iter__()
        padded = self.replicas.padded_count(next(iter(self._counts())))
        while samples := list(chain.from_iterable(islice(microbatches, padded))):
            yield samples

    def _microbatches(self, batch: list[int]) -> list[list[int]]:
        size = self._sampler.micro_batch_size
        return [batch[first : first + size] for first in range(0, len(batch), size)]
