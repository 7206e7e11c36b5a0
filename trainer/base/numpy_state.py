"""The state of numpy's global generator, which few jobs draw from, and every microbatch records."""

from __future__ import annotations

import ctypes
from functools import lru_cache
from typing import Any, Final

import numpy as np

_BYTES: Final = 4 * (624 + 1)
"""The words of a Mersenne Twister, and its position among them."""

_last: tuple[bytes, Any] = b"", None


def numpy_state() -> Any:
    """Return `np.random.get_state()`, which takes 0.1 ms, or its last result if that holds."""
    global _last
    words = _words()
    if words and words == _last[0]:
        return _last[1]
    state: Any = np.random.get_state()
    # The words do not show a kept Gaussian, which a draw may use up and any code may restore. But
    # there is none before the first draw. A loader's thread may draw meanwhile.
    is_lasting = words and _is_just_seeded(state[1], state[2]) and words == _words()
    _last = (words if is_lasting else b""), state
    return state


def _is_just_seeded(keys: Any, position: int) -> bool:
    """Return whether the words are as an integer seeds them, each made from the one before."""
    first, second = map(int, keys[:2])
    return position == len(keys) and second == (1812433253 * (first ^ first >> 30) + 1) % 2**32


def _words() -> bytes:
    return _memory_of(np.random.get_bit_generator()).raw  # type: ignore[attr-defined]


@lru_cache(1)
def _memory_of(source: np.random.BitGenerator) -> ctypes.Array[ctypes.c_char]:
    """The cache keeps `source`, and so its memory, alive."""
    if type(source) is not np.random.MT19937:
        return (ctypes.c_char * 0)()
    return (ctypes.c_char * _BYTES).from_address(source.ctypes.state_address)
