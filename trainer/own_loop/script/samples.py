"""Reads a script's data set by step, without any data loader state to save.

The global random generators of Python, NumPy and torch are seeded for each sample, from the job's
seed, the epoch and the sample's index. A random crop or mask is therefore the same on all ranks
that read the sample, and after any failure, but differs from epoch to epoch.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils._pytree import tree_leaves
from torch.utils.data import IterableDataset, default_collate
from xxhash import xxh3_64

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.uneven.model.pipeline import MicroBatch
from everstep.trainer.config.ramp import samples_before
from everstep.trainer.config.train import TrainConfig
from everstep.trainer.own_loop.data.permutation import key_of
from everstep.trainer.own_loop.data.replica_batch import ReplicaBatch
from everstep.trainer.own_loop.script.whole_model import alone
from everstep.trainer.script.recipe import DataSet, Recipe
from everstep.trainer.script.tracebacks import USER_ERRORS

LOOKED_AT = 8
"""The number of samples from which a data set's fingerprint is computed."""


class Sample(NamedTuple):
    """One item of a script's data set, with its hash.

    `number` is its index in the data set, and `data_step` is the index of its global batch.
    """

    value: Any
    digest: bytes
    number: int
    data_step: int

    def tobytes(self) -> bytes:
        """Return the bytes that represent this sample in the digest of a batch."""
        return self.digest


class ScriptSamples:
    """Reads the samples of each training step from the data set that a user's script provides.

    It implements `trainer.own_loop.data.samples.Samples`. ``before(step)`` returns the number of
    samples that earlier steps took. `first` is the first sample of the data set.
    """

    def __init__(self, data: DataSet, before: Callable[[int], int], seed: int) -> None:
        is_indexed = hasattr(data, "__getitem__") and not isinstance(data, IterableDataset)
        if not is_indexed or not len(data):
            raise ModelRefused(
                f"The script's data set, of type {type(data).__name__}, is empty or cannot be "
                "indexed. Use a non-empty data set with __len__ and __getitem__, so that a step "
                "can be repeated."
            )
        self._data, self._before, self._seed = data, before, seed
        some = [len(data) * number // LOOKED_AT for number in range(LOOKED_AT)]
        with _keeping_random_state():
            samples = [self._sample(number) for number in some]
            again = [self._sample(number).digest for number in some]
        self.first, once = samples[0], [sample.digest for sample in samples]
        if once != again:
            raise ModelRefused(
                "The script's data set returns different samples for the same index. Draw random "
                "numbers from the global generators of random, NumPy or torch, which everstep "
                "seeds for each sample."
            )
        self.fingerprint = f"{len(data)} samples, {xxh3_64(b''.join(once)).hexdigest()}"

    def read(self, step: int, indices: Sequence[int]) -> dict[int, Any]:
        """Read the samples at `indices` of a step's global batch."""
        before = self._before(step)
        with _keeping_random_state():
            return {index: self._sample(before + index, step) for index in indices}

    def with_batches_of(self, train: TrainConfig) -> ScriptSamples:
        """Return a reader of the same data set that uses the batch sizes of `train`."""
        other = copy(self)
        other._before = partial(samples_before, train)
        return other

    def _sample(self, place: int, step: int = 0) -> Sample:
        epoch, number = divmod(place, len(self._data))
        key = key_of(self._seed, epoch, number)
        random.seed(key)
        np.random.seed(divmod(key, 2**32))
        torch.default_generator.manual_seed(key)
        try:
            value, digest = self._data[number], xxh3_64()
            leaves = tree_leaves(default_collate([value]))
        except USER_ERRORS as error:
            error.add_note(f"This happened in sample {number} of the data set.")
            raise
        for leaf in leaves:
            if isinstance(leaf, torch.Tensor):
                digest.update(leaf.flatten().view(torch.uint8).numpy().data)
        return Sample(value, digest.digest(), number, step)


@contextmanager
def _keeping_random_state() -> Iterator[None]:
    """Restore the global random generators on exit, so that callbacks keep their own sequences."""
    python, numpy = random.getstate(), np.random.get_state()
    try:
        with torch.random.fork_rng(devices=[]):
            yield
    finally:
        random.setstate(python)
        np.random.set_state(numpy)


def open_script_data(
    recipe: Recipe, train: TrainConfig
) -> tuple[ScriptSamples, ScriptSamples | None]:
    """Open a script's training and validation data. Raises ModelRefused, or the script's errors."""
    with alone():
        data = recipe.data()
        valid = recipe.valid() if recipe.valid and train.valid_every else None
    samples = ScriptSamples(data, partial(samples_before, train), train.seed)
    return samples, None if valid is None else ScriptSamples(valid, lambda _step: 0, train.seed)


class ScriptBatch(ReplicaBatch):
    """One replica's local batch of samples from a script's data set."""

    def _cut(
        self, samples: list[Any], parts: list[slice], device: torch.device
    ) -> list[MicroBatch]:
        return [MicroBatch(samples[part], None) for part in parts]
