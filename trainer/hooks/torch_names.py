"""The private and recent names of torch that ranks use, by what a job loses without them.

NVIDIA's containers have a torch from between two releases, whose number promises nothing. Not
listed are the names that their users can do without, and those of a spare's warm-up, in which any
error only leaves the spare cold.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from everstep.trainer.hooks.names import Name, in_module

_C10D = "torch.distributed.distributed_c10d"
_GROUP = "torch.distributed:ProcessGroup"
_NCCL = "torch.distributed:ProcessGroupNCCL"
_OF_BACKENDS = (
    f"{_NCCL}._get_sequence_number_for_group",
    f"{_NCCL}.Options._timeout",
    f"{_NCCL}.Options.config",
    f"{_NCCL}.Options.is_high_priority_stream",
)
_OF_BUFFERS = in_module("torch.nn", "Module._buffers", "Module._non_persistent_buffers_set")

FOR_HOOKS: Final = (
    f"{_C10D}:_world.pg_map",
    f"{_GROUP}._get_backend",
    *in_module("torch.cuda", "_lazy_call", "_maybe_exchange_device", "_utils._get_device_index"),
    "torch.utils.data._utils.signal_handling:_set_worker_signal_handlers",
)
FOR_SNAPSHOTS: Final = (
    *_OF_BUFFERS,
    "torch:_foreach_copy_",
    *in_module(
        "torch.nn",
        "Module._load_from_state_dict",
        "Module._modules",
        "Module._parameters",
        "Module._state_dict_hooks",
    ),
    "torch.distributed.tensor:DTensor._local_tensor",
)
FOR_GUESTS: Final = (
    *_OF_BACKENDS,
    *_OF_BUFFERS,
    f"{_NCCL}._start_coalescing",
    f"{_NCCL}._end_coalescing",
)
FOR_SHRINKING: Final = (
    "torch.compiler:set_stance",
    "torch.distributed._functional_collectives:_maybe_wrap_tensor",
    "torch.nn:Module._call_impl",
    "torch.overrides:_get_current_function_mode_stack",
)
FOR_SHRINKING_MIMO: Final = (
    *_OF_BUFFERS,
    f"{_C10D}:_world.pg_group_ranks",
    "torch:Tensor._version",
    "torch.autograd.graph:Node._input_metadata",
)
FOR_REPLAYS: Final = (
    *in_module("torch", "Tensor._base", "Tensor._version", "_utils._flatten_dense_tensors"),
    *in_module(
        "torch.nn",
        "Module._backward_hooks",
        "Module._backward_pre_hooks",
        "Module._buffers",
        "Module._forward_hooks",
        "Module._forward_pre_hooks",
        "Module._parameters",
    ),
    "torch.nn.modules.module:_global_forward_hooks",
)
FOR_SHARED_IMPORTS: Final = ("torch.cuda:_lazy_init",)
FOR_SUMS: Final = ("torch:Tensor._version",)
FOR_FAULT_INJECTION: Final = ("torch.cuda:_sleep",)
FOR_RECOVERY_IN_PLACE: Final = (
    *_OF_BACKENDS,
    f"{_C10D}:_new_process_group_helper(group_size, group_rank, global_ranks_in_group, backend, "
    "store, backend_options, device_id, group_desc)",
    f"{_C10D}:Backend._plugins",
    f"{_C10D}:_update_default_pg",
    f"{_C10D}:_world.group_count",
    f"{_GROUP}.abort",
    f"{_GROUP}.shutdown",
    f"{_GROUP}._start_coalescing",
    f"{_GROUP}._end_coalescing",
    f"{_GROUP}._wait_for_pending_works",
    f"{_NCCL}._set_default_timeout or {_NCCL}.set_timeout",
    "torch.utils.data.dataloader:_MultiProcessingDataLoaderIter._shutdown_workers",
    "torch:Tensor._version",
    "torch.autograd:_profiler_enabled",
    "torch.overrides:_get_current_function_mode_stack",
    "torch.utils._python_dispatch:_get_current_dispatch_mode_stack",
)
FOR_KEEPING_NCCL2: Final = in_module(_C10D, "_get_split_source", "_nccl2_options")


def lacking(declared: Iterable[str]) -> str:
    """Return a clause with the first of these names that the installed torch lacks, or ""."""
    import torch

    for text in declared:
        # A login node's torch may have no NCCL.
        if text.startswith(_NCCL) and not torch.distributed.is_nccl_available():
            continue
        if name := Name.parse(text).unmet():
            return f"torch {torch.__version__} lacks {name}"
    return ""
