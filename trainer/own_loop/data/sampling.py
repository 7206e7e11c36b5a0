"""Selects the windows of a byte corpus for each step, and computes the digest of a batch.

The samples of a global batch are a pure function of (seed, step): their offsets are drawn from a
counter-based generator that is keyed with these two numbers. There is no iterator state to save,
and a repeated step gets the same samples. A plan's batch split decides which samples each replica
takes. Changing the split moves samples between replicas and never changes the global batch.

Every sample has a 64-bit digest of its index and bytes. The digest of a batch is the sum of its
samples' digests, which does not depend on which replica computed which sample. The sum is sent in a
float64 all-reduce, where 64-bit values would be rounded, so the two 32-bit halves are summed
separately. Up to 2**21 halves add up exactly in any order, because every partial sum stays below
2**53.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final

import numpy as np
import numpy.typing as npt

MAXIMUM_COMBINED: Final = 2**21
"""The most sample digests that add up exactly in float64: 2**21 values below 2**32 sum to less than
2**53."""


def sample_offsets(
    seed: int, step: int, global_batch_size: int, corpus_bytes: int, seq_length: int
) -> npt.NDArray[np.int64]:
    """Return the byte offsets in the corpus at which the samples of a step start.

    A sample is seq_length + 1 bytes long (the inputs, and the labels one byte later) and lies
    within the corpus. Sample i does not depend on the batch size.

    Raises ValueError if the corpus is shorter than one sample, or if the seed or the step is
    outside 0..2**64-1.
    """
    places = corpus_bytes - seq_length
    if places < 1:
        raise ValueError(
            f"The corpus has {corpus_bytes} bytes, but a sample needs seq_length + 1 = "
            f"{seq_length + 1}. Use more data, or set train.seq_length to {corpus_bytes - 1} or "
            "less."
        )
    if not (0 <= seed < 2**64 and 0 <= step < 2**64):
        raise ValueError(f"The seed {seed} and the step {step} must be within 0..2**64-1.")
    # The two numbers are the key itself, so no two steps can share a stream. Raw words and a
    # remainder, rather than Generator.integers: numpy promises that the former never change. The
    # remainder favours small offsets by less than places / 2**64, which no run can notice.
    key = np.array([seed, step], dtype=np.uint64)
    words = np.random.Philox(key=key).random_raw(global_batch_size)
    offsets: npt.NDArray[np.int64] = (words % np.uint64(places)).astype(np.int64)
    return offsets


def sample_digest(index: int, tokens: bytes) -> int:
    """Return the 64-bit digest of a sample's index in the global batch and of its bytes."""
    hashed = hashlib.blake2b(index.to_bytes(8, "little"), digest_size=8)
    hashed.update(tokens)
    return int.from_bytes(hashed.digest(), "little")


def combine(digests: Iterable[int]) -> tuple[int, int]:
    """Return the sums of the upper and of the lower 32-bit halves of 64-bit digests.

    Both sums are exact as float64 in any order. Their sums over all replicas are exact too, for at
    most 2**21 digests in total.

    Raises ValueError for more than 2**21 digests, or for one that is not a 64-bit number.
    """
    upper = lower = 0
    for count, digest in enumerate(digests, start=1):
        if count > MAXIMUM_COMBINED or not 0 <= digest < 2**64:
            raise ValueError(
                f"Digest number {count} is {digest}, but at most {MAXIMUM_COMBINED} digests within "
                "0..2**64-1 can be combined exactly."
            )
        upper += digest >> 32
        lower += digest & 0xFFFF_FFFF
    return upper, lower


def format_digest(upper: int, lower: int) -> str:
    """Format a batch digest, given as the two sums from `combine`, as 28 hexadecimal digits.

    The digest is stored as a string because many JSON readers round integers above 2**53.
    """
    return f"{upper:014x}{lower:014x}"
