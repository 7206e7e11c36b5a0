"""XXH3 checksums of a snapshot shard: one for its index, and one for each block of its buffer.

With a checksum per block, a reader can verify part of a shard without fetching all of it.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
from xxhash import xxh3_64

BLOCK_BYTES = 1 << 20
"""The size of a checksummed block. Smaller blocks cost more calls, and larger blocks make a reader
fetch more than it needs."""
DIGEST_BYTES = 8
MAX_BUFFER_BYTES = 1 << 40
MAX_INDEX_BYTES = 256 << 20


class Damaged(OSError):
    """A copy of a snapshot shard does not match its checksums or its signature."""


class Checksums(msgspec.Struct, frozen=True, array_like=True):
    """The sizes and digests of a snapshot shard's buffer and index."""

    size: int
    blocks: bytes
    index_size: int
    index: bytes

    def __post_init__(self) -> None:
        if not (0 <= self.size <= MAX_BUFFER_BYTES and 0 <= self.index_size <= MAX_INDEX_BYTES):
            raise ValueError(
                f"the buffer size {self.size:,} or the index size {self.index_size:,} is invalid"
            )
        if len(self.blocks) != -(-self.size // BLOCK_BYTES) * DIGEST_BYTES:
            raise ValueError(f"the number of checksums is wrong for {self.size:,} bytes")

    def block_size(self, number: int) -> int:
        """Return the size of a block. Only the last block may be shorter than BLOCK_BYTES."""
        return min(BLOCK_BYTES, self.size - number * BLOCK_BYTES)

    def verify_block(self, number: int, block: memoryview) -> None:
        """Raise Damaged if `block` does not match the checksum of block `number`."""
        if digest(block) != self.blocks[number * DIGEST_BYTES : (number + 1) * DIGEST_BYTES]:
            raise Damaged(f"the block at byte {number * BLOCK_BYTES:,} does not match its checksum")

    def verify_index(self, index: bytes) -> None:
        """Raise Damaged if `index` does not match its checksum."""
        if digest(index) != self.index:
            raise Damaged("the index does not match its checksum")


def checksums_of(buffer: memoryview, index: bytes) -> Checksums:
    """Compute the checksums of a snapshot shard."""
    blocks = b"".join(map(digest, blocks_of(buffer)))
    return Checksums(len(buffer), blocks, len(index), digest(index))


def blocks_of(buffer: memoryview) -> Iterator[memoryview]:
    """Yield the blocks of a buffer in order."""
    return (buffer[start : start + BLOCK_BYTES] for start in range(0, len(buffer), BLOCK_BYTES))


def digest(data: bytes | memoryview) -> bytes:
    """Return the XXH3 checksum of `data`."""
    # Unlike the one-shot functions, `update` releases the GIL in every version of xxhash.
    state = xxh3_64()
    state.update(data)
    return state.digest()
