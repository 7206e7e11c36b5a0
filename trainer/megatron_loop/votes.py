"""Votes that let the ranks agree without using the GPU and without blocking training.

A ballot is a set of words, and the result of a vote is the union of all ballots. A background
thread counts the votes in the TCPStore that torch used to create the job's process groups. A vote
takes three requests per rank, whatever the size of the job: a rank appends its signed ballot,
counts itself, and reads the result. The rank that arrives last writes that result, but only if it
finds the ballot of every rank, because a missing one might object to a commit.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

import msgspec

from everstep.trainer.megatron_loop.signed_store import SignedStore, Tampered


class Result(NamedTuple):
    """The result of a vote by which all ranks agree on actions, such as saving a checkpoint.

    `words` names every action that at least one rank voted for. `news` has the encoded step metrics
    from the last rank, and `peak_memory` is the highest peak GPU memory of any rank.
    """

    words: frozenset[str]
    news: bytes
    peak_memory: int


class _Ballot(msgspec.Struct, frozen=True, array_like=True, gc=False):
    rank: int
    words: tuple[str, ...]
    news: bytes
    peak_memory: int


class Votes:
    """Lets a rank vote with all other ranks on joint actions, such as saving a checkpoint.

    All ranks must vote in the same order. `peak_memory` is the highest peak GPU memory that any
    rank has reported in the votes counted so far.
    """

    def __init__(self, store: SignedStore, rank: int, world_size: int) -> None:
        self._store, self._rank, self._world_size = store, rank, world_size
        self._thread = ThreadPoolExecutor(1, "votes")
        self._number = 0
        self._keys_before: list[str] = []
        self.peak_memory = 0

    def cast(
        self,
        name: str,
        words: Collection[str] = (),
        news: Callable[[], bytes] = bytes,
        peak_memory: int = 0,
    ) -> Future[Result]:
        """Submit this rank's ballot for the vote called `name`, and return a future of the result.

        The last rank, which has the loss, also calls `news` and sends its bytes to all others.
        """
        return self._thread.submit(self._vote, name, tuple(words), news, peak_memory)

    def _vote(
        self, name: str, words: tuple[str, ...], news: Callable[[], bytes], peak_memory: int
    ) -> Result:
        store, is_last_rank = self._store, self._rank == self._world_size - 1
        # The number keeps the ballots of an earlier vote with the same name from being valid.
        self._number += 1
        keys = [f"{name}/{self._number}/{key}" for key in ("ballots", "voters", "result")]
        ballots, voters, outcome = keys
        ballot = _Ballot(self._rank, words, news() if is_last_rank else b"", peak_memory)
        store.append(ballots, msgspec.msgpack.encode(ballot))
        if store.count(voters) >= self._world_size:
            result = self._count(ballots)
            store.set(outcome, msgspec.msgpack.encode(result))
            # All ranks have voted again, so they have read the previous result.
            store.delete(self._keys_before)
        else:
            result = msgspec.msgpack.decode(store.get(outcome), type=Result)
        self._keys_before, self.peak_memory = keys, result.peak_memory
        return result

    def _count(self, key: str) -> Result:
        found = map(msgspec.msgpack.Decoder(_Ballot).decode, self._store.get_all(key))
        ballots = {ballot.rank: ballot for ballot in found}
        if len(ballots) != self._world_size:
            raise Tampered(key)
        return Result(
            frozenset(word for ballot in ballots.values() for word in ballot.words),
            ballots[self._world_size - 1].news,
            max(self.peak_memory, *(ballot.peak_memory for ballot in ballots.values())),
        )
