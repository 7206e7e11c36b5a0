"""The documents of one data set as an endless series of samples.

In each epoch all documents follow each other in another order, and their tokens are cut into
samples: sample j has those from ``j * seq_length`` on, and one more, which is the last label. So a
sample may have parts of several documents, as Megatron's GPTDataset has them. The samples of an
epoch are taken in yet another order. Each appears once; what is left at the end of an epoch, less
than a sample, is in none.

Both orders are functions of a key and the epoch. Of each epoch in use there is a table: its order
of documents, and at which token each begins. It takes 16 bytes a document, in memory or, if there
is a folder for that, in a file there, which all processes of a node share.
"""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Final

import numpy as np
import numpy.typing as npt

from everstep.ntp.layout.ranges import Range
from everstep.trainer.data.errors import DataError
from everstep.trainer.data.permutation import key_of, order_of, permuted
from everstep.trainer.data.token_file import TokenFile, Tokens

EPOCHS: Final = 2
"""Of which there are tables: a batch may have samples of two."""

Table = npt.NDArray[np.int64]
"""``[2, documents + 1]``: the documents in their order, and the token at which each begins. The
last column has the number of tokens."""


class Documents:
    """Samples of the documents `part` of a `file`, with `seq_length` tokens and one more.

    `key` decides all orders. Tables are in `cache`, a folder; None: in memory. Raises DataError if
    there are too few tokens for a sample.
    """

    def __init__(
        self, file: TokenFile, part: Range, seq_length: int, key: int, cache: Path | None = None
    ) -> None:
        self._file, self._part = file, part
        self._length, self._key = seq_length, key
        self._cache = cache
        self.name, self.digest = file.prefix, file.data.digest
        self.tokens = int(file.lengths[part.start : part.stop].sum(dtype=np.int64))
        self.fingerprint = f"{file.fingerprint} {part.start} {part.stop}"
        self.samples = (self.tokens - 1) // seq_length
        """Samples of an epoch."""
        if self.samples < 1:
            raise DataError(
                f"documents {part.start} to {part.stop - 1} of {file.prefix} have {self.tokens} "
                f"tokens, but one sample needs seq_length + 1 = {seq_length + 1}; use more data, "
                "change data.split, or lower train.seq_length"
            )
        self._table = lru_cache(EPOCHS)(self._new_table)

    def sample(self, number: int) -> Tokens:
        """The tokens of a sample. Raises DataError if the file was changed."""
        epoch, place = divmod(number, self.samples)
        place = permuted(place, self.samples, key_of(self._key, epoch))
        return self.cut(self._table(epoch), place * self._length)

    def cut(self, table: Table, token: int) -> Tokens:
        """The tokens of the sample that begins at this token of an epoch."""
        documents, starts = table
        found: list[Tokens] = []
        missing = self._length + 1
        # The last one that begins there: those before it are empty.
        place = int(np.searchsorted(starts, token, side="right")) - 1
        while missing:
            count = min(missing, int(starts[place + 1]) - token)
            if count:
                offset = token - int(starts[place])
                found.append(self._file.read(int(documents[place]), offset, count))
            token, missing, place = token + count, missing - count, place + 1
        return found[0] if len(found) == 1 else np.concatenate(found)

    def table_of(self, order: npt.NDArray[np.int64]) -> Table:
        """The table of an epoch with the documents in this order."""
        starts = np.zeros(len(order) + 1, np.int64)
        np.cumsum(self._file.lengths[order], out=starts[1:])
        return np.stack((np.append(order, -1), starts))

    def _new_table(self, epoch: int) -> Table:
        if self._cache is None:
            return self._computed(epoch)
        part = self._part
        name = f"{key_of(self._key, part.start, part.stop):016x}-{self._file.fingerprint}"
        path = self._cache / f"{name}-epoch{epoch}.npy"
        # The folder only saves memory: whatever is wrong with it, training goes on without.
        with suppress(OSError, ValueError):
            return _opened(path)
        table = self._computed(epoch)
        with suppress(OSError, ValueError):
            self._cache.mkdir(parents=True, exist_ok=True)
            # Others may write the same; each renames its own.
            with NamedTemporaryFile(dir=self._cache, suffix=".part", delete=False) as file:
                try:
                    np.save(file, table)
                    Path(file.name).chmod(0o644)
                    Path(file.name).replace(path)
                except BaseException:
                    Path(file.name).unlink()
                    raise
            return _opened(path)
        return table

    def _computed(self, epoch: int) -> Table:
        order = self._part.start + order_of(len(self._part), key_of(self._key, epoch, 1))
        return self.table_of(order)


def _opened(path: Path) -> Table:
    table: Table = np.load(path, mmap_mode="r")
    return table
