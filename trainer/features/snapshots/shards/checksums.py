"""Checksums of live state, which show whether it is what a snapshot held.

They are computed where the tensors are, with a fixed amount of temporary memory. They are never
stored, so they work for the snapshots of any version and any number of replicas.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from functools import cache
from itertools import islice
from typing import Any, Final, TypeVar

import torch
from torch import Tensor
from xxhash import xxh3_64_intdigest

from everstep.trainer.features.snapshots.shards.plain_values import to_plain

PIECE: Final = 1 << 22
"""The number of words that are summed at a time. Each takes 16 bytes of GPU memory."""
_WORDS: Final = {1: torch.uint8, 2: torch.int16}
Key = TypeVar("Key", bound=Hashable)


def checksums(named: Iterable[tuple[Key, Tensor]]) -> dict[Key, int]:
    """Return a checksum of each tensor's bits, in the same order. This waits for the GPU once."""
    words = {name: _words(tensor) for name, tensor in named}
    on_gpu = weighted_sums({name: each for name, each in words.items() if each.is_cuda})
    return {
        name: on_gpu[name] if each.is_cuda else xxh3_64_intdigest(each.numpy().data)
        for name, each in words.items()
    }


def checksum_of(value: Any) -> int:
    """Return a checksum of nested values, or 0 if `to_plain` cannot convert them."""
    tensors: list[Tensor] = []
    try:
        plain = to_plain(value, tensors)
    except TypeError:
        return 0
    return hash(repr((plain, checksums((str(n), tensor) for n, tensor in enumerate(tensors)))))


def weighted_sums(words: dict[Key, Tensor]) -> dict[Key, int]:
    """Sum flat tensors of integers with a factor per position, so that changes do not cancel."""
    if not words:
        return {}
    longest = max(words.values(), key=Tensor.numel)
    factors = torch.arange(1, min(len(longest), PIECE) + 1, device=longest.device)
    factors.mul_(0x2545F4914F6CDD1D).bitwise_xor_(factors >> 29).bitwise_or_(1)
    pieces = {name: it.split(PIECE) if it.numel() > PIECE else [it] for name, it in words.items()}
    first = cache(lambda count: factors[:count])
    sums = [it.mul(first(it.numel())).sum() for some in pieces.values() for it in some]
    totals = iter(torch.stack(sums).tolist())
    return {name: hash(tuple(islice(totals, len(some)))) for name, some in pieces.items()}


def _words(tensor: Tensor) -> Tensor:
    dense = tensor.detach().contiguous()
    # A tensor with one element counts as contiguous whatever its stride, but has no other view.
    return dense.as_strided((dense.numel(),), (1,)).view(_WORDS.get(dense.itemsize, torch.int32))
