"""Sets up a rank's torch.distributed world as torchrun would.

The replicas at full TP share one world, and each reduced-TP guest has its own.
"""

from __future__ import annotations

import atexit
import os
import socket
from collections.abc import Callable
from datetime import timedelta
from fractions import Fraction

import torch.distributed as dist

from everstep.elastic.rendezvous.client import RendezvousStore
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


def set_variables(assignment: Assignment) -> None:
    """Set torchrun's environment variables, except the address of the TCPStore."""
    nodes = [member.device.node for member in assignment.world]
    numbers = {
        "RANK": assignment.plan.rank_in_world(assignment.place),
        "WORLD_SIZE": len(nodes),
        "LOCAL_RANK": assignment.gpu,
        "LOCAL_WORLD_SIZE": nodes.count(assignment.node),
        "GROUP_RANK": sorted(set(nodes)).index(assignment.node),
        "GROUP_WORLD_SIZE": len(set(nodes)),
    }
    os.environ.update({name: str(number) for name, number in numbers.items()})


def divide_global_batch(assignment: Assignment) -> Callable[[], Replicas]:
    """Make Megatron split the same global batch among the replicas that are running now.

    The number of data-parallel replicas may have changed since the job started.
    """
    config, guests, own = assignment.config, assignment.plan.guests, assignment.guest
    if config.megatron.bridge:
        return bridge_fewer_replicas.install(config.parallel.devices)
    if modules := module_grids(config):
        return mimo_fewer_replicas.install(modules, assignment.plan.rows)
    # Colocated MIMO modules have grids that span all ranks.
    SmallerGrids({range(config.parallel.devices): range(len(assignment.world))})
    context = config.megatron.context
    shares = [(len(guest.replicas) // context, guest.microbatches) for guest in guests]
    planned = config.train.global_batch_size // config.train.micro_batch_size
    return fewer_replicas.install(
        config.parallel.devices,
        Guests(tuple(shares), planned, guests.index(own) if own else None),
        Fraction(assignment.degree, config.parallel.tensor),
    )


def join(assignment: Assignment) -> SignedStore:
    """Host or join this rank's torch.distributed TCPStore, and give torch its address."""
    name = f"guest {assignment.guest.replicas[0]}" if assignment.guest else "master"
    store = _store(assignment, name, is_first=assignment.plan.rank_in_world(assignment.place) == 0)
    address = {"MASTER_ADDR": store.host, "MASTER_PORT": str(store.port)}
    os.environ.update(address, TORCHELASTIC_USE_AGENT_STORE="True")
    return SignedStore(store, assignment.spec.token, assignment.plan.generation)


def store_of_megatron(assignment: Assignment) -> SignedStore:
    """Connect again to the full-TP replicas' TCPStore, which reduced-TP guests also use."""
    store = _store(assignment, "master", is_first=False)
    return SignedStore(store, assignment.spec.token, assignment.plan.generation)


def serve_store(host: str) -> dist.TCPStore:
    """Start a TCPStore on a free port of `host`. On its own, torch listens on every address."""
    family, *_, where = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
    listener = socket.create_server(where, family=family, backlog=socket.SOMAXCONN)
    port = listener.getsockname()[1]
    return dist.TCPStore(
        host, port, None, True, FOREVER, wait_for_workers=False, master_listen_fd=listener.detach()
    )


def _store(assignment: Assignment, name: str, *, is_first: bool) -> dist.TCPStore:
    spec, key = assignment.spec, f"{assignment.plan.generation}/{name}"
    rendezvous = RendezvousStore(assignment.plan.rendezvous, FOREVER.total_seconds(), spec.token)
    # The agent keeps a generation's keys only while one of its ranks is connected.
    atexit.register(rendezvous.close)
    if is_first:
        store = serve_store(spec.host)
        rendezvous.set(key, f"{spec.host}:{store.port}")
        return store
    host, _, port = rendezvous.get(key).decode().rpartition(":")
    return dist.TCPStore(host, int(port), None, False, FOREVER)
