"""The process-wide state of megatron-core and Transformer Engine that concerns process groups.

Both libraries assume that groups are created once, by `initialize_model_parallel`. Ours are passed
in, and change their size (`ntp.comm.stable_group`). Neither library has a public way to say so, and
this module is the only one that uses their private names for it.
"""

from __future__ import annotations

import sys
from typing import Any

import torch.distributed as dist


def use_tensor_group(group: dist.ProcessGroup) -> Any:
    """Make `group` the tensor-parallel group of the layers that are built next, at its current
    size, and return their ProcessGroupCollection."""
    from megatron.core import parallel_state
    from megatron.core.process_groups_config import ProcessGroupCollection

    _clear_transformer_engine_caches()
    # The layers see no other kind of parallelism.
    alone = dist.ProcessGroup(0, 1)  # type: ignore[call-arg]
    # Some modules use the global groups instead of those that they were given.
    parallel_state._TENSOR_MODEL_PARALLEL_GROUP = group
    parallel_state._DATA_PARALLEL_GROUP = parallel_state._PIPELINE_MODEL_PARALLEL_GROUP = alone
    return ProcessGroupCollection(
        tp=group, pp=alone, cp=alone, tp_cp=group, embd=None, pos_embd=None, ep=alone, dp_cp=alone
    )


def _clear_transformer_engine_caches() -> None:
    """Transformer Engine caches the size and the rank of each group object."""
    if (engine := sys.modules.get("transformer_engine.pytorch.distributed")) is not None:
        engine.get_distributed_world_size.cache_clear()
        engine.get_distributed_rank.cache_clear()
