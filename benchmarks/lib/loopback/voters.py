"""The real `Votes` of every rank, with a thread and a connection to rank 0 for each node.

Only a node's last rank waits for the result. The others read it afterwards, which saves their
threads but none of their requests. The nodes' own stores are in this process.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from concurrent.futures import Future
from datetime import timedelta
from typing import Any, NamedTuple

import msgspec
import torch.distributed as dist

from benchmarks.lib.loopback.servers import TOKEN, Server
from everstep.trainer.base.signed_store import SignedStore
from everstep.trainer.rank.worlds import LOOPBACK
from everstep.trainer.tools.selftest.commands import RunError
from everstep.trainer.votes.votes import Node, VoteResult, Votes

TIMEOUT = timedelta(minutes=3)
NEWS = bytes(150)


class VoteCost(NamedTuple):
    """What one vote asks of rank 0's TCPStore."""

    requests: int
    cpu_seconds: float


class _Counted:
    def __init__(self, store: dist.Store) -> None:
        self._store, self.calls = store, Counter[str]()

    def __getattr__(self, name: str) -> Any:
        self.calls[name] += 1
        return getattr(self._store, name)


class _ReadsLater(SignedStore):
    def get(self, name: str) -> bytes:
        self._postponed = name
        return msgspec.msgpack.encode(VoteResult(frozenset(), b"", 0))

    def result(self) -> VoteResult:
        return msgspec.msgpack.decode(super().get(self._postponed), type=VoteResult)


class Voters:
    """The ranks of up to `nodes` nodes, which vote at `server`."""

    def __init__(self, server: Server, nodes: int) -> None:
        self._server, port = server, server.pipe.recv()
        self._connections: list[Any] = [
            _Counted(dist.TCPStore(LOOPBACK, port, None, False, TIMEOUT)) for _ in range(nodes)
        ]
        self._ranks: list[tuple[Votes, SignedStore]] = []

    def begin(self, generation: int, sizes: Sequence[int], *, by_node: bool = True) -> None:
        """Start the ranks of a plan, whose nodes have `sizes` ranks."""
        for votes, _ in self._ranks:
            votes.close()
        self._ranks, world_size = [], sum(sizes)
        for number, (size, connection) in enumerate(zip(sizes, self._connections, strict=False)):
            world = SignedStore(connection, TOKEN, generation)
            nearest = dist.HashStore() if by_node and number else connection
            for kind in [_ReadsLater] * (size - 1) + [SignedStore]:
                store = kind(nearest, TOKEN, generation)
                node = Node(store, size, number, len(sizes)) if by_node else None
                votes = Votes(world if node else store, len(self._ranks), world_size, node=node)
                self._ranks.append((votes, store))

    def vote(self) -> VoteCost:
        """Let all ranks vote, and check that each learns of the word that only one has cast."""
        before, confirmed, waiting = self._used(), Future[object](), []
        confirmed.set_result(None)
        for rank, (votes, store) in enumerate(self._ranks):
            ballot = "step", ("save",) * (rank == len(self._ranks) // 2), lambda: NEWS, rank
            if isinstance(store, _ReadsLater):
                votes._vote(confirmed, *ballot)
            else:
                waiting.append(votes.cast(*ballot))
        results = {vote.result() for vote in waiting}
        results |= {store.result() for _, store in self._ranks if isinstance(store, _ReadsLater)}
        if results != {VoteResult(frozenset({"save"}), NEWS, len(self._ranks) - 1)}:
            raise RunError(f"A vote had the wrong results {results}.")
        after = self._used()
        return VoteCost(after.requests - before.requests, after.cpu_seconds - before.cpu_seconds)

    def _used(self) -> VoteCost:
        requests = sum(connection.calls.total() for connection in self._connections)
        return VoteCost(requests, self._server.cpu_seconds())
