"""Where the shards of Megatron-FSDP lie within their whole parameters.

Its optimizer updates DTensors that are cut where a flat bucket is cut, so their shapes do not say
which elements a rank has. With these offsets, any number of replicas can load a snapshot.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

PRIVATE = (
    "megatron.core.distributed.fsdp.src.megatron_fsdp.param_and_grad_buffer:"
    "DataParallelBuffer._get_item_slice_in_shard",
)


class FsdpShard(NamedTuple):
    """The DTensor `weight` is a shard of parameter `name`. Its `place` is its first element there,
    which copy of these elements it is, and how many copies exist: several with HSDP."""

    name: str
    weight: Any
    is_expert: bool
    place: tuple[int, int, int]


def is_megatron_fsdp(chunk: Any) -> bool:
    """Whether version 1 of Megatron-FSDP wraps this model chunk."""
    return hasattr(getattr(chunk, "param_and_grad_buffer", None), "optimizer_named_parameters")


def is_sharded_otherwise(chunk: Any) -> bool:
    """Whether another FSDP does, whose shards only a job of the same size can load."""
    return "FullySharded" in type(chunk).__name__ and not is_megatron_fsdp(chunk)


def fsdp_shards(chunk: Any) -> Iterator[FsdpShard]:
    """This rank's shard of each parameter. The modules have these only between steps."""
    buffers = chunk.param_and_grad_buffer
    for name, weight in buffers.optimizer_named_parameters:
        whole = weight.orig_param
        group = buffers.parameter_groups[buffers.param_to_param_group[whole]]
        start, copy, copies = 0, 0, 1
        if weight._local_tensor.numel() < whole.numel():
            flat = group.main_weight_buffer or group.model_weight_buffer
            start, _ = flat._get_item_slice_in_shard(flat.param_idx[whole])
        mesh = weight.device_mesh
        for axis, placement in zip(mesh.mesh_dim_names, weight.placements, strict=False):
            if placement.is_replicate() and axis != buffers.dist_index.tp_dim:
                size = mesh.size(mesh.mesh_dim_names.index(axis))
                copy, copies = copy * size + mesh.get_local_rank(axis), copies * size
        yield FsdpShard(name, weight, group.is_expert_param, (start, copy, copies))
