"""The samples of a script's data set, by step: there is no position to save here either."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.data import IterableDataset, default_collate
from xxhash import xxh3_64

from everstep.ntp.layout.description import ModelRefused
from everstep.ntp.model.pipeline import MicroBatch
from everstep.trainer.config.ramp import samples_before
from everstep.trainer.config.run import TrainConfig
from everstep.trainer.data.replica_batch import ReplicaBatch
from everstep.trainer.script.recipe import DataSet, Recipe
from everstep.trainer.script.whole_model import alone

LOOKED_AT = 8
"""Samples that the fingerprint of a data set is made of."""


class Sample(NamedTuple):
    """What a data set gave, and its digest."""

    value: Any
    digest: bytes

    def tobytes(self) -> bytes:
        """What stands for it in the digest of a batch."""
        return self.digest


class ScriptSamples:
    """`trainer.data.samples.Samples` of `data`; `first` gives the first sample of a step."""

    def __init__(self, data: DataSet, first: Callable[[int], int]) -> None:
        is_indexed = hasattr(data, "__getitem__") and not isinstance(data, IterableDataset)
        if not is_indexed or not len(data):
            raise ModelRefused(
                f"the script's data set is {type(data).__name__}, without samples by number; give "
                "one with __len__ and __getitem__, so that a step can be computed again"
            )
        self._data, self._first = data, first
        some = [len(data) * number // LOOKED_AT for number in range(LOOKED_AT)]
        once, again = ([self._sample(number).digest for number in some] for _ in range(2))
        if once != again:
            raise ModelRefused(
                "the script's data set gives another sample each time for the same number; seed "
                "its random numbers with that number"
            )
        self.fingerprint = f"{len(data)} samples, {xxh3_64(b''.join(once)).hexdigest()}"

    def read(self, step: int, indices: Sequence[int]) -> dict[int, Any]:
        """These samples of the batch of a step."""
        first = self._first(step)
        return {index: self._sample(first + index) for index in indices}

    def _sample(self, number: int) -> Sample:
        value, digest = self._data[number % len(self._data)], xxh3_64()
        for leaf in tree_leaves(default_collate([value])):
            if isinstance(leaf, torch.Tensor):
                digest.update(leaf.flatten().view(torch.uint8).numpy().data)
        return Sample(value, digest.digest())


def open_script_data(
    recipe: Recipe, train: TrainConfig
) -> tuple[ScriptSamples, ScriptSamples | None]:
    """Those for training, and for validation. Raises ModelRefused, and what the script raises."""
    with alone():
        data = recipe.data()
        valid = recipe.valid() if recipe.valid and train.valid_every else None
    samples = ScriptSamples(data, partial(samples_before, train))
    return samples, None if valid is None else ScriptSamples(valid, lambda _step: 0)


class ScriptBatch(ReplicaBatch):
    """A replica's share of such samples."""

    def _cut(
        self, samples: list[Any], parts: list[slice], device: torch.device
    ) -> list[MicroBatch]:
        # Stacked for each chunk anew: a script may change its batch.
        return [MicroBatch(partial(stacked, samples[part], device), None) for part in parts]


def stacked(samples: Sequence[Sample], device: torch.device) -> Any:
    """Samples as one batch on `device`, as torch's DataLoader makes it."""
    batch = default_collate([each.value for each in samples])
    if device.type == "cpu":
        return batch
    return tree_map_only(
        torch.Tensor, lambda t: t.pin_memory().to(device, non_blocking=True), batch
    )
