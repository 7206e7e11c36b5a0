"""Votes that let the ranks agree without using the GPU and without blocking training.

A ballot is a set of words, and the result of a vote is the union of all ballots. A background
thread counts the votes in the TCPStore that torch used to create the job's process groups. A vote
takes two requests per rank, whatever the size of the job.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

import msgspec
import torch.distributed as dist


class Result(NamedTuple):
    """The result of a vote by which all ranks agree on actions, such as saving a checkpoint.

    `words` names every action that at least one rank voted for. `news` has the encoded step metrics
    from the last rank, and `peak_memory` is the highest peak GPU memory of any rank.
    """

    words: frozenset[str]
    news: bytes
    peak_memory: int


class Votes:
    """Lets a rank vote with all other ranks on joint actions, such as saving a checkpoint.

    All ranks must vote in the same order. `peak_memory` is the highest peak GPU memory that any
    rank has reported in the votes counted so far.
    """

    def __init__(self, store: dist.Store, rank: int, world_size: int) -> None:
        self._store, self._world_size = store, world_size
        self._is_last_rank = rank == world_size - 1
        self._thread = ThreadPoolExecutor(1, "votes")
        self._keys_before: list[str] = []
        self.peak_memory = 0

    def cast(
        self,
        name: str,
        choices: Collection[str] = (),
        words: Collection[str] = (),
        news: Callable[[], bytes] = bytes,
        peak_memory: int = 0,
    ) -> Future[Result]:
        """Submit this rank's ballot for the vote called `name`, and return a future of the result.

        The ballot, `words`, is a subset of `choices`, which must be the same on all ranks. The last
        rank, which has the loss, also calls `news` and sends the returned bytes to all others.
        """
        key = f"everstep/{name}"
        return self._thread.submit(self._count, key, choices, words, news, peak_memory)

    def _count(
        self,
        name: str,
        choices: Collection[str],
        words: Collection[str],
        news: Callable[[], bytes],
        peak_memory: int,
    ) -> Result:
        store = self._store
        for word in words:
            store.set(f"{name}/{word}", "")
        # After the first steps, a rank rarely has a new peak to report.
        if peak_memory > self.peak_memory:
            store.append(f"{name}/peaks", f"{peak_memory} ")  # type: ignore[attr-defined]
        if self._is_last_rank:
            store.set(f"{name}/news", news())  # type: ignore[arg-type]
        if store.add(f"{name}/ballots", 1) == self._world_size:
            given = frozenset(word for word in choices if store.check([f"{name}/{word}"]))
            peaks = store.get(f"{name}/peaks").split() if store.check([f"{name}/peaks"]) else []
            highest = max(map(int, peaks), default=self.peak_memory)
            result = Result(given, store.get(f"{name}/news"), highest)
            store.set(name, msgspec.msgpack.encode(result))  # type: ignore[arg-type]
            # All ranks have voted again, so they have read the previous result.
            for key in self._keys_before:
                store.delete_key(key)
        else:
            result = msgspec.msgpack.decode(store.get(name), type=Result)
        keys = [
            "news",
            "ballots",
            *result.words,
            *["peaks"] * (result.peak_memory > self.peak_memory),
        ]
        self._keys_before = [name, *(f"{name}/{key}" for key in keys)]
        self.peak_memory = result.peak_memory
        return result
