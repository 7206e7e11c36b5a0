"""The memory test of the burn-in, which writes patterns to a device and reads them back."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

BITS = 64


def wrong_word(size: int, device: torch.device, walks: int) -> str | None:
    """Test `size` bytes and describe the first wrong word, or return None if all are right.

    `walks` is the number of positions at which a single set bit and a single clear bit are tested.
    """
    words = torch.empty(size // 8, dtype=torch.int64, device=device)
    for name, pattern in _patterns(words, walks):
        words.copy_(pattern)
        if (wrong := (words != pattern).nonzero()).numel():
            index = int(wrong[0])
            found, expected = (int(tensor[index]) % 2**BITS for tensor in (words, pattern))
            return (
                f"word {index} of {len(words)} holds {found:016x} instead of {expected:016x} "
                f"(pattern: {name})"
            )
    return None


def _patterns(words: Tensor, walks: int) -> Iterator[tuple[str, Tensor]]:
    addresses = torch.arange(len(words), device=words.device)
    yield "its own address", addresses
    random = torch.randint(-(2**62), 2**62, (len(words),), device=words.device)
    yield "random", random
    yield "the complement of random", ~random
    for step in range(walks):
        one = torch.ones_like(addresses) << ((addresses + step * BITS // walks) % BITS)
        yield "one bit set", one
        yield "one bit not set", ~one
