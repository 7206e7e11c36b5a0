"""The samples of one step's global batch that one replica consumes, as microbatches."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from functools import cached_property
from itertools import accumulate, chain, pairwise, starmap
from math import prod
from typing import Any

import numpy as np
import torch

from everstep.elastic.protocol.kept_gradients import LocalBatch, count
from everstep.ntp.layout.micro_batches import micro_batch_sizes
from everstep.ntp.model.pipeline import MicroBatch
from everstep.ntp.model.sequences import Packing
from everstep.trainer.config.run import TrainConfig
from everstep.trainer.data.permutation import key_of, mixed
from everstep.trainer.data.sample import Packed
from everstep.trainer.data.samples import Samples
from everstep.trainer.data.sampling import sample_digest

DROPOUT = 0xD809
"""Keeps the keys of dropout apart from those that order the data."""


def indices_of(share: LocalBatch) -> tuple[int, ...]:
    """The samples of a share: first those whose gradients are kept."""
    parts = (*share.kept, *share.fresh)
    return tuple(chain.from_iterable(range(part.start, part.stop) for part in parts))


class ReplicaBatch:
    """The `share` that a replica has of a step; each of its slots and stages builds the same.

    Samples whose gradients the replica keeps from an interrupted attempt are in no microbatch, but
    are counted and digested like the rest, which is cut for `stages` stages of `chunks`
    chunks each; there may be none. Iterating gives the microbatches: token ids and labels, int64,
    ``[samples, seq_length]``, on `device`, where all go in one copy. `bad_samples` says
    by what the losses of these samples of a step are multiplied, if one of them is injected.
    Fillers follow, up to as many microbatches as the largest of the `ep_group`'s shares makes.

    Attributes: ``sizes`` are the numbers of samples of its microbatches, ``tokens`` counts the
    labels that are learned. A microbatch has a packing if one of its samples is `Packed`.
    """

    def __init__(
        self,
        train: TrainConfig,
        samples: Samples,
        share: LocalBatch,
        step: int,
        stages: int,
        chunks: int,
        device: torch.device,
        bad_samples: Callable[[int, Collection[int]], Mapping[int, float]],
        ep_group: Collection[LocalBatch] = (),
    ) -> None:
        indices = indices_of(share)
        fresh = indices[sum(map(len, share.kept)) :]
        self._windows = samples.read(step, indices)
        # With several chunks, microbatches would get smaller until they fill the stages.
        chunks = 1 if train.fixed_microbatches else chunks
        self.sizes = micro_batch_sizes(len(fresh), train.micro_batch_size, stages, chunks)
        self.tokens = sum(
            int(np.count_nonzero(each.learned[1:]))
            if isinstance(each, Packed)
            else train.seq_length
            for each in map(self._windows.__getitem__, indices)
        )
        self._length = train.seq_length
        parts = list(starmap(slice, pairwise(accumulate(self.sizes, initial=0))))
        cut = self._cut([self._windows[index] for index in fresh], parts, device)
        factors = bad_samples(step, fresh)
        key = key_of(train.seed, DROPOUT, step)
        keys = [mixed(key + index) for index in fresh]
        self._micro_batches = [
            replace(each, factor=prod(factors.get(i, 1.0) for i in fresh[part]), keys=keys[part])
            for each, part in zip(cut, parts, strict=True)
        ]
        passes = (
            len(micro_batch_sizes(count(each.fresh), train.micro_batch_size, stages, chunks))
            for each in ep_group
        )
        if (lacking := max(passes, default=0) - len(self.sizes)) > 0:
            # A real sample, as equal tokens would all go to the same experts.
            sample = next(iter((self._windows or samples.read(step, (0,))).values()))
            (filler,) = self._cut([sample], [slice(1)], device)
            self._micro_batches += [replace(filler, factor=0.0)] * lacking
            self.sizes += [1] * lacking

    def _cut(
        self, samples: list[Any], parts: list[slice], device: torch.device
    ) -> list[MicroBatch]:
        is_packed = [isinstance(each, Packed) for each in samples]
        # A copy from memory that is not pinned would hold the host up until the device is idle.
        shape = (4 if any(is_packed) else 2, len(samples), self._length)
        host = torch.empty(shape, dtype=torch.int64, pin_memory=device.type == "cuda")
        rows = host.numpy()
        for row, sample in enumerate(samples):
            tokens = sample.tokens if is_packed[row] else sample
            rows[0, row], rows[1, row] = tokens[:-1], tokens[1:]
            if is_packed[row]:
                rows[2, row], rows[3, row] = sample.positions[:-1], sample.learned[1:]
            elif len(rows) > 2:
                rows[2, row], rows[3, row] = np.arange(self._length), 1
        inputs, labels, *more = host.to(device, non_blocking=True)

        def packing(part: slice) -> Packing | None:
            if not any(is_packed[part]):
                return None
            starts = [np.flatnonzero(each == 0).tolist() for each in rows[2, part]]
            return Packing(starts, *(each[part] for each in more))

        return [MicroBatch(inputs[part], labels[part], packing=packing(part)) for part in parts]

    def __iter__(self) -> Iterator[MicroBatch]:
        return iter(self._micro_batches)

    @cached_property
    def digests(self) -> list[int]:
        """Digest of each sample, in order."""
        return [sample_digest(index, window.tobytes()) for index, window in self._windows.items()]
