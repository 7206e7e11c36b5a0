"""Lets the ranks agree on something without the GPU, and without waiting for each other.

A ballot is a set of words, and the result of a vote has each word that any rank gave. Votes are
counted in the TCPStore through which torch made the job's process groups, by a background thread.
That takes two requests of each rank, whatever the size of the job.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

import msgspec
import torch.distributed as dist


class Result(NamedTuple):
    """The `words` of all ranks, and the `news` of the last one."""

    words: frozenset[str]
    news: bytes


class Votes:
    """The votes of `rank` among `world_size`. All ranks cast the same ones, in the same order."""

    def __init__(self, store: dist.Store, rank: int, world_size: int) -> None:
        self._store, self._world_size = store, world_size
        self._is_last_rank = rank == world_size - 1
        self._thread = ThreadPoolExecutor(1, "votes")
        self._keys_before: list[str] = []

    def cast(
        self,
        name: str,
        choices: Collection[str] = (),
        words: Collection[str] = (),
        news: Callable[[], bytes] = bytes,
    ) -> Future[Result]:
        """Give some `words` of the `choices`, which are the same on all ranks, in the vote `name`.

        The last rank, which has the loss, also tells the others what `news` returns.
        """
        return self._thread.submit(self._count, f"everstep/{name}", choices, words, news)

    def _count(
        self, name: str, choices: Collection[str], words: Collection[str], news: Callable[[], bytes]
    ) -> Result:
        store = self._store
        for word in words:
            store.set(f"{name}/{word}", "")
        if self._is_last_rank:
            store.set(f"{name}/news", news())  # type: ignore[arg-type]
        if store.add(f"{name}/ballots", 1) == self._world_size:
            given = frozenset(word for word in choices if store.check([f"{name}/{word}"]))
            result = Result(given, store.get(f"{name}/news"))
            store.set(name, msgspec.msgpack.encode(result))  # type: ignore[arg-type]
            # All ranks have voted again, so they have read the result before.
            for key in self._keys_before:
                store.delete_key(key)
        else:
            result = msgspec.msgpack.decode(store.get(name), type=Result)
        self._keys_before = [name, *(f"{name}/{key}" for key in ("news", "ballots", *result.words))]
        return result
