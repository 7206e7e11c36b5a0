"""Reads and writes Megatron's indexed data sets: tokens in PREFIX.bin, and an index in PREFIX.idx.

The index has a header of 34 bytes, then the length of each document in tokens (int32), then its
byte offset in PREFIX.bin (int64). It ends with a grouping of the documents, which pretraining does
not use. Megatron calls a document a sequence in this file.

megatron-core's reader needs torch, which a login node may lack, and does not notice a truncated
PREFIX.bin. Tests compare both readers.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, Final

import numpy as np
import numpy.typing as npt

from everstep.elastic.config.paths import located
from everstep.trainer.tools.data.errors import DataError

Tokens = npt.NDArray[Any]
"""An array of token ids, in the integer dtype of their file."""

MAGIC: Final = b"MMIDIDX\x00\x00"
VERSION: Final = 1
HEADER: Final = struct.Struct("<9sQBQQ")
"""The index header: magic, version, dtype code, and the numbers of documents and of group bounds.
"""
TYPES: Final = {1: "u1", 2: "i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2"}
"""Megatron's codes for integer dtypes. Codes 6 and 7 are floating-point types, which are not
tokens."""
LOOKED_AT_BYTES: Final = 64 << 20
"""The number of bytes scanned for the largest token of a data set without metadata."""
SAMPLES: Final = 64
"""The number of places in PREFIX.bin over which those bytes are spread."""


@dataclass(frozen=True, slots=True, eq=False)
class TokenFile:
    """An open indexed data set, PREFIX.bin and PREFIX.idx."""

    prefix: str
    dtype: np.dtype[Any]
    lengths: npt.NDArray[np.int32]
    """The length of each document in tokens."""
    index: int
    """The file descriptor of PREFIX.idx."""
    data: int
    """The file descriptor of PREFIX.bin."""

    def __del__(self) -> None:
        """Close the files."""
        os.close(self.index)
        os.close(self.data)

    @property
    def tokens(self) -> int:
        """The total number of tokens in the data set."""
        return int(self.lengths.sum(dtype=np.int64))

    def read(self, document: int, offset: int, count: int) -> Tokens:
        """Read `count` tokens of a document, starting at its token `offset`.

        Raises DataError if the file has changed or is damaged.
        """
        place = HEADER.size + self.lengths.nbytes + 8 * document
        size = self.dtype.itemsize
        places = os.pread(self.index, 16, place)
        begin, end = (int.from_bytes(raw, "little") for raw in (places[:8], places[8:]))
        if document == len(self.lengths) - 1:
            end = os.fstat(self.data).st_size
        if end - begin != int(self.lengths[document]) * size:
            raise DataError(
                f"{self.prefix}.idx has changed or is damaged: document {document} has "
                f"{self.lengths[document]} tokens, but spans bytes {begin} to {end}. Copy the file "
                "again."
            )
        return self._read(begin + offset * size, count * size)

    def largest_token(self, most_bytes: int) -> int:
        """Return the largest token id in up to `most_bytes` sampled evenly from the file."""
        size = self.dtype.itemsize
        total = self.tokens * size
        parts = 1 if total <= most_bytes else SAMPLES
        length = min(total, most_bytes) // parts // size * size
        largest = 0
        for part in range(parts):
            place = part * (total // parts) // size * size
            found = self._read(place, length)
            largest = max(largest, int(found.max(initial=0)))
        return largest

    def _read(self, place: int, size: int) -> Tokens:
        if len(data := os.pread(self.data, size, place)) < size:
            raise DataError(f"{self.prefix}.bin changed while it was read. Run the command again.")
        return np.frombuffer(data, self.dtype)


def open_tokens(prefix: str) -> TokenFile:
    """Open PREFIX.idx and PREFIX.bin. Raises DataError if they are invalid or do not match."""
    index, data = (_open(prefix, suffix) for suffix in (".idx", ".bin"))
    name = f"{prefix}.idx"
    size = os.fstat(index).st_size
    header = os.pread(index, HEADER.size, 0)
    if not header.startswith(MAGIC):
        raise DataError(
            f"{name} is not a token index: it begins with {header[: len(MAGIC)]!r} instead of "
            f"{MAGIC!r}. Build the data set with `everstep data build` or Megatron's "
            "preprocess_data.py."
        )
    if len(header) < HEADER.size:
        raise DataError(
            f"{name} is truncated: it has {size} bytes, but its header alone needs {HEADER.size}. "
            "Copy the file again."
        )
    _, version, code, documents, bounds = HEADER.unpack(header)
    if version != VERSION:
        raise DataError(
            f"{name} has format version {version}, but everstep reads only version {VERSION}."
        )
    if code not in TYPES:
        raise DataError(
            f"{name} has the dtype code {code}, but tokens need an integer dtype (codes "
            f"{[*TYPES]})."
        )
    needed = HEADER.size + 12 * documents + 8 * bounds
    # Megatron adds one byte per document in a multimodal data set.
    if size not in (needed, needed + documents):
        raise DataError(
            f"{name} has {size} bytes, but its {documents} documents need {needed}. Copy the file "
            "again."
        )
    if documents == 0:
        raise DataError(f"{name} has no documents.")
    lengths = np.fromfile(located(name), "<i4", documents, offset=HEADER.size)
    dtype = np.dtype(TYPES[code])
    last = os.pread(index, 8, HEADER.size + 12 * documents - 8)
    implied = int.from_bytes(last, "little") + int(lengths[-1]) * dtype.itemsize
    found = os.fstat(data)
    if found.st_size != implied:
        raise DataError(
            f"{prefix}.bin has {found.st_size} bytes, but {name} describes {implied}. Copy both "
            "files again."
        )
    return TokenFile(prefix, dtype, lengths, index, data)


def _open(prefix: str, suffix: str) -> int:
    try:
        return os.open(located(f"{prefix}{suffix}"), os.O_RDONLY)
    except FileNotFoundError:
        raise DataError(
            f"{prefix}{suffix} does not exist (the working directory is {Path.cwd()}). Give the "
            "data set's path without .bin or .idx, as in --out of `everstep data build`."
        ) from None
    except OSError as error:
        raise DataError(f"{prefix}{suffix} cannot be read: {error.strerror}.") from None


def write_index(
    file: BinaryIO, dtype: np.dtype[Any], parts: Iterable[npt.NDArray[np.int32]]
) -> None:
    """Write a Megatron .idx file. `parts` has all document lengths, as a series of arrays."""
    lengths: Sequence[npt.NDArray[np.int32]] = list(parts)
    documents = sum(map(len, lengths))
    code = next(code for code, name in TYPES.items() if np.dtype(name) == dtype)
    file.write(HEADER.pack(MAGIC, VERSION, code, documents, documents + 1))
    for part in lengths:
        file.write(part.astype("<i4").data)
    begin = 0
    for part in lengths:
        ends = begin + np.cumsum(part, dtype=np.int64) * dtype.itemsize
        file.write(np.concatenate(([begin], ends[:-1])).astype("<i8").data if len(part) else b"")
        begin = int(ends[-1]) if len(part) else begin
    for start in range(0, documents + 1, 1 << 20):
        file.write(np.arange(start, min(start + (1 << 20), documents + 1), dtype="<i8").data)
