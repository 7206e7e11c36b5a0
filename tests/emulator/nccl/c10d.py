"""Puts the emulated NCCL behind `init_process_group("nccl")` and `new_group`."""

import torch
import torch.distributed as dist
from torch.distributed import constants, distributed_c10d

from tests.emulator.nccl.backend import DEFAULT_TIMEOUT, ProcessGroupNCCL, dump_trace_json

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
    _device_types = (torch.device("cuda"),)
    group_name = group_desc = ""

    def __init__(self, store, rank, size, options):
        super().__init__(rank, size)
        self._backend = ProcessGroupNCCL(store, rank, size, options)

    def _get_backend(self, device):
        return self._backend

    def _get_backend_name(self):
        return "nccl"

    def _set_group_name(self, name):
        self.group_name = name

    def _set_group_desc(self, description):
        self.group_desc = description

    def _set_sequence_number_for_group(self):
        pass

    def _wait_for_pending_works(self):
        pass

    def _start_coalescing(self, device):
        self._backend._start_coalescing()

    def _end_coalescing(self, device):
        return self._backend._end_coalescing()


def _delegated(name):
    return lambda self, *given, **named: getattr(self._backend, name)(*given, **named)


for _ours, _backends in METHODS.items():
    setattr(Group, _ours, _delegated(_backends))
    setattr(Group, _backends, _delegated(_backends))


def batch_isend_irecv(operations, one_by_one=distributed_c10d.batch_isend_irecv):
    """torch 2.13 batches messages only in groups of its own class."""
    group = operations[0].group or dist.group.WORLD
    if not isinstance(group, Group):
        return one_by_one(operations)
    device = operations[0].tensor.device
    group._start_coalescing(device)
    # As in torch, an exception leaves the batch open.
    one_by_one(operations)
    return [group._end_coalescing(device)]


def install():
    dist.batch_isend_irecv = distributed_c10d.batch_isend_irecv = batch_isend_irecv
    torch._C._distributed_c10d._dump_nccl_trace_json = dump_trace_json
    dist.ProcessGroupNCCL = ProcessGroupNCCL
    distributed_c10d.ProcessGroupNCCL = Group
    distributed_c10d._NCCL_AVAILABLE = True
    constants.default_pg_nccl_timeout = distributed_c10d.default_pg_nccl_timeout = DEFAULT_TIMEOUT
