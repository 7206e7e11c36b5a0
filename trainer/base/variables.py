"""The environment variables that torchrun gives a rank. This module does not import torch."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import closing
from datetime import timedelta

import msgspec

from everstep.elastic.rendezvous.server import Await, Value
from everstep.elastic.wire.client import MessageConnection
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.moved import MOVED

FOREVER = timedelta(days=365)
"""The timeout of the rendezvous store and torch's TCPStore. The health monitor ends a long wait,
and finds the rank at fault."""


class RendezvousLost(ConnectionError):
    """Raised when the agent through which the ranks meet cannot be reached."""


def of_rank(
    *,
    rank: int,
    node: int = 0,
    nodes: Sequence[int],
    local_rank: int,
    address: str,
    job: str,
    restarts: int,
    most_restarts: int,
) -> dict[str, str]:
    """Return torchrun's variables. `nodes` has each rank's node, and `address` the TCPStore."""
    host, _, port = address.rpartition(":")
    variables = {
        "RANK": rank,
        "WORLD_SIZE": len(nodes),
        "LOCAL_RANK": local_rank,
        "LOCAL_WORLD_SIZE": nodes.count(node),
        "GROUP_RANK": list(dict.fromkeys(nodes)).index(node),
        "GROUP_WORLD_SIZE": len(set(nodes)),
        "ROLE_NAME": "default",
        "ROLE_RANK": rank,
        "ROLE_WORLD_SIZE": len(nodes),
        "MASTER_ADDR": host,
        "MASTER_PORT": port,
        "TORCHELASTIC_RESTART_COUNT": restarts,
        "TORCHELASTIC_MAX_RESTARTS": max(most_restarts, restarts),
        "TORCHELASTIC_RUN_ID": job,
        "TORCHELASTIC_USE_AGENT_STORE": True,
    }
    return {name: str(value) for name, value in variables.items()}


def set_variables(assignment: RankContext, local_rank: int) -> None:
    """Wait for the TCPStore of this rank's world, and set torchrun's variables."""
    variables = of_rank(
        rank=assignment.plan.rank_in_world(assignment.place),
        node=assignment.node,
        nodes=[member.device.node for member in assignment.world],
        local_rank=local_rank,
        address=store_address(assignment, store_key(assignment)),
        job=assignment.config.job,
        restarts=assignment.plan.generation - 1,
        most_restarts=assignment.spec.health.max_restarts or assignment.spec.health.max_recoveries,
    )
    os.environ.update(variables)
    device = assignment.spec.member.device
    usual_rank = device.node * assignment.config.cluster.devices_per_node + device.index
    if assignment.has_all_replicas and not assignment.guest and assignment.rank == usual_rank:
        os.environ.pop(MOVED, None)
    else:
        os.environ[MOVED] = "1"


def store_key(assignment: RankContext, *, of_full_replicas: bool = False) -> str:
    """Return the rendezvous key for the TCPStore of this rank's world, or of the full replicas."""
    guest = None if of_full_replicas else assignment.guest
    return f"{assignment.plan.generation}/" + (f"guest {guest.replicas[0]}" if guest else "master")


def store_address(assignment: RankContext, key: str, *, is_local: bool = False) -> str:
    """Wait for the address of a TCPStore. Raises RendezvousLost."""
    return await_value(assignment, key, is_local=is_local).decode()


def await_value(assignment: RankContext, key: str, *, is_local: bool = False) -> bytes:
    """Wait for a value in the rendezvous store. Raises RendezvousLost.

    Ranks ask their own agent, which fetches it once from the plan's unless it `is_local`.
    """
    agent = assignment.spec.rendezvous
    token = assignment.spec.token
    request = Await(key, "" if is_local else assignment.plan.rendezvous)
    try:
        with closing(MessageConnection(agent, token, FOREVER.total_seconds())) as connection:
            return msgspec.msgpack.decode(connection.ask(request), type=Value).value
    except OSError as error:
        where = request.source or agent
        raise RendezvousLost(f"Cannot reach the rendezvous store at {where}: {error}") from error
