"""The checksums of a share: one XXH3 digest for its index, and one for each block of its buffer.

Blocks let a reader verify a part of a share without fetching all of it.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
from xxhash import xxh3_64

BLOCK_BYTES = 1 << 20
"""Smaller blocks cost more calls, and larger ones make a reader fetch more than it needs."""
DIGEST_BYTES = 8
MOST_BUFFER_BYTES = 1 << 40
MOST_INDEX_BYTES = 256 << 20


class Damaged(OSError):
    """A copy of a share does not match its checksums."""


class Checksums(msgspec.Struct, frozen=True, array_like=True):
    """The sizes of a share's buffer and index, and their digests."""

    size: int
    blocks: bytes
    index_size: int
    index: bytes

    def __post_init__(self) -> None:
        if not (0 <= self.size <= MOST_BUFFER_BYTES and 0 <= self.index_size <= MOST_INDEX_BYTES):
            raise ValueError(f"no share has {self.size:,} bytes and {self.index_size:,} of index")
        if len(self.blocks) != -(-self.size // BLOCK_BYTES) * DIGEST_BYTES:
            raise ValueError(f"the checksums are not those of {self.size:,} bytes")

    def block_size(self, number: int) -> int:
        """The bytes in a block. Only the last one may be shorter than BLOCK_BYTES."""
        return min(BLOCK_BYTES, self.size - number * BLOCK_BYTES)

    def verify_block(self, number: int, block: memoryview) -> None:
        """Raise Damaged unless this is the block with that number."""
        if digest(block) != self.blocks[number * DIGEST_BYTES : (number + 1) * DIGEST_BYTES]:
            raise Damaged(f"the block at byte {number * BLOCK_BYTES:,} does not match its checksum")

    def verify_index(self, index: bytes) -> None:
        """Raise Damaged unless this is the index."""
        if digest(index) != self.index:
            raise Damaged("the index does not match its checksum")


def checksums_of(buffer: memoryview, index: bytes) -> Checksums:
    """Hash a whole share."""
    blocks = b"".join(map(digest, blocks_of(buffer)))
    return Checksums(len(buffer), blocks, len(index), digest(index))


def blocks_of(buffer: memoryview) -> Iterator[memoryview]:
    """The blocks of a buffer, in order."""
    return (buffer[start : start + BLOCK_BYTES] for start in range(0, len(buffer), BLOCK_BYTES))


def digest(data: bytes | memoryview) -> bytes:
    """The checksum of `data`."""
    # Unlike the one-shot functions, `update` releases the GIL in every version of xxhash.
    state = xxh3_64()
    state.update(data)
    return state.digest()
