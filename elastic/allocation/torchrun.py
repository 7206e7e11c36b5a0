"""What torchrun says of an allocation, and Kubeflow Trainer, which sets torchrun's options as
variables PET_*."""

from __future__ import annotations

import os
import socket
from argparse import ArgumentParser
from collections.abc import Mapping, Sequence
from itertools import takewhile

import psutil

from everstep.elastic.allocation.allocation import Allocation

OF_A_RANK = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "TORCHELASTIC_USE_AGENT_STORE")
REFUSED = {
    "virtual-local-rank": "each worker takes its own GPU of CUDA_VISIBLE_DEVICES",
    "numa-binding": "put numactl before torchrun",
}
"""Options that would give all workers of a node what is meant for the first."""


def torchrun_allocation(gpus: int | None) -> Allocation | None:
    """That of this process, on a node with so many `gpus`; None for all of its node but the first.

    Raises ValueError if there is none.
    """
    environment = dict(os.environ)
    # Workers inherit the environment, and these are wrong for them.
    for name in (*OF_A_RANK, "TORCHELASTIC_RUN_ID"):
        os.environ.pop(name, None)
    if "TORCHELASTIC_RUN_ID" not in environment:
        return of_variables(environment, gpus)
    if environment["LOCAL_RANK"] != "0":
        return None
    return of_torchrun(environment, psutil.Process(os.getppid()).cmdline())


def of_torchrun(environment: Mapping[str, str], command: Sequence[str]) -> Allocation:
    """That of a process which torchrun has started. Some options are only in its `command`."""
    parser = ArgumentParser(add_help=False, allow_abbrev=False)
    for name in ("nnodes", "nproc-per-node", "local-addr", *REFUSED):
        other = name.replace("-", "_")
        default = environment.get(f"PET_{other.upper()}", "")
        parser.add_argument(*{f"--{name}", f"--{other}"}, nargs="?", const="1", default=default)
    options = vars(parser.parse_known_args(list(takewhile("megatron".__ne__, command)))[0])
    nodes, devices = int(environment["GROUP_WORLD_SIZE"]), int(environment["LOCAL_WORLD_SIZE"])
    return Allocation(
        name=f"torchrun {environment['TORCHELASTIC_RUN_ID']} at {environment['MASTER_ADDR']}",
        nodes=nodes,
        node=int(environment["GROUP_RANK"]),
        node_name=socket.gethostname(),
        devices=devices if options["nproc_per_node"] or devices > 1 else None,
        peer=environment["MASTER_ADDR"],
        host=options["local_addr"] or None,
        is_elastic=":" in options["nnodes"],
        problem="\n".join(
            f"torchrun --{name}: one process starts all workers of a node; leave it out, and {way}"
            for name, way in REFUSED.items()
            if options[name.replace("-", "_")] not in ("", "0")
        ),
    )


def of_variables(environment: Mapping[str, str], gpus: int | None) -> Allocation:
    """That of a pod. Raises ValueError."""
    try:
        devices = environment.get("PET_NPROC_PER_NODE", "")
        return Allocation(
            name=f"the pods of {environment['PET_MASTER_ADDR']}",
            nodes=int(environment["PET_NNODES"].rpartition(":")[2]),
            node=int(environment["PET_NODE_RANK"]),
            node_name=socket.gethostname(),
            devices=int(devices) if devices.isdecimal() else gpus or None,
            peer=environment["PET_MASTER_ADDR"],
            is_elastic=":" in environment["PET_NNODES"],
        )
    except (KeyError, ValueError) as error:
        raise ValueError(
            "--torchrun: start this with torchrun, or set PET_MASTER_ADDR and the numbers "
            f"PET_NNODES and PET_NODE_RANK ({error})"
        ) from None
