"""Makes the iterator of a plain DataLoader resumable, if it reads its data set in order.

Megatron's pretrain_mimo.py has such external loaders, and always starts them at the first sample.
Another script may skip the consumed samples itself. A hash of the first batch tells the two cases
apart.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from typing import Any

import numpy as np
import torch
from torch.utils.data import BatchSampler, SequentialSampler, dataloader
from xxhash import xxh3_64

_OPAQUE = "opaque"


def with_position(iterable: Any) -> Any:
    """Add `save_state` and `restore_state` to a sequential DataLoader iterator without workers.

    Any other iterable is returned unchanged. An iterator with workers has prefetched batches, and a
    shuffled iterator would draw a different order.
    """
    is_plain = type(iterable) is getattr(dataloader, "_SingleProcessDataLoaderIter", None)
    can_skip = is_plain and hasattr(iterable, "_sampler_iter")
    batches: Any = getattr(iterable, "_index_sampler", None) if can_skip else None
    is_in_order = type(batches) is BatchSampler and type(batches.sampler) is SequentialSampler
    return _InOrder(iterable) if is_in_order else iterable


class _InOrder:
    def __init__(self, iterator: Any) -> None:
        self._iterator = iterator
        self._read_ahead = list[Any]()
        self._first_digest = ""
        self._given = 0

    def __iter__(self) -> _InOrder:
        return self

    def __next__(self) -> Any:
        batch = self._read_ahead.pop() if self._read_ahead else next(self._iterator)
        self._first_digest = self._first_digest or _digest(batch)
        self._given += 1
        return batch

    def save_state(self) -> tuple[str, int] | None:
        return (self._first_digest, self._given) if self._given else None

    def restore_state(self, state: tuple[str, int]) -> bool:
        """Advance a new DataLoader iterator past the batches that the job has already consumed.

        Only the first batch is read. If its hash does not confirm that the loader starts at the
        same batch as before, nothing is skipped and the result is False.
        """
        first = next(self._iterator)
        if state[0] == _OPAQUE or _digest(first) != state[0]:
            self._read_ahead.append(first)
            return False
        self._first_digest, self._given = state
        for _ in range(self._given - 1):
            next(self._iterator._sampler_iter)
        return True


def _digest(batch: Any) -> str:
    """Return a hash of a batch, or `_OPAQUE` if none of its contents can be read."""
    contents = list(_contents(batch))
    return xxh3_64(b"".join(contents)).hexdigest() if contents else _OPAQUE


def _contents(value: Any) -> Iterator[bytes]:
    if isinstance(value, torch.Tensor):
        flat = value.detach().cpu().flatten().clone(memory_format=torch.contiguous_format)
        yield flat.view(torch.uint8).numpy().tobytes()
    elif isinstance(value, np.ndarray) and not value.dtype.hasobject:
        yield value.tobytes()
    elif isinstance(value, str | bytes | int | float):
        yield repr(value).encode()
    elif isinstance(value, list | tuple | Mapping):
        # Hugging Face's collators return a Mapping that is not a dict.
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _contents(item)
    elif is_dataclass(value):
        yield from _contents([getattr(value, field.name) for field in fields(value)])
