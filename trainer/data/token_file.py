"""Tokenised documents as Megatron stores them: PREFIX.bin has the tokens, PREFIX.idx where they
lie.

The index has a header of 34 bytes; for each document its length in tokens (int32) and where it
begins in PREFIX.bin, in bytes (int64); and which documents belong together, which pretraining does
not use. Megatron calls a document a sequence there.

Everything that the index says of the tokens is held against the size of their file when both are
opened: megatron-core would find out in the middle of a job. Tokens are read, and not mapped into
memory, where a file that shrinks would end the process by a signal. And the launcher, which opens
the files first, does not load torch, as megatron-core does. Tests hold both readers against each
other.
"""

from __future__ import annotations

import hashlib
import os
import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, Final

import numpy as np
import numpy.typing as npt

from everstep.elastic.config.paths import located
from everstep.trainer.data.checksums import CheckedFile
from everstep.trainer.data.errors import DataError

Tokens = npt.NDArray[Any]
"""Token ids, of whichever whole type the file has."""

MAGIC: Final = b"MMIDIDX\x00\x00"
VERSION: Final = 1
HEADER: Final = struct.Struct("<9sQBQQ")
"""Magic, version, type of tokens, numbers of documents and of bounds between groups of them."""
TYPES: Final = {1: "u1", 2: "i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2"}
"""Megatron's codes. 6 and 7 are floating-point numbers, which are no tokens."""

SAMPLES, SAMPLE_BYTES = 64, 4096
"""Of PREFIX.bin, what the fingerprint reads."""
FEWEST_ZEROS, MOST_ZEROS = 4096, 1 << 20
"""Bytes. Zeros are a hole in a copy if they are the former and a whole document, or the latter."""


@dataclass(frozen=True, slots=True, eq=False)
class TokenFile:
    """The documents of a data set: `prefix` names its two files, `lengths` are in tokens.

    `fingerprint` is a digest of all lengths and of some of the tokens. The files stay open:
    `index` is a descriptor.
    """

    prefix: str
    dtype: np.dtype[Any]
    lengths: npt.NDArray[np.int32]
    fingerprint: str
    index: int
    data: CheckedFile

    def __del__(self) -> None:
        """Close the index."""
        os.close(self.index)

    @property
    def tokens(self) -> int:
        """All tokens."""
        return int(self.lengths.sum(dtype=np.int64))

    def read(self, document: int, offset: int, count: int) -> Tokens:
        """`count` tokens of a document, from its token `offset` on.

        Raises DataError if the file was changed or is damaged.
        """
        place = HEADER.size + self.lengths.nbytes + 8 * document
        size, places = self.dtype.itemsize, os.pread(self.index, 16, place)
        begin, end = (int.from_bytes(each, "little") for each in (places[:8], places[8:]))
        if document == len(self.lengths) - 1:
            end = self.data.size
        if end - begin != int(self.lengths[document]) * size:
            raise DataError(
                f"{self.prefix}.idx was changed or is damaged: document {document} has "
                f"{self.lengths[document]} tokens, but bytes {begin} to {end}; copy it again"
            )
        place = begin + offset * size
        data = self.data.read(place, count * size)
        if not self.data.has_sums and not any(data):
            self._refuse_hole(max(begin, place - MOST_ZEROS), min(end, place + MOST_ZEROS))
        return np.frombuffer(data, self.dtype)

    def largest_token(self, most_bytes: int) -> int:
        """The largest token id; of a file with more bytes than this, in parts of it."""
        size = self.dtype.itemsize
        total = self.tokens * size
        parts = 1 if total <= most_bytes else SAMPLES
        length = min(total, most_bytes) // parts // size * size
        largest = 0
        for part in range(parts):
            place = part * (total // parts) // size * size
            found = np.frombuffer(self.data.read(place, length), self.dtype)
            largest = max(largest, int(found.max(initial=0)))
        return largest

    def _refuse_hole(self, start: int, stop: int) -> None:
        stop = max(stop, start + FEWEST_ZEROS)
        if stop <= self.data.size and not self.data.read(start, stop - start).strip(b"\0"):
            raise DataError(
                f"{self.prefix}.bin is damaged: bytes {start} to {stop - 1} are all zero; copy it "
                f"again, or if they are meant, run `everstep data checksum {self.prefix}`"
            )


def open_tokens(prefix: str) -> TokenFile:
    """Open PREFIX.idx and PREFIX.bin. Raises DataError unless each is what the other needs."""
    index, data = (_open(prefix, suffix) for suffix in (".idx", ".bin"))
    name, size = f"{prefix}.idx", os.fstat(index).st_size
    header = os.pread(index, HEADER.size, 0)
    if not header.startswith(MAGIC):
        raise DataError(
            f"{name} is no index of tokens: it begins with {header[: len(MAGIC)]!r} instead of "
            f"{MAGIC!r}; `everstep data build` makes one, and so does Megatron's preprocess_data.py"
        )
    if len(header) < HEADER.size:
        raise DataError(f"{name} has {size} bytes, and its header alone {HEADER.size}: it was cut")
    _, version, code, documents, bounds = HEADER.unpack(header)
    if version != VERSION:
        raise DataError(f"{name} has version {version} of its format; everstep reads {VERSION}")
    if code not in TYPES:
        raise DataError(f"{name} says that tokens have type {code}; whole numbers have {[*TYPES]}")
    needed = HEADER.size + 12 * documents + 8 * bounds
    # Megatron adds a byte for each document where it has images too.
    if size not in (needed, needed + documents):
        raise DataError(
            f"{name} has {size} bytes, but its {documents} documents need {needed}: copy it again"
        )
    if documents == 0:
        raise DataError(f"{name} has no documents")
    lengths = np.fromfile(located(name), "<i4", documents, offset=HEADER.size)
    dtype = np.dtype(TYPES[code])
    last = os.pread(index, 8, HEADER.size + 12 * documents - 8)
    implied = int.from_bytes(last, "little") + int(lengths[-1]) * dtype.itemsize
    found = os.fstat(data)
    if found.st_size != implied:
        raise DataError(
            f"{prefix}.bin has {found.st_size} bytes, but {name} describes {implied} of them: "
            "copy both again"
        )
    fingerprint = hashlib.blake2b(dtype.str.encode(), digest_size=16)
    fingerprint.update(lengths.data)
    for place in range(SAMPLES):
        fingerprint.update(os.pread(data, SAMPLE_BYTES, place * implied // SAMPLES))
    checked = CheckedFile(located(f"{prefix}.bin"), data)
    return TokenFile(prefix, dtype, lengths, fingerprint.hexdigest(), index, checked)


def _open(prefix: str, suffix: str) -> int:
    try:
        return os.open(located(f"{prefix}{suffix}"), os.O_RDONLY)
    except FileNotFoundError:
        raise DataError(
            f"{prefix}{suffix} does not exist (seen from {Path.cwd()}); name the files without "
            ".bin and .idx, as `everstep data build` does with --out"
        ) from None
    except OSError as error:
        raise DataError(f"{prefix}{suffix} cannot be read: {error.strerror}") from None


def write_index(
    file: BinaryIO, dtype: np.dtype[Any], parts: Iterable[npt.NDArray[np.int32]]
) -> None:
    """Write an index of documents with these lengths, which lie one after the other."""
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
