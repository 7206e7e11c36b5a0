"""Tells torch, megatron-core and Transformer Engine about the tensor-parallel group.

All three keep process-wide state about groups, and assume that a group is created once, by
`new_group`. everstep's groups are created directly, and change their size
(`ntp.uneven.comm.stable_group`). None of the libraries has a public interface for that, so this
module collects the necessary uses of private names. The libraries also assume that a model is built
once, so their caches keep replaced models alive.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from typing import Any, Final

import torch.distributed as dist
from torch import nn

_TENSOR_GROUPS: Final = (
    "_TENSOR_MODEL_PARALLEL_GROUP",
    # FP8 reduces amax values over one of these. The reduction must stay within the replica, since
    # replicas run different numbers of microbatches and fail independently.
    "_TENSOR_AND_CONTEXT_PARALLEL_GROUP",
    "_TENSOR_AND_DATA_PARALLEL_GROUP_WITH_CP",
)
"""The groups in `parallel_state` that some layers use instead of those that they were given."""


def use_tensor_group(group: dist.ProcessGroup) -> Any:
    """Make `group` the TP group of the layers that are built next.

    Returns the ProcessGroupCollection for these layers, which see no other kind of parallelism.
    """
    from megatron.core.process_groups_config import ProcessGroupCollection

    alone = _group_of_one()
    register(group)
    register(alone)
    forget_group_sizes()
    _set_groups(group, alone)
    return ProcessGroupCollection(
        tp=group, pp=alone, cp=alone, tp_cp=group, embd=None, pos_embd=None, ep=alone, dp_cp=alone
    )


@contextmanager
def using_groups(tensor: dist.ProcessGroup, alone: dist.ProcessGroup) -> Iterator[None]:
    """Temporarily make `tensor` the TP group in megatron-core's `parallel_state`.

    The data-parallel and pipeline groups are set to the single-rank group `alone`, and are not
    restored afterward.
    """
    from megatron.core import parallel_state

    before = {name: getattr(parallel_state, name) for name in _TENSOR_GROUPS}
    _set_groups(tensor, alone)
    try:
        yield
    finally:
        vars(parallel_state).update(before)


def register(group: dist.ProcessGroup) -> None:
    """Register `group` with torch.distributed, so that its rank lookups work at any later size.

    These are `get_rank`, `get_process_group_ranks`, `get_global_rank` and `get_group_rank`.
    """
    ranks: Any = _GroupRanks(group)
    dist.distributed_c10d._world.pg_group_ranks[group] = ranks


def forget_group_sizes() -> None:
    """Clear Transformer Engine's caches of the size and rank of each process group.

    Call this before a model is built or run with a group that may have changed.
    """
    if (engine := sys.modules.get("transformer_engine.pytorch.distributed")) is not None:
        engine.get_distributed_world_size.cache_clear()
        engine.get_distributed_rank.cache_clear()


def clear_method_caches(chunks: Iterable[nn.Module]) -> None:
    """Clear the `lru_cache` of every method of these models' modules, so that they can be freed.

    Such a cache belongs to the class and has the module in its keys. That of megatron-core's
    `RotaryEmbedding.forward` would keep 32 replaced modules, with their hooks and their tables on
    the GPU.
    """
    classes = {type(module) for chunk in chunks for module in chunk.modules()}
    for base in {base for cls in classes for base in cls.__mro__}:
        for method in vars(base).values():
            if hasattr(method, "cache_clear"):
                method.cache_clear()


class _GroupRanks(Mapping[int, int]):
    """The global-rank-to-group-rank mapping that torch.distributed needs, for a resizable group.

    The default group has size one (`ntp.uneven.model.megatron_cpu`), so every process has global
    rank 0. The members that follow this process in the group, wrapping around, get the made-up
    global ranks 1, 2 and so on. These numbers are valid only in this process. Iteration is in the
    order of group ranks.
    """

    def __init__(self, group: dist.ProcessGroup) -> None:
        self._group = group

    def __len__(self) -> int:
        return self._group.size()

    def __iter__(self) -> Iterator[int]:
        return ((rank - self._group.rank()) % len(self) for rank in range(len(self)))

    def __getitem__(self, global_rank: int) -> int:
        if global_rank not in range(len(self)):
            raise KeyError(global_rank)
        return (self._group.rank() + global_rank) % len(self)


def _set_groups(tensor: dist.ProcessGroup, alone: dist.ProcessGroup) -> None:
    from megatron.core import parallel_state

    vars(parallel_state).update(dict.fromkeys(_TENSOR_GROUPS, tensor))
    parallel_state._DATA_PARALLEL_GROUP = parallel_state._PIPELINE_MODEL_PARALLEL_GROUP = alone


@cache
def _group_of_one() -> dist.ProcessGroup:
    return dist.ProcessGroup(0, 1)  # type: ignore[call-arg]
