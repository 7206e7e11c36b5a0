"""Detects changes and corruption in PREFIX.bin without reading the whole file.

PREFIX.sums has a checksum for each block, and every block that is read is compared with its
checksum. With or without that file, some blocks (the probes) are read when the data set is opened.
In a small data set every block is a probe. Hosts compare the digest of the probes, and the probes
are read again when the file's modification time changes.
"""

from __future__ import annotations

import logging
import os
import weakref
from pathlib import Path
from typing import Final

from xxhash import xxh3_64_digest, xxh3_64_hexdigest

from everstep.trainer.data.errors import DataError

BLOCK_BYTES: Final = 1 << 14
SUM_BYTES: Final = 8
SMALL_BLOCKS: Final = 4096
"""In a file with at most this many blocks, every block is read when the file is opened."""
PROBES: Final = 256
"""The number of evenly spaced blocks, from first to last, read when a larger file is opened."""


def write_sums(tokens: Path, target: Path) -> None:
    """Write the checksum of each block of the file `tokens` to `target`."""
    with tokens.open("rb") as file, target.open("wb") as sums:
        while block := file.read(BLOCK_BYTES):
            sums.write(xxh3_64_digest(block))


class CheckedFile:
    """An open token file whose blocks are verified as they are read.

    The object takes over `descriptor` and closes it. Some blocks (the probes) are read at once, and
    `digest` is their digest. Raises DataError if one of them does not match its checksum.
    """

    def __init__(self, path: Path, descriptor: int) -> None:
        weakref.finalize(self, os.close, descriptor)
        self._path = path
        self._descriptor = descriptor
        found = os.fstat(descriptor)
        self.size = found.st_size
        self._changed_at = found.st_mtime_ns
        sums = path.with_suffix(".sums")
        self.has_sums = sums.exists()
        if self.has_sums:
            self._sums = os.open(sums, os.O_RDONLY)
            weakref.finalize(self, os.close, self._sums)
        blocks = -(-self.size // BLOCK_BYTES)
        count = blocks if blocks <= SMALL_BLOCKS else PROBES
        self._probes: dict[int, bytes] = {}
        for probe in range(count):
            number = probe * (blocks - 1) // max(1, count - 1)
            self._probes[number] = xxh3_64_digest(self._block(number))
        self.digest = xxh3_64_hexdigest(b"".join(self._probes.values()))

    def read(self, place: int, size: int) -> bytes:
        """Read `size` bytes at offset `place`. Raises DataError if they changed or are corrupt."""
        first, offset = divmod(place, BLOCK_BYTES)
        data = b"".join(map(self._block, range(first, -(-(place + size) // BLOCK_BYTES))))
        if (changed_at := os.fstat(self._descriptor).st_mtime_ns) != self._changed_at:
            for number in self._probes:
                self._block(number)
            self._changed_at = changed_at
            if not self.has_sums and self.size > SMALL_BLOCKS * BLOCK_BYTES:
                logging.getLogger(__name__).warning(
                    "The modification time of %s changed, and only parts of the file can be "
                    "verified. To verify every byte that a job reads, run `everstep data checksum` "
                    "before the job.",
                    self._path,
                )
        return data[offset : offset + size]

    def _block(self, number: int) -> bytes:
        start = number * BLOCK_BYTES
        stop = min((number + 1) * BLOCK_BYTES, self.size)
        data = os.pread(self._descriptor, BLOCK_BYTES, start)
        found = xxh3_64_digest(data)
        if len(data) != stop - start or self._probes.get(number, found) != found:
            raise DataError(
                f"{self._path} changed while the job was reading it: bytes {start} to {stop - 1} "
                "differ. Do not modify the files of data.path and data.blend until the job ends."
            )
        if self.has_sums and os.pread(self._sums, SUM_BYTES, number * SUM_BYTES) != found:
            raise DataError(
                f"{self._path} is damaged: bytes {start} to {stop - 1} do not match their checksum "
                f"in {self._path.with_suffix('.sums')}. Copy both files again, or remove the "
                "checksum file if you changed the data set on purpose."
            )
        return data
