"""Locates the shards of Megatron-FSDP within their unsharded parameters.

Megatron-FSDP's optimizer updates DTensors that are split where a flat bucket is split, so their
shapes do not tell which elements a rank has. With the offsets found here, any number of replicas
can load a snapshot.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple


class FsdpShard(NamedTuple):
    """A shard of the parameter `name`, stored in the DTensor `weight`."""

    name: str
    weight: Any
    is_expert: bool
    place: tuple[int, int, int]
    """The shard's first element in the parameter, the number of this copy of the shard, and the
    number of copies. There are several copies with HSDP."""


def is_megatron_fsdp(chunk: Any) -> bool:
    """Return whether version 1 of Megatron-FSDP wraps this model chunk."""
    return hasattr(getattr(chunk, "param_and_grad_buffer", None), "optimizer_named_parameters")


def is_sharded_otherwise(chunk: Any) -> bool:
    """Return whether an FSDP other than version 1 of Megatron-FSDP wraps this model chunk.

    Only a job of the same size can load the shards of such a chunk.
    """
    return "FullySharded" in type(chunk).__name__ and not is_megatron_fsdp(chunk)


def fsdp_shards(chunk: Any) -> Iterator[FsdpShard]:
    """Yield this rank's Megatron-FSDP shard of each parameter of a model chunk.

    The shards come from FSDP's buffers, because the modules hold them only between steps.
    """
    buffers = chunk.param_and_grad_buffer
    for name, weight in buffers.optimizer_named_parameters:
        whole = weight.orig_param
        group = buffers.parameter_groups[buffers.param_to_param_group[whole]]
        start = 0
        copy = 0
        copies = 1
        if weight._local_tensor.numel() < whole.numel():
            flat = group.main_weight_buffer or group.model_weight_buffer
            start, _ = flat._get_item_slice_in_shard(flat.param_idx[whole])
        mesh = weight.device_mesh
        for axis, placement in zip(mesh.mesh_dim_names, weight.placements, strict=False):
            if placement.is_replicate() and axis != buffers.dist_index.tp_dim:
                size = mesh.size(mesh.mesh_dim_names.index(axis))
                copy = copy * size + mesh.get_local_rank(axis)
                copies = copies * size
        yield FsdpShard(name, weight, group.is_expert_param, (start, copy, copies))
