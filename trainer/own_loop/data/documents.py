"""Cuts the documents of one data set into an endless sequence of samples.

In each epoch the documents are shuffled and concatenated, and their tokens are cut into samples.
Sample j starts at token ``j * seq_length`` and has one extra token, which is its last label. A
sample may therefore span several documents, as in Megatron's GPTDataset. The samples of an epoch
are shuffled too, and each appears once. The tokens at the end of an epoch that do not fill a sample
are skipped.

If a training stage changes the sequence length within an epoch, the unused tokens are concatenated
in their order and cut again. No token is repeated or skipped, and documents stay whole unless an
earlier sample took a part of them.

Both shuffles are functions of a key and the epoch. Each epoch in use has a table with the order of
its documents and the token at which each begins. The table takes 16 bytes per document. It is kept
in memory, or in a file in the cache directory that all processes of a node share.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Final
from uuid import uuid4

import numpy as np
import numpy.typing as npt

from everstep.ntp.layout.ranges import Range
from everstep.trainer.data.errors import DataError
from everstep.trainer.data.token_file import TokenFile, Tokens
from everstep.trainer.own_loop.data.permutation import among_first, key_of, order_of, permuted
from everstep.trainer.own_loop.data.sample import Packed, Sample

EPOCHS: Final = 2
"""The number of epochs whose document indexes are cached. A batch may span two epochs."""

Table = npt.NDArray[np.int64]
"""The index of an epoch, ``[2, documents + 1]``: the shuffled documents, and the token at which
each begins. The last column has the total number of tokens. For the tokens that were left of an
epoch when the sequence length changed (`Rest`), the table lists segments of documents instead, and
a third row has the offset of each segment in its document."""


@dataclass(frozen=True, slots=True)
class Rest:
    """The tokens of an epoch that were still unused when the sequence length changed.

    `tokens` is the number of unused tokens, and `table` builds the document index that locates
    them. `key` seeds the shuffle of the samples that are cut from them.
    """

    epoch: int
    tokens: int
    key: int
    table: Callable[[], Table]


class Documents:
    """A tokenized data set, cut into samples of `seq_length` + 1 tokens.

    Only the documents of `file` in the range `part` are used, and `key` seeds all shuffling. Each
    epoch's document index is stored in the directory `cache`, or in memory if that is None. With
    `masks`, samples record their document boundaries.

    If the sequence length changed within an epoch, `rest` has that epoch's unused tokens, and the
    first samples are cut from them. Raises DataError if there are too few tokens for one sample.
    """

    def __init__(
        self,
        file: TokenFile,
        part: Range,
        seq_length: int,
        key: int,
        cache: Path | None = None,
        masks: bool = False,
        rest: Rest | None = None,
    ) -> None:
        self._file, self._part = file, part
        self._length, self._key = seq_length, key
        self._cache, self._masks, self._rest = cache, masks, rest
        self.name, self.digest = file.prefix, file.data.digest
        self.tokens = int(file.lengths[part.start : part.stop].sum(dtype=np.int64))
        self.fingerprint = f"{file.fingerprint} {part.start} {part.stop}"
        self.samples = (self.tokens - 1) // seq_length
        """The number of samples in a full epoch."""
        if self.samples < 1:
            raise DataError(
                f"Documents {part.start} to {part.stop - 1} of {file.prefix} have {self.tokens} "
                f"tokens, but one sample needs seq_length + 1 = {seq_length + 1}. Use more data, "
                "change data.split, or lower train.seq_length."
            )
        self._table = lru_cache(EPOCHS)(self._new_table)

    def sample(self, number: int) -> Sample:
        """Return the sample with this number. Raises DataError if the file has changed."""
        epoch, place = self._place(number)
        tokens, key = self._size_and_key(epoch)
        place = permuted(place, (tokens - 1) // self._length, key)
        return self.cut(self._table(epoch), place * self._length)

    def continued(self, used: int, seq_length: int) -> Documents:
        """Return a sample source that cuts the unused tokens into samples of a new sequence length.

        `used` is the number of samples that were already taken.
        """
        epoch, taken = self._place(used)
        (tokens, key), length = self._size_and_key(epoch), self._length

        def table() -> Table:
            is_taken = among_first(taken, (tokens - 1) // length, key)
            return _without(self._table(epoch), is_taken, length)

        rest = Rest(epoch, tokens - taken * length, key_of(key, taken, length), table)
        same = self._key, self._cache, self._masks
        return Documents(self._file, self._part, seq_length, *same, rest)

    def cut(self, table: Table, token: int) -> Sample:
        """Read the sample at offset `token` of an epoch, given its document index `table`."""
        documents, starts, *offsets = table
        found: list[Tokens] = []
        missing = self._length + 1
        # Take the last document that begins at this token, because the ones before it are empty.
        place = int(np.searchsorted(starts, token, side="right")) - 1
        while missing:
            count = min(missing, int(starts[place + 1]) - token)
            if count:
                offset = token - int(starts[place]) + (int(offsets[0][place]) if offsets else 0)
                found.append(self._file.read(int(documents[place]), offset, count))
            token, missing, place = token + count, missing - count, place + 1
        if self._masks:
            return Packed.of(found)
        return found[0] if len(found) == 1 else np.concatenate(found)

    def table_of(self, order: npt.NDArray[np.int64]) -> Table:
        """Build an epoch's document index: the documents in the given order, with token offsets."""
        starts = np.zeros(len(order) + 1, np.int64)
        np.cumsum(self._file.lengths[order], out=starts[1:])
        return np.stack((np.append(order, -1), starts))

    def _place(self, number: int) -> tuple[int, int]:
        """Convert a sample's number to its epoch and its index within that epoch.

        The first epoch counts only the samples that remain after a change of sequence length.
        """
        if (rest := self._rest) is None:
            return divmod(number, self.samples)
        if number < (left := (rest.tokens - 1) // self._length):
            return rest.epoch, number
        later, place = divmod(number - left, self.samples)
        return rest.epoch + 1 + later, place

    def _size_and_key(self, epoch: int) -> tuple[int, int]:
        """Return the number of tokens in an epoch, and the key that shuffles its samples."""
        if self._rest is not None and epoch == self._rest.epoch:
            return self._rest.tokens, self._rest.key
        return self.tokens, key_of(self._key, epoch)

    def _new_table(self, epoch: int) -> Table:
        rest = self._rest if self._rest and self._rest.epoch == epoch else None
        computed = rest.table if rest else lambda: self._shuffled(epoch)
        if self._cache is None:
            return computed()
        key = key_of(rest.key if rest else self._key, self._part.start, self._part.stop)
        path = self._cache / f"{key:016x}-{self._file.fingerprint}-epoch{epoch}.npy"
        # The cache directory only saves memory, so training continues without it after any error.
        with suppress(OSError, ValueError):
            return _opened(path)
        table = computed()
        with suppress(OSError, ValueError):
            self._cache.mkdir(parents=True, exist_ok=True)
            # Other processes may write the same table, so each renames its own temporary file.
            unfinished = self._cache / f"{uuid4().hex}.part"
            try:
                with unfinished.open("wb") as file:
                    np.save(file, table)
                unfinished.replace(path)
            finally:
                unfinished.unlink(missing_ok=True)
            return _opened(path)
        return table

    def _shuffled(self, epoch: int) -> Table:
        order = self._part.start + order_of(len(self._part), key_of(self._key, epoch, 1))
        return self.table_of(order)


def _without(table: Table, is_taken: npt.NDArray[np.bool_], length: int) -> Table:
    """Return an epoch's document index with the tokens of already consumed samples removed.

    The boolean mask `is_taken` marks the consumed samples, each of which has `length` tokens.
    """
    documents, starts, *offsets = table
    # The tokens after the last sample remain too.
    is_taken = np.append(is_taken, False)
    changes = 1 + np.flatnonzero(is_taken[1:] != is_taken[:-1])
    bounds = np.union1d(starts, changes * length)
    is_left = ~is_taken[np.minimum(bounds[:-1] // length, len(is_taken) - 1)]
    begins, sizes = bounds[:-1][is_left], np.diff(bounds)[is_left]
    places = np.searchsorted(starts, begins, side="right") - 1
    within = begins - starts[places] + (offsets[0][places] if offsets else 0)
    rows = np.append(documents[places], -1), np.append(0, np.cumsum(sizes)), np.append(within, 0)
    return np.stack(rows)


def _opened(path: Path) -> Table:
    table: Table = np.load(path, mmap_mode="r")
    return table
