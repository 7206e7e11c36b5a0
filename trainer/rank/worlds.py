"""Sets up a rank's torch.distributed world as torchrun would.

The replicas at full TP share one world, and each reduced-TP guest has its own. Rank 0's worker
serves a world's TCPStore. On its other nodes, the first rank's worker serves one for their votes.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from multiprocessing.connection import Connection

import torch
import torch.distributed as dist
from setproctitle import setproctitle

from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.children import receive
from everstep.trainer.base.interruption import Interruption
from everstep.trainer.base.signed_store import SignedStore
from everstep.trainer.base.variables import FOREVER, store_address, store_key
from everstep.trainer.features.in_place.communicators import keeper
from everstep.trainer.votes.votes import Node, Votes

LOOPBACK = "127.0.0.1"


class World:
    """A rank's connections to the TCPStores of one plan. Creating it joins its own."""

    def __init__(self, assignment: RankContext, interruption: Interruption) -> None:
        self._assignment = assignment
        self._interruption = interruption
        self.store = self._join(store_key(assignment))

    def store_for_guests(self) -> SignedStore:
        """Open another connection to the full replicas' TCPStore, which guests also use."""
        return self._join(store_key(self._assignment, of_full_replicas=True))

    def votes(self, confirming: Callable[[], Callable[[], object]]) -> Votes:
        """Return this rank's part in the votes of its world."""
        assignment = self._assignment
        store = self.store
        if _node_has_own_store(assignment):
            store = self._join(_node_key(assignment), is_local=True)
        rank = assignment.plan.rank_in_world(assignment.place)
        world = assignment.world
        nodes = sorted({member.device.node for member in world})
        node = Node(store, len(assignment.ranks_on_node), nodes.index(assignment.node), len(nodes))
        return Votes(self.store, rank, len(world), confirming, node if len(nodes) > 1 else None)

    def _join(self, key: str, *, is_local: bool = False) -> SignedStore:
        assignment = self._assignment
        keeper.disconnect_at_end(address := store_address(assignment, key, is_local=is_local))
        token = assignment.spec.token
        generation = assignment.plan.generation
        return SignedStore.connect(address, token, generation, self._interruption)


def _node_has_own_store(assignment: RankContext) -> bool:
    first, *others = assignment.ranks_on_node
    return first > 0 and bool(others) and not assignment.config.megatron.why_no_hooks


def _node_key(assignment: RankContext) -> str:
    return f"{store_key(assignment)}/node {assignment.node}"


def hosts_store(assignment: RankContext) -> bool:
    """Return whether this rank's worker must run `host_store`."""
    rank = assignment.plan.rank_in_world(assignment.place)
    return rank == 0 or (rank == assignment.ranks_on_node[0] and _node_has_own_store(assignment))


def host_store(worker: Connection) -> None:
    """Serve the TCPStore of a world or node, in a process that its `worker` ends with the rank.

    As under torchrun, the store thus exists before the script has imported torch.
    """
    assignment: RankContext = receive(worker)
    spec = assignment.spec
    setproctitle(f"everstep {assignment.config.job} {spec.member} store")
    if _node_has_own_store(assignment):
        host = LOOPBACK
        agent = spec.rendezvous
        key = _node_key(assignment)
    else:
        host = spec.host
        agent = assignment.plan.rendezvous
        key = store_key(assignment)
    store = serve_store(host)
    # The agent keeps a generation's keys only while one of its clients is connected.
    rendezvous = RendezvousStore(agent, FOREVER.total_seconds(), spec.token)
    rendezvous.set(key, f"{host}:{store.port}")
    worker.poll(None)


def serve_store(host: str) -> dist.TCPStore:
    """Start a TCPStore on a free port of `host`. On its own, torch listens on every address."""
    family, *_, where = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
    listener = socket.create_server(where, family=family, backlog=socket.SOMAXCONN)
    port = listener.getsockname()[1]
    return dist.TCPStore(
        host,
        port,
        None,
        True,
        FOREVER,
        wait_for_workers=False,
        master_listen_fd=listener.detach(),
        # Before 2.8, only the older implementation accepts a socket.
        use_libuv=torch.__version__ >= "2.8",
    )
