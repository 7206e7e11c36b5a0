"""Packs the conversations of a chat data set into an endless sequence of samples.

A sample contains whole conversations, and each conversation appears in one sample per epoch. The
packing depends only on the lengths (`trainer.own_loop.data.packing`), so all epochs have the same
number of samples, and any sample can be read without the samples before it. The shuffle key and the
epoch determine the order of the samples, and which conversation of a given length goes into which
sample.

If a training stage changes the sequence length within an epoch, the unused conversations are packed
again.
"""

from __future__ import annotations

from copy import copy
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from everstep.ntp.layout.ranges import Range
from everstep.trainer.data.errors import DataError
from everstep.trainer.data.token_file import TokenFile
from everstep.trainer.own_loop.data.packing import Packing
from everstep.trainer.own_loop.data.permutation import among_first, key_of, permuted
from everstep.trainer.own_loop.data.sample import Packed


@dataclass(frozen=True, slots=True)
class _Epoch:
    """The conversations of one epoch, packed into samples and shuffled with the seed `key`.

    If only some conversations are packed, `ranks` has their positions in the list of all
    conversations sorted by length. Otherwise it is None.
    """

    number: int
    key: int
    packing: Packing
    ranks: npt.NDArray[np.int64] | None = None


class Conversations:
    """The packed samples of a chat data set, each of `seq_length` + 1 tokens.

    `part` is the range of the conversations in `file` to use, and `key` seeds all shuffling. Raises
    DataError if a conversation is longer than a sample.
    """

    def __init__(
        self, file: TokenFile, marks: TokenFile, part: Range, seq_length: int, key: int
    ) -> None:
        self._file, self._marks, self._key = file, marks, key
        self.name, self.digest = file.prefix, file.data.digest + marks.data.digest
        self.fingerprint = f"{file.fingerprint} {marks.data.digest} {part.start} {part.stop}"
        self._by_length = part.start + file.lengths[part.start : part.stop].argsort(kind="stable")
        self._lengths = file.lengths[self._by_length]
        self.tokens = int(self._lengths.sum(dtype=np.int64))
        self._pack(seq_length)
        self._first = self._whole(0)

    def sample(self, number: int) -> Packed:
        """Return the sample with this number. Raises DataError if a file has changed."""
        epoch, place = self._place(number)
        items = epoch.packing.items_of(permuted(place, epoch.packing.samples, epoch.key))
        ranks = items if epoch.ranks is None else epoch.ranks[items].tolist()
        chosen = [(self._at(rank, epoch.number), 0, int(self._lengths[rank])) for rank in ranks]
        packed = Packed.of([self._file.read(*span) for span in chosen])
        marks = np.concatenate([self._marks.read(*span) for span in chosen])
        padding = np.arange(self._capacity - len(marks))
        return Packed(
            # The padding repeats the sample's tokens, as equal ones would go to the same experts.
            np.resize(packed.tokens, self._capacity),
            np.concatenate((packed.positions, padding)),
            np.concatenate((packed.learned & (marks != 0), np.zeros(len(padding), np.bool_))),
        )

    def continued(self, used: int, seq_length: int) -> Conversations:
        """Return a sample source that repacks the unused conversations at a new sequence length.

        `used` is the number of samples that were already taken.
        """
        epoch, taken = self._place(used)
        is_taken = epoch.packing.items_in(among_first(taken, epoch.packing.samples, epoch.key))
        ranks = np.flatnonzero(~is_taken) if epoch.ranks is None else epoch.ranks[~is_taken]
        later = copy(self)
        later._pack(seq_length)
        rest = Packing(self._lengths[ranks], later._capacity)
        later._first = _Epoch(epoch.number, key_of(epoch.key, taken, seq_length), rest, ranks)
        return later

    def _pack(self, seq_length: int) -> None:
        self._capacity = seq_length + 1
        if (longest := int(self._lengths[-1])) > self._capacity:
            raise DataError(
                f"{np.count_nonzero(self._lengths > self._capacity):,} of {len(self._lengths):,} "
                f"conversations of {self.name} do not fit in seq_length {seq_length}. The longest "
                f"has {longest:,} tokens (everstep data inspect {self.name} --document "
                f"{self._by_length[-1]}). Set seq_length to at least {longest - 1}, or build the "
                f"data set with --seq-length {seq_length} and --too-long drop or cut."
            )
        self._packing = Packing(self._lengths, self._capacity)

    def _whole(self, epoch: int) -> _Epoch:
        return _Epoch(epoch, key_of(self._key, epoch), self._packing)

    def _place(self, number: int) -> tuple[_Epoch, int]:
        """Convert a sample's number to its epoch and its index within that epoch.

        The first epoch counts only the samples that remain after a change of sequence length.
        """
        if number < self._first.packing.samples:
            return self._first, number
        later, place = divmod(number - self._first.packing.samples, self._packing.samples)
        return self._whole(self._first.number + 1 + later), place

    def _at(self, rank: int, epoch: int) -> int:
        """Return conversation number `rank` in order of length. Each epoch shuffles ties."""
        length = self._lengths[rank]
        start = int(self._lengths.searchsorted(length, "left"))
        stop = int(self._lengths.searchsorted(length, "right"))
        key = key_of(self._key, epoch, int(length))
        return int(self._by_length[start + permuted(rank - start, stop - start, key)])
