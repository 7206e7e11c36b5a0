"""Splits one replica's part of a global batch into microbatches."""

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
from everstep.ntp.uneven.layout.micro_batches import micro_batch_sizes
from everstep.ntp.uneven.model.pipeline import MicroBatch
from everstep.ntp.uneven.model.sequences import Packing
from everstep.trainer.config.train import TrainConfig
from everstep.trainer.own_loop.data.permutation import key_of, mixed
from everstep.trainer.own_loop.data.sample import Packed
from everstep.trainer.own_loop.data.samples import Samples
from everstep.trainer.own_loop.data.sampling import sample_digest

DROPOUT = 0xD809
"""A salt that separates the random keys of dropout from the keys that shuffle the data."""


def indices_of(local_batch: LocalBatch) -> tuple[int, ...]:
    """Return the sample indices of a replica's local batch.

    Samples whose gradients were already computed before a failure interrupted the step come first.
    """
    parts = (*local_batch.kept, *local_batch.fresh)
    return tuple(chain.from_iterable(range(part.start, part.stop) for part in parts))


class ReplicaBatch:
    """One replica's local batch of a step. All TP ranks and pipeline stages build the same one.

    Iterating yields zero or more microbatches of token ids and labels, int64 ``[samples,
    seq_length]``. All are moved to `device` in one copy. Their sizes suit a pipeline of `stages`
    stages with `chunks` virtual stages each. A microbatch has document boundaries if one of its
    samples is `Packed`.

    All replicas of an expert-parallel group must run the same number of microbatches. `ep_group`
    has their local batches, and dummy microbatches are appended to match the largest.

    When a step is repeated after a failure, samples whose gradients were kept are not run again.
    They still count toward ``tokens`` and the sample digests. `bad_samples` returns the factors by
    which injected faults multiply the losses of samples.

    ``sizes`` has the number of samples in each microbatch, and ``tokens`` is the number of labels
    that have a loss.
    """

    def __init__(
        self,
        train: TrainConfig,
        samples: Samples,
        local_batch: LocalBatch,
        step: int,
        stages: int,
        chunks: int,
        device: torch.device,
        bad_samples: Callable[[int, Collection[int]], Mapping[int, float]],
        ep_group: Collection[LocalBatch] = (),
    ) -> None:
        indices = indices_of(local_batch)
        fresh = indices[sum(map(len, local_batch.kept)) :]
        self._windows = samples.read(step, indices)
        # With several chunks, microbatches would get smaller until they fill the stages.
        chunks = 1 if train.fixed_microbatches else chunks
        self.sizes = micro_batch_sizes(len(fresh), train.micro_batch_size, stages, chunks)
        self.tokens = sum(
            int(np.count_nonzero(window.learned[1:]))
            if isinstance(window, Packed)
            else train.seq_length
            for window in map(self._windows.__getitem__, indices)
        )
        self._length = train.seq_length
        parts = list(starmap(slice, pairwise(accumulate(self.sizes, initial=0))))
        cut = self._cut([self._windows[index] for index in fresh], parts, device)
        factors = bad_samples(step, fresh)
        key = key_of(train.seed, DROPOUT, step)
        keys = [mixed(key + index) for index in fresh]
        self._micro_batches = [
            replace(
                micro_batch, factor=prod(factors.get(i, 1.0) for i in fresh[part]), keys=keys[part]
            )
            for micro_batch, part in zip(cut, parts, strict=True)
        ]
        passes = (
            len(micro_batch_sizes(count(peer_batch.fresh), train.micro_batch_size, stages, chunks))
            for peer_batch in ep_group
        )
        if (lacking := max(passes, default=0) - len(self.sizes)) > 0:
            # Use a real sample, because identical tokens would all go to the same experts.
            sample = next(iter((self._windows or samples.read(step, (0,))).values()))
            (dummy,) = self._cut([sample], [slice(1)], device)
            self._micro_batches += [replace(dummy, factor=0.0)] * lacking
            self.sizes += [1] * lacking

    def _cut(
        self, samples: list[Any], parts: list[slice], device: torch.device
    ) -> list[MicroBatch]:
        is_packed = [isinstance(sample, Packed) for sample in samples]
        # A copy from unpinned memory would block the host until the GPU is idle.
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
            starts = [np.flatnonzero(positions == 0).tolist() for positions in rows[2, part]]
            return Packing(starts, *(tensor[part] for tensor in more))

        return [MicroBatch(inputs[part], labels[part], packing=packing(part)) for part in parts]

    def __iter__(self) -> Iterator[MicroBatch]:
        return iter(self._micro_batches)

    @cached_property
    def digests(self) -> list[int]:
        """Digest of each sample, in order."""
        return [sample_digest(index, window.tobytes()) for index, window in self._windows.items()]
