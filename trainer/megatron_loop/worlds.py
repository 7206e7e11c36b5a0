"""Sets up a rank's torch.distributed world as torchrun would.

The replicas at full TP share one world, and each reduced-TP guest has its own.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from datetime import timedelta
from fractions import Fraction

import torch.distributed as dist

from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.trainer.megatron_loop.adapter import features, hooks
from everstep.trainer.megatron_loop.adapter.bridge import fewer_replicas as bridge_fewer_replicas
from everstep.trainer.megatron_loop.adapter.fewer_replicas import world as fewer_replicas
from everstep.trainer.megatron_loop.adapter.fewer_replicas.batch import Guests, Replicas
from everstep.trainer.megatron_loop.adapter.mimo import fewer_replicas as mimo_fewer_replicas
from everstep.trainer.megatron_loop.adapter.mimo.grids import SmallerGrids
from everstep.trainer.megatron_loop.assignment import Assignment
from everstep.trainer.megatron_loop.signed_store import SignedStore
from everstep.trainer.model.megatron_shape import module_grids

FOREVER = timedelta(days=365)
"""The timeout of the rendezvous store and torch's TCPStore. The health monitor ends a long wait,
and finds the rank at fault."""


class World:
    """A rank's connections to the TCPStores of one plan. Creating it hosts or joins its own."""

    def __init__(self, assignment: Assignment) -> None:
        self._assignment, plan, token = assignment, assignment.plan, assignment.spec.token
        # The agent keeps a generation's keys only while one of its ranks is connected.
        self._rendezvous = RendezvousStore(plan.rendezvous, FOREVER.total_seconds(), token)
        self._rank = plan.rank_in_world(assignment.place)
        name = f"guest {assignment.guest.replicas[0]}" if assignment.guest else "master"
        self._own = self._join(name) if self._rank else self._host(name)
        self.store = SignedStore(self._own, token, plan.generation)

    def set_variables(self, gpu: int) -> None:
        """Set torchrun's environment variables."""
        node, nodes = self._assignment.node, [it.device.node for it in self._assignment.world]
        variables = {
            "RANK": self._rank,
            "WORLD_SIZE": len(nodes),
            "LOCAL_RANK": gpu,
            "LOCAL_WORLD_SIZE": nodes.count(node),
            "GROUP_RANK": sorted(set(nodes)).index(node),
            "GROUP_WORLD_SIZE": len(set(nodes)),
            "MASTER_ADDR": self._own.host,
            "MASTER_PORT": self._own.port,
            "TORCHELASTIC_USE_AGENT_STORE": True,
        }
        os.environ.update({name: str(value) for name, value in variables.items()})

    def store_for_guests(self) -> SignedStore:
        """Open another connection to the full replicas' TCPStore, which guests also use."""
        assignment = self._assignment
        return SignedStore(self._join("master"), assignment.spec.token, assignment.plan.generation)

    def close(self) -> None:
        """Leave the agent's rendezvous. A TCPStore ends with the last reference to it."""
        self._rendezvous.close()

    def _host(self, name: str) -> dist.TCPStore:
        store = serve_store(host := self._assignment.spec.host)
        self._rendezvous.set(f"{self._assignment.plan.generation}/{name}", f"{host}:{store.port}")
        return store

    def _join(self, name: str) -> dist.TCPStore:
        address = self._rendezvous.get(f"{self._assignment.plan.generation}/{name}")
        host, _, port = address.decode().rpartition(":")
        return dist.TCPStore(host, int(port), None, False, FOREVER)


def divide_global_batch(assignment: Assignment) -> Callable[[], Replicas]:
    """Make Megatron split the same global batch among the replicas that are running now.

    The number of data-parallel replicas may have changed since the job started.
    """
    config, guests, own = assignment.config, assignment.plan.guests, assignment.guest
    if why := features.why_not_fewer(is_mimo=bool(config.megatron.modules)):
        # The job file was written with another Megatron than this node has.
        raise RuntimeError(
            f"The job cannot change its number of replicas, because {why}. Generate the job file "
            "again in the job's environment, with `everstep megatron --dry-run`."
        )
    if config.megatron.bridge:
        return bridge_fewer_replicas.attach(config.parallel.devices)
    if modules := module_grids(config):
        return mimo_fewer_replicas.attach(modules, assignment.plan.rows)
    # Colocated MIMO modules have grids that span all ranks.
    hooks.attach(SmallerGrids({range(config.parallel.devices): range(len(assignment.world))}))
    context = config.megatron.context
    shares = [(len(guest.replicas) // context, guest.microbatches) for guest in guests]
    planned = config.train.global_batch_size // config.train.micro_batch_size
    return fewer_replicas.attach(
        config.parallel.devices,
        Guests(tuple(shares), planned, guests.index(own) if own else None),
        Fraction(assignment.degree, config.parallel.tensor),
    )


def serve_store(host: str) -> dist.TCPStore:
    """Start a TCPStore on a free port of `host`. On its own, torch listens on every address."""
    family, *_, where = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
    listener = socket.create_server(where, family=family, backlog=socket.SOMAXCONN)
    port = listener.getsockname()[1]
    return dist.TCPStore(
        host, port, None, True, FOREVER, wait_for_workers=False, master_listen_fd=listener.detach()
    )
