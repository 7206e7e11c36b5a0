"""What torchrun's options say about a job's nodes, on a command line or in PET_* variables."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from everstep.elastic.allocation.allocation import Allocation

SWITCHES = ("standalone", "module", "no_python", "run_path", "virtual_local_rank")
"""The options that take no value."""


def options_in(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the options that PET_* variables give, by their names in torchrun's parser."""
    options = {
        name.removeprefix("PET_").lower(): value
        for name, value in environment.items()
        if name.startswith("PET_") and value
    }
    return {name: value for name, value in options.items() if name not in SWITCHES or value != "0"}


def forget_variables() -> None:
    """Keep the PET_* variables of a pod from the launchers that this process starts."""
    for name in options_in(os.environ):
        os.environ.pop(f"PET_{name.upper()}", None)


@dataclass(frozen=True)
class NodeOptions:
    """torchrun's options, by their argparse names such as nproc_per_node, on one node."""

    given: Mapping[str, str] = field(default_factory=dict)
    environment: Mapping[str, str] = field(default_factory=dict, repr=False)

    @property
    def nproc_per_node(self) -> int | None:
        """The number of workers per node. It is 0 for one per GPU, and None if it is invalid."""
        count = self.given.get("nproc_per_node", "auto")
        if count.isdecimal():
            return int(count)
        return {"auto": 0, "gpu": 0, "cpu": len(os.sched_getaffinity(0))}.get(count)

    @property
    def nnodes(self) -> int | None:
        """The number of nodes that will come, or None if --nnodes is missing or invalid."""
        least, most = self._node_range
        # A step of one node, or of an array's task, may be only a part of the job.
        is_whole = self._step_nodes > 1 and not self._is_array_task
        if is_whole and not self._is_static and 0 < least <= self._step_nodes <= most:
            return self._step_nodes
        return most if 0 < least <= most else None

    def own_place(self, gpus: int | None) -> Allocation:
        """Return this node's place among the others. It has `gpus` GPUs. Raises ValueError."""
        from everstep.elastic.allocation.allocation import Allocation

        endpoint = self.given.get("rdzv_endpoint") or self.given.get("master_addr")
        peer = re.sub(r"^(\[.*\]|[^:]*):\d+$", r"\1", endpoint or "127.0.0.1").strip("[]")
        rdzv_id = None if self._is_static else self.given.get("rdzv_id")
        allocation = Allocation(
            name=f"rendezvous {rdzv_id}" if rdzv_id else f"the launch with master {peer}",
            nodes=self.nnodes or 1,
            node=int(self.given.get("node_rank", 0)),
            node_name=socket.gethostname(),
            devices=self.nproc_per_node or gpus or None,
            peer=peer,
            host=self.given.get("local_addr"),
        )
        if self._is_static:
            return allocation
        # torchrun ignores --node-rank here, so a script may well give all nodes the same.
        spans_job = self._step_nodes == allocation.nodes
        name = allocation.name
        if rdzv_id and spans_job and not self._is_array_task:
            # Many batch scripts give every job the same ID.
            name += f" of Slurm job {self.environment.get('SLURM_JOB_ID')}"
        return replace(
            allocation,
            name=name,
            node=allocation.node or (int(self.environment["SLURM_NODEID"]) if spans_job else 0),
            node_name=self.environment.get("SLURMD_NODENAME", allocation.node_name),
            peer=peer if endpoint else socket.gethostname(),
            is_numbered=False,
            is_array_task=self._is_array_task,
        )

    @property
    def _is_static(self) -> bool:
        return self.given.get("rdzv_backend", "static") == "static"

    @property
    def _node_range(self) -> tuple[int, int]:
        found = re.fullmatch(r"(\d+)(?::(\d+))?", self.given.get("nnodes", ""))
        return (int(found[1]), int(found[2] or found[1])) if found else (0, 0)

    @property
    def _is_elastic(self) -> bool:
        return self._node_range[0] < self._node_range[1]

    @property
    def _step_nodes(self) -> int:
        return int(self.environment.get("SLURM_STEP_NUM_NODES", 0))

    @property
    def _is_array_task(self) -> bool:
        return "SLURM_ARRAY_JOB_ID" in self.environment
