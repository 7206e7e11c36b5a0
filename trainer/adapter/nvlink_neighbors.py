"""Finds the ranks that a script's communication libraries take for NVLink neighbors.

NCCL works with any placement. These libraries instead compute a rank's neighbors from its number
and map their memory, which fails if a spare has put one of them elsewhere.

HybridEP's groups depend on NUM_OF_HYBRID_EP_RANKS_PER_NVLINK_DOMAIN, so a dry run needs the job's
value of that variable.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping
from math import gcd, lcm
from typing import Final

from everstep.trainer.features.in_place.limits import DEEPEP_PEERS
from everstep.trainer.hooks.dispatchers import expert_ranks, flex_backend

_HYBRIDEP_VARIABLES: Final = "NUM_OF_HYBRID_EP_RANKS_PER_NVLINK_DOMAIN", "NVLINK_DOMAIN_SIZE"
"""The variables that give HybridEP the size of a domain. Early versions read the second."""


def neighbor_settings(args: Namespace, environment: Mapping[str, str]) -> dict[str, int | bool]:
    """Return megatron.neighbors and megatron.neighbors_share_host, or nothing without neighbors."""
    flags = vars(args)
    tensor = args.tensor_model_parallel_size
    ranks = tensor if flags.get("tp_comm_overlap") else 1
    share_host = False
    if backend := flex_backend(flags):
        # The dispatcher's group has consecutive ranks in each of Megatron's rank orders.
        group = expert_ranks(flags)
        if backend == "deepep":
            group = min(group, DEEPEP_PEERS)
            share_host = True
        elif backend == "hybridep":
            group = _hybridep_neighbors(group, environment)
        ranks = lcm(ranks, group)
    return {"neighbors": ranks, "neighbors_share_host": share_host} if ranks > 1 else {}


def _hybridep_neighbors(group: int, environment: Mapping[str, str]) -> int:
    for name in _HYBRIDEP_VARIABLES:
        if (size := environment.get(name, "").strip()).isdecimal() and int(size):
            return group if group <= int(size) else gcd(group, int(size))
    # HybridEP then counts the ranks that it can reach, and expects as many in every domain.
    return group
