"""Puts the emulated NCCL behind `init_process_group("nccl")` and `new_group`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import constants, distributed_c10d

from everstep.trainer.tools.emulator.nccl.backend import (
    DEFAULT_TIMEOUT,
    ProcessGroupNCCL,
    dump_trace_json,
)

METHODS = {
    **{name: name for name in ("allreduce", "allreduce_coalesced", "reduce", "broadcast")},
    **{name: name for name in ("allgather", "reduce_scatter", "alltoall", "gather", "scatter")},
    **{name: name for name in ("send", "recv", "barrier", "name", "abort", "shutdown")},
    "_get_sequence_number_for_group": "_get_sequence_number_for_group",
    "get_error": "get_error",
    "_set_default_timeout": "_set_default_timeout",
    "set_timeout": "_set_default_timeout",
    "all_gather_single": "_allgather_base",
    "all_gather_single_coalesced": "allgather_into_tensor_coalesced",
    "reduce_scatter_single": "_reduce_scatter_base",
    "reduce_scatter_single_coalesced": "reduce_scatter_tensor_coalesced",
    "all_to_all_single": "alltoall_base",
}
"""A group's methods, and the backend's that they call. Before torch 2.13 both had one name."""


class Group(dist.ProcessGroup):
    """What torch makes in the place of a backend. Only C++ can define one, but torch takes a whole
    group too."""

    Options = ProcessGroupNCCL.Options
    _device_types: Any = (torch.device("cuda"),)
    group_name: Any = ""
    group_desc = ""

    def __init__(
        self, store: dist.Store, rank: int, size: int, options: ProcessGroupNCCL.Options
    ) -> None:
        super().__init__(rank, size)  # type: ignore[call-arg]
        self._backend = ProcessGroupNCCL(store, rank, size, options)

    def __copy__(self) -> Group:
        """Another group on the same backend, as torch would make around a real one."""
        other = Group.__new__(Group)
        dist.ProcessGroup.__init__(other, self.rank(), self.size())  # type: ignore[call-arg]
        other._backend = self._backend
        return other

    def _get_backend(self, device: torch.device) -> Any:
        return self._backend

    def _get_backend_name(self) -> str:
        return "nccl"

    def _set_group_name(self, name: str) -> None:
        self.group_name = name

    def _set_group_desc(self, description: str) -> None:
        self.group_desc = description

    def _set_sequence_number_for_group(self) -> None:
        pass

    def _wait_for_pending_works(self) -> None:
        pass

    def _start_coalescing(self, device: torch.device) -> None:
        self._backend._start_coalescing()

    def _end_coalescing(self, device: torch.device) -> Any:
        return self._backend._end_coalescing()


def _delegated(name: str) -> Callable[..., Any]:
    return lambda self, *args, **kwargs: getattr(self._backend, name)(*args, **kwargs)


for _ours, _backends in METHODS.items():
    setattr(Group, _ours, _delegated(_backends))
    setattr(Group, _backends, _delegated(_backends))


def batch_isend_irecv(
    operations: list[dist.P2POp],
    one_by_one: Callable[..., list[Any]] = distributed_c10d.batch_isend_irecv,
) -> list[Any]:
    """torch 2.13 batches messages only in groups of its own class."""
    group = operations[0].group or dist.group.WORLD
    if not isinstance(group, Group):
        return one_by_one(operations)
    device = operations[0].tensor.device
    group._start_coalescing(device)
    # As in torch, an exception leaves the batch open.
    one_by_one(operations)
    return [group._end_coalescing(device)]


def install() -> None:
    vars(torch._C._distributed_c10d).update(_dump_nccl_trace_json=dump_trace_json)
    vars(dist).update(ProcessGroupNCCL=ProcessGroupNCCL, batch_isend_irecv=batch_isend_irecv)
    vars(constants).update(default_pg_nccl_timeout=DEFAULT_TIMEOUT)
    vars(distributed_c10d).update(
        ProcessGroupNCCL=Group,
        batch_isend_irecv=batch_isend_irecv,
        default_pg_nccl_timeout=DEFAULT_TIMEOUT,
        _NCCL_AVAILABLE=True,
    )
