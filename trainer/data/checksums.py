"""Whether the bytes of PREFIX.bin are what they were, without reading all of them.

PREFIX.sums has a checksum for each block, and every block that is read is held against it. With or
without that file, some blocks are read when the tokens are opened, all of a small set: the probes.
Hosts compare their digest, and they are read again when the time of the file changes.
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
"""A file with no more blocks is probed whole."""
PROBES: Final = 256
"""Blocks of a larger one, at even distances from the first to the last."""


def write_sums(tokens: Path, target: Path) -> None:
    """Write the checksums of a file."""
    with tokens.open("rb") as file, target.open("wb") as sums:
        while block := file.read(BLOCK_BYTES):
            sums.write(xxh3_64_digest(block))


class CheckedFile:
    """The file at `path`, open as `descriptor`, which is closed with this. `digest` is that of the
    probes. Raises DataError if they do not have their checksums."""

    def __init__(self, path: Path, descriptor: int) -> None:
        weakref.finalize(self, os.close, descriptor)
        self._path, self._descriptor = path, descriptor
        found = os.fstat(descriptor)
        self.size, self._changed_at = found.st_size, found.st_mtime_ns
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
        """`size` bytes from byte `place` on. Raises DataError if they are not what they were."""
        first, offset = divmod(place, BLOCK_BYTES)
        data = b"".join(map(self._block, range(first, -(-(place + size) // BLOCK_BYTES))))
        if (changed_at := os.fstat(self._descriptor).st_mtime_ns) != self._changed_at:
            for number in self._probes:
                self._block(number)
            self._changed_at = changed_at
            if not self.has_sums and self.size > SMALL_BLOCKS * BLOCK_BYTES:
                logging.getLogger(__name__).warning(
                    "%s has a new time, and only parts of it can be compared; with `everstep data "
                    "checksum` before a job, all that it reads is",
                    self._path,
                )
        return data[offset : offset + size]

    def _block(self, number: int) -> bytes:
        start, stop = number * BLOCK_BYTES, min((number + 1) * BLOCK_BYTES, self.size)
        data = os.pread(self._descriptor, BLOCK_BYTES, start)
        found = xxh3_64_digest(data)
        if len(data) != stop - start or self._probes.get(number, found) != found:
            raise DataError(
                f"{self._path} was changed while the job reads it: bytes {start} to {stop - 1} "
                "differ; keep the files of data.path and data.blend as they are until the job is "
                "over"
            )
        if self.has_sums and os.pread(self._sums, SUM_BYTES, number * SUM_BYTES) != found:
            raise DataError(
                f"{self._path} is damaged: bytes {start} to {stop - 1} do not have their checksum "
                f"in {self._path.with_suffix('.sums')}; copy both again, or remove the latter if "
                "the data set was changed on purpose"
            )
        return data
