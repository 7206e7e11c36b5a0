"""Sets up a rank's torch.distributed world as torchrun would.

The replicas at full TP share one world, and each reduced-TP guest has its own.
"""

from __future__ import annotations

import socket
from multiprocessing.connection import Connection

import torch
import torch.distributed as dist
from setproctitle import setproctitle

from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.trainer.megatron_loop.assignment import Assignment
from everstep.trainer.megatron_loop.communicators import keeper
from everstep.trainer.megatron_loop.interruption import Interruption
from everstep.trainer.megatron_loop.signed_store import SignedStore
from everstep.trainer.megatron_loop.variables import FOREVER, store_address, store_key


class World:
    """A rank's connections to the TCPStores of one plan. Creating it joins its own."""

    def __init__(self, assignment: Assignment, interruption: Interruption) -> None:
        self._assignment, self._interruption = assignment, interruption
        self.store = self._join(store_key(assignment))

    def store_for_guests(self) -> SignedStore:
        """Open another connection to the full replicas' TCPStore, which guests also use."""
        return self._join(store_key(self._assignment, of_full_replicas=True))

    def _join(self, key: str) -> SignedStore:
        assignment = self._assignment
        keeper.disconnect_at_end(address := store_address(assignment, key))
        token, generation = assignment.spec.token, assignment.plan.generation
        return SignedStore.connect(address, token, generation, self._interruption)


def host_store(assignment: Assignment, worker: Connection) -> None:
    """Serve the TCPStore of a rank 0's world, in a process that its `worker` ends with the rank.

    As under torchrun, the store thus exists before the script has imported torch.
    """
    spec = assignment.spec
    setproctitle(f"everstep {assignment.config.job} {spec.member} store")
    store = serve_store(spec.host)
    # The agent keeps a generation's keys only while one of its clients is connected.
    rendezvous = RendezvousStore(assignment.plan.rendezvous, FOREVER.total_seconds(), spec.token)
    rendezvous.set(store_key(assignment), f"{spec.host}:{store.port}")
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
