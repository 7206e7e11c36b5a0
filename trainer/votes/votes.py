"""Votes that let the ranks agree without using the GPU and without blocking training.

A ballot is a set of strings, its flags, and a vote results in the union of all ballots. A
background thread counts the votes in TCPStores, with three requests per rank: it appends its signed
ballot to those of its group, counts itself, and reads the result. The rank that arrives last in a
group merges the group's ballots, and casts them as one in the next level of a tree, whose root
gives the result. It does so only if it finds every ballot, because a missing one might object to a
commit.

The lowest groups are the nodes, which have their own stores. Rank 0's store, which torch used to
create the job's process groups, thus gets one ballot from each node.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final, NamedTuple

import msgspec
import torch.distributed as dist
from msgspec.structs import replace

from everstep.trainer.base.signed_store import SignedStore, Tampered

GROUP_SIZE: Final = 128
"""The most ballots in a group. Checking them holds the GIL, for about 6 microseconds each."""


class VoteResult(NamedTuple):
    """The result of a vote by which all ranks agree on actions, such as saving a checkpoint.

    `flags` names every action that at least one rank voted for. `metrics` has the encoded step
    metrics from the last rank, and `peak_memory` is the highest peak GPU memory of any rank.
    """

    flags: frozenset[str]
    metrics: bytes
    peak_memory: int


class Node(NamedTuple):
    """A rank's node, which has a `number` among the `nodes` that vote, and its own TCPStore."""

    store: SignedStore
    ranks: int
    number: int
    nodes: int


class _Ballot(msgspec.Struct, frozen=True, array_like=True, gc=False):
    voter: int
    """A rank, or the number of a node or group in the level below."""
    flags: tuple[str, ...]
    metrics: bytes
    peak_memory: int


class Votes:
    """Lets a rank vote with all other ranks on joint actions, such as saving a checkpoint.

    All ranks must vote in the same order. `peak_memory` is the highest peak GPU memory that any
    rank has reported in the votes counted so far. `confirming` is `Soundness.of_launched_work`.
    Without a `node`, each rank votes directly in `store`.
    """

    def __init__(
        self,
        store: SignedStore,
        rank: int,
        world_size: int,
        confirming: Callable[[], Callable[[], object]] = lambda: lambda: None,
        node: Node | None = None,
    ) -> None:
        self._confirming = confirming
        self._node = node
        self._confirmed: Future[object] | None = None
        self._last: Future[VoteResult] | None = None
        self._store = store
        self._rank = rank
        self._world_size = world_size
        self._thread = ThreadPoolExecutor(1, "votes")
        self._number = 0
        self._vote_before = ""
        self.peak_memory = 0

    def cast(
        self,
        name: str,
        flags: Collection[str] = (),
        metrics: Callable[[], bytes] = bytes,
        peak_memory: int = 0,
    ) -> Future[VoteResult]:
        """Submit this rank's ballot for the vote called `name`, and return a future of the result.

        The last rank, which has the loss, also calls `metrics` and sends its bytes to all others.
        """
        confirmed = self._confirmed = self._thread.submit(_in_turn, self._last, self._confirming())
        vote = self._thread.submit(self._vote, confirmed, name, tuple(flags), metrics, peak_memory)
        self._last = vote
        return vote

    def then(self, work: Callable[[], None]) -> Future[None]:
        """Do `work` in the background, once the votes that were cast so far are over."""
        return self._thread.submit(work)

    def wait_for_gpu(self) -> None:
        """Wait until the background thread has stopped using the GPU."""
        if self._confirmed is not None:
            self._confirmed.result()

    def close(self) -> None:
        """End the background thread, once the votes are over or the connection is cut."""
        self._thread.shutdown()

    def _vote(
        self,
        confirmed: Future[object],
        name: str,
        flags: tuple[str, ...],
        metrics: Callable[[], bytes],
        peak_memory: int,
    ) -> VoteResult:
        confirmed.result()
        # The number keeps the ballots of an earlier vote with the same name from being valid.
        self._number += 1
        vote = f"{name}/{self._number}"
        is_last_rank = self._rank == self._world_size - 1
        peak_memory = max(peak_memory, self.peak_memory)
        ballot = _Ballot(self._rank, flags, metrics() if is_last_rank else b"", peak_memory)
        if self._node is None:
            encoded = self._vote_in_world(vote, ballot, self._world_size)
        else:
            encoded = self._vote_on_node(vote, ballot, self._node)
        result = msgspec.msgpack.decode(encoded, type=VoteResult)
        self._vote_before = vote
        self.peak_memory = result.peak_memory
        return result

    def _vote_on_node(self, vote: str, ballot: _Ballot, node: Node) -> bytes:
        if node.ranks == 1:
            return self._vote_in_world(vote, replace(ballot, voter=node.number), node.nodes)
        store = node.store
        group = f"node {node.number}"
        if _arrive(store, f"{vote}/{group}", ballot) < node.ranks:
            if not (result := store.get(f"{vote}/{group}/result")):
                raise dist.DistStoreError("The rank that voted for this node got no result.")
            return result
        result = b""
        try:
            ballot = _merge(store, f"{vote}/{group}", node.number, node.ranks)
            result = self._vote_in_world(vote, ballot, node.nodes)
        finally:
            # The node's other ranks would not notice that rank 0's store is gone.
            store.set(f"{vote}/{group}/result", result)
        self._delete_previous(store, [f"{group}/{key}" for key in ("ballots", "voters", "result")])
        return result

    def _vote_in_world(self, vote: str, ballot: _Ballot, voters: int) -> bytes:
        store = self._store
        counted = list[str]()
        while True:
            number = ballot.voter // GROUP_SIZE
            group = f"{voters}/{number}"
            size = min(GROUP_SIZE, voters - number * GROUP_SIZE)
            if _arrive(store, f"{vote}/{group}", ballot) < size:
                result = store.get(f"{vote}/result")
                break
            ballot = _merge(store, f"{vote}/{group}", number, size)
            counted += f"{group}/ballots", f"{group}/voters"
            if (voters := math.ceil(voters / GROUP_SIZE)) == 1:
                united = VoteResult(frozenset(ballot.flags), ballot.metrics, ballot.peak_memory)
                store.set(f"{vote}/result", result := msgspec.msgpack.encode(united))
                counted.append("result")
                break
        self._delete_previous(store, counted)
        return result

    def _delete_previous(self, store: SignedStore, keys: list[str]) -> None:
        """Delete keys of the previous vote. All ranks have voted again, so they have read them."""
        if self._vote_before:
            store.delete(f"{self._vote_before}/{key}" for key in keys)


def _arrive(store: SignedStore, group: str, ballot: _Ballot) -> int:
    """Add a ballot to those of a group, and return how many voters have done so."""
    store.append(f"{group}/ballots", msgspec.msgpack.encode(ballot))
    return store.count(f"{group}/voters")


def _merge(store: SignedStore, group: str, number: int, size: int) -> _Ballot:
    found = map(msgspec.msgpack.Decoder(_Ballot).decode, store.get_all(f"{group}/ballots"))
    ballots = {ballot.voter: ballot for ballot in found}.values()
    if len(ballots) != size:
        raise Tampered(f"{group}/ballots")
    return _Ballot(
        number,
        tuple({flag for ballot in ballots for flag in ballot.flags}),
        b"".join(ballot.metrics for ballot in ballots),
        max(ballot.peak_memory for ballot in ballots),
    )


def _in_turn(earlier: Future[VoteResult] | None, confirm: Callable[[], object]) -> object:
    """Confirm some work, unless the earlier vote has failed, in which the others still wait."""
    if earlier is not None:
        earlier.result()
    return confirm()
