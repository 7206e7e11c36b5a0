"""Pseudorandom permutations with random access to any position.

Each permutation is a function of a key, so there is no iterator state to save and no list to store.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
import numpy.typing as npt

WORD: Final = (1 << 64) - 1
ROUNDS: Final = 4
"""The rounds of the Feistel network. Three make it pseudorandom (Luby and Rackoff 1988)."""
AT_ONCE: Final = 1 << 16
"""The number of positions that are permuted together, so that their arrays fit a CPU's cache."""


def mixed(number: int) -> int:
    """Hash `number` to 64 bits that each depend on all of its bits.

    This is the finalizer of SplitMix64 (Steele, Lea and Flood 2014, Fast splittable pseudorandom
    number generators).
    """
    number = (number + 0x9E3779B97F4A7C15) & WORD
    number = (number ^ number >> 30) * 0xBF58476D1CE4E5B9 & WORD
    number = (number ^ number >> 27) * 0x94D049BB133111EB & WORD
    return number ^ number >> 31


def key_of(*numbers: int) -> int:
    """Return a 64-bit key that depends on all given numbers and on their order."""
    key = 0
    for number in numbers:
        key = mixed(key ^ mixed(number))
    return key


def permuted(place: int, size: int, key: int) -> int:
    """Return the element at position `place` of a permutation of ``range(size)``.

    A Feistel network permutes all numbers with an even number of bits, which are at most four times
    `size`. A result outside the range goes through the network again until it is inside (Black and
    Rogaway 2002, Ciphers with arbitrary finite domains, method 2).
    """
    assert 0 <= place < size, f"{place} is not below {size}"
    half = max(2, (size - 1).bit_length() + 1) // 2
    mask = (1 << half) - 1
    while True:
        left, right = place >> half, place & mask
        for turn in range(ROUNDS):
            left, right = right, left ^ (mixed(key + turn ^ right << 8) & mask)
        place = left << half | right
        if place < size:
            return place


def among_first(count: int, size: int, key: int) -> npt.NDArray[np.bool_]:
    """Return a boolean mask of the numbers in the first `count` positions of a permutation.

    The permutation of ``range(size)`` is the one that `permuted` computes for `key`.
    """
    half = max(2, (size - 1).bit_length() + 1) // 2
    mask, found = (1 << half) - 1, np.zeros(size, np.bool_)
    for start in range(0, count, AT_ONCE):
        places: Any = np.arange(start, min(count, start + AT_ONCE), dtype=np.uint64)
        while len(places):
            left, right = places >> half, places & mask
            for turn in range(ROUNDS):
                left, right = right, left ^ (mixed((key + turn & WORD) ^ right << 8) & mask)
            places = left << half | right
            found[places[places < size]] = True
            places = places[places >= size]
    return found


def order_of(size: int, key: int) -> npt.NDArray[np.int64]:
    """Return a whole permutation of ``range(size)``, faster than `permuted` could compute one."""
    # Raw words, which numpy promises never to change.
    words = np.random.Philox(key=key).random_raw(size)
    return np.argsort(words, kind="stable")
