"""Reads a checkpoint's tensors one at a time, under Megatron's names and in its shapes."""

from __future__ import annotations

import re
from collections import defaultdict
from io import BytesIO
from math import prod

import torch
from torch import Tensor
from xxhash import xxh3_64_hexdigest

from everstep.elastic.checkpoint.folder import join, open_file
from everstep.trainer.tools.migration.manifest import (
    ChunkRecord,
    DamagedCheckpoint,
    Manifest,
    ShardIndex,
    StateKind,
    TensorRecord,
    index_file,
    read_record,
)

_REMEDY = "Copy the checkpoint again, or choose another with --step."


def megatron_name(tensor: TensorRecord) -> str:
    """Return a tensor's name in Megatron, in the form that `TorchDistWriter` takes."""
    name = re.sub(r"experts\.weight(\d)", r"experts.experts.linear_fc\1.weight", tensor.name)
    return re.sub(r"experts\.fc(\d)_bias", r"experts.experts.linear_fc\1.bias", name)


def megatron_shape(tensor: TensorRecord) -> tuple[int, ...]:
    """Return a tensor's shape without the extra dimensions by which the frozen loop sharded it."""
    if not tensor.axis or "#" in tensor.name:
        return tensor.shape
    experts = tensor.shape[: tensor.axis == "expert"]
    shape = tensor.shape[len(experts) :]
    name = megatron_name(tensor)
    if len(shape) == 1 or not name.endswith("weight"):
        return (*experts, prod(shape))
    if tensor.atom_dim and "fc1" not in name:
        return (*experts, shape[0], prod(shape[1:]))
    return (*experts, prod(shape[:-1]), shape[-1])


class StoredTensors:
    """The tensors of the checkpoint in `folder`. Raises DamagedCheckpoint or OSError."""

    def __init__(self, folder: str, manifest: Manifest) -> None:
        self._chunks = defaultdict[str, list[tuple[str, ChunkRecord]]](list)
        for shard in manifest.shards:
            path = join(folder, index_file(shard))
            try:
                index = read_record(path, ShardIndex)
            except FileNotFoundError:
                raise DamagedCheckpoint(
                    f"{path} is missing. If the checkpoint is on the nodes' own disks, copy the "
                    "files from every node into one directory of the same name."
                ) from None
            except DamagedCheckpoint as error:
                raise DamagedCheckpoint(f"{error}. {_REMEDY}") from None
            for chunk in index.chunks:
                self._chunks[chunk.tensor].append((join(folder, shard), chunk))

    def read(self, tensor: TensorRecord, kind: StateKind) -> Tensor:
        """Return a tensor's weights or one of its moments, in float32 and in Megatron's shape.

        The moments of a tensor that was not trained are zeros.
        """
        whole = torch.zeros(tensor.shape)
        for path, chunk in self._chunks[kind.of(tensor.name)]:
            with open_file(path) as file:
                file.seek(chunk.begin)
                data = file.read(chunk.length)
            if xxh3_64_hexdigest(data) != chunk.checksum:
                raise DamagedCheckpoint(f"{path} is damaged in {chunk}. {_REMEDY}")
            bounds = zip(chunk.offsets, chunk.sizes, strict=True)
            place = tuple(slice(at, at + size) for at, size in bounds)
            whole[place] = torch.load(BytesIO(data), "cpu", weights_only=True)
        return whole.view(megatron_shape(tensor))
