"""Votes that let the ranks agree without using the GPU and without blocking training.

A ballot is a set of words, and the result of a vote is the union of all ballots. A background
thread counts the votes in the TCPStore that torch used to create the job's process groups. A vote
takes three requests per rank: it appends its signed ballot to those of its group, counts itself,
and reads the result. The rank that arrives last in a group merges the group's ballots, and casts
them as one in the next level of a tree, whose root gives the result. It does so only if it finds
every ballot, because a missing one might object to a commit.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final, NamedTuple

import msgspec

from everstep.trainer.megatron_loop.signed_store import SignedStore, Tampered

GROUP_SIZE: Final = 128
"""The most ballots in a group. Checking them holds the GIL, for about 6 microseconds each."""


class Result(NamedTuple):
    """The result of a vote by which all ranks agree on actions, such as saving a checkpoint.

    `words` names every action that at least one rank voted for. `news` has the encoded step metrics
    from the last rank, and `peak_memory` is the highest peak GPU memory of any rank.
    """

    words: frozenset[str]
    news: bytes
    peak_memory: int


class _Ballot(msgspec.Struct, frozen=True, array_like=True, gc=False):
    voter: int
    """A rank, or the number of a group in the level below."""
    words: tuple[str, ...]
    news: bytes
    peak_memory: int


class Votes:
    """Lets a rank vote with all other ranks on joint actions, such as saving a checkpoint.

    All ranks must vote in the same order. `peak_memory` is the highest peak GPU memory that any
    rank has reported in the votes counted so far. `vouching` is `Soundness.of_launched_work`.
    """

    def __init__(
        self,
        store: SignedStore,
        rank: int,
        world_size: int,
        vouching: Callable[[], Callable[[], object]] = lambda: lambda: None,
    ) -> None:
        self._vouching = vouching
        self._vouched: Future[object] | None = None
        self._store, self._rank, self._world_size = store, rank, world_size
        self._thread = ThreadPoolExecutor(1, "votes")
        self._number = 0
        self._vote_before = ""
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
        vouched = self._vouched = self._thread.submit(_in_turn, self._vouched, self._vouching())
        return self._thread.submit(self._vote, vouched, name, tuple(words), news, peak_memory)

    def then(self, work: Callable[[], None]) -> Future[None]:
        """Do `work` in the background, once the votes that were cast so far are over."""
        return self._thread.submit(work)

    def wait_for_gpu(self) -> None:
        """Wait until the background thread has stopped using the GPU."""
        if self._vouched is not None:
            self._vouched.result()

    def close(self) -> None:
        """End the background thread, once the votes are over or the connection is cut."""
        self._thread.shutdown()

    def _vote(
        self,
        vouched: Future[object],
        name: str,
        words: tuple[str, ...],
        news: Callable[[], bytes],
        peak_memory: int,
    ) -> Result:
        vouched.result()
        store, is_last_rank = self._store, self._rank == self._world_size - 1
        # The number keeps the ballots of an earlier vote with the same name from being valid.
        self._number += 1
        vote, voters, counted = f"{name}/{self._number}", self._world_size, list[str]()
        peak_memory = max(peak_memory, self.peak_memory)
        ballot = _Ballot(self._rank, words, news() if is_last_rank else b"", peak_memory)
        while True:
            group = ballot.voter // GROUP_SIZE
            size = min(GROUP_SIZE, voters - group * GROUP_SIZE)
            ballots, arrivals = (f"{voters}/{group}/{key}" for key in ("ballots", "voters"))
            store.append(f"{vote}/{ballots}", msgspec.msgpack.encode(ballot))
            if store.count(f"{vote}/{arrivals}") < size:
                result = msgspec.msgpack.decode(store.get(f"{vote}/result"), type=Result)
                break
            ballot = self._merge(f"{vote}/{ballots}", group, size)
            counted += ballots, arrivals
            if (voters := math.ceil(voters / GROUP_SIZE)) == 1:
                result = Result(frozenset(ballot.words), ballot.news, ballot.peak_memory)
                store.set(f"{vote}/result", msgspec.msgpack.encode(result))
                counted.append("result")
                break
        if self._vote_before:
            # All ranks have voted again, so they have read the previous result.
            store.delete(f"{self._vote_before}/{key}" for key in counted)
        self._vote_before, self.peak_memory = vote, result.peak_memory
        return result

    def _merge(self, key: str, group: int, size: int) -> _Ballot:
        found = map(msgspec.msgpack.Decoder(_Ballot).decode, self._store.get_all(key))
        ballots = {ballot.voter: ballot for ballot in found}
        if len(ballots) != size:
            raise Tampered(key)
        return _Ballot(
            group,
            tuple({word for ballot in ballots.values() for word in ballot.words}),
            ballots[max(ballots)].news,
            max(ballot.peak_memory for ballot in ballots.values()),
        )


def _in_turn(earlier: Future[object] | None, vouch: Callable[[], object]) -> object:
    """Vouch for some work, unless that has failed for the work on which it builds."""
    if earlier is not None:
        earlier.result()
    return vouch()
