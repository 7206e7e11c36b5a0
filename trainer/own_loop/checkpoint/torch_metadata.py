"""Finalizes a checkpoint by writing torch's metadata file and then the manifest.

With ``.metadata`` in its directory, ``torch.distributed.checkpoint.load`` reads a checkpoint
without any everstep code. The classes that locate chunks are private to torch, and were tested with
torch 2.13. The file is a pickle, which this code writes but never reads.

torch's own save function is not used, because it begins with collectives in which a lost rank
blocks all others. safetensors is not used, because it allows one entry per name in a file, and a TP
slot may have two chunks of a tensor.
"""

from __future__ import annotations

import pickle
from collections import defaultdict
from collections.abc import Mapping
from sys import intern

import torch
from msgspec.structs import replace
from torch.distributed.checkpoint.filesystem import _StorageInfo
from torch.distributed.checkpoint.metadata import (
    ChunkStorageMetadata,
    Metadata,
    MetadataIndex,
    TensorProperties,
    TensorStorageMetadata,
)

from everstep.elastic.checkpoint.folder import join, new_file, written_shard
from everstep.elastic.checkpoint.manifest import (
    MANIFEST,
    TORCH_METADATA,
    ChunkRecord,
    DamagedCheckpoint,
    FileRecord,
    Manifest,
    ShardIndex,
    StateKind,
    encode,
    file_record,
    uncovered,
)
from everstep.trainer.config.versions import installed_version


def finalize(folder: str, manifest: Manifest) -> Manifest:
    """Complete a checkpoint by writing its metadata and manifest, and return the manifest.

    `folder` must have the shards of all ranks. Only their indexes are read. The result is
    `manifest` with the list of files and the package versions filled in.

    Raises OSError, or DamagedCheckpoint if the shards do not hold each element of the model exactly
    once. After an error, the directory is not a valid checkpoint.
    """
    files: list[FileRecord] = []
    indexes: dict[str, ShardIndex] = {}
    for shard in manifest.shard_names():
        written = written_shard(folder, shard)
        indexes[shard] = written.contents
        files += written.files
    chunks = [chunk for index in indexes.values() for chunk in index.chunks]
    if problems := uncovered(manifest.tensors, chunks):
        raise DamagedCheckpoint(f"{folder}: {'; '.join(problems[:10])}")

    metadata = pickle.dumps(torch_metadata(manifest, indexes))
    files.append(file_record(TORCH_METADATA, metadata))
    versions = {name: installed_version(name) or "unknown" for name in ("torch", "megatron-core")}
    complete = replace(manifest, files=tuple(files), versions=versions)
    for name, data in ((TORCH_METADATA, metadata), (MANIFEST, encode(complete))):
        with new_file(join(folder, name)) as file:
            file.write(data)
    return complete


def torch_metadata(manifest: Manifest, indexes: Mapping[str, ShardIndex]) -> Metadata:
    """Build the metadata that `torch.distributed.checkpoint` needs to read a checkpoint.

    Tensors are named ``<kind>.<parameter>``, so a state dict may also have a dict for each kind.
    """
    storage = {
        MetadataIndex(intern(chunk.tensor), chunk.offsets): _StorageInfo(
            shard, chunk.begin, chunk.length
        )
        for shard, index in indexes.items()
        for chunk in index.chunks
    }
    chunks: dict[str, list[ChunkRecord]] = defaultdict(list)
    for index in indexes.values():
        for chunk in index.chunks:
            chunks[chunk.tensor].append(chunk)
    return Metadata(
        state_dict_metadata={
            kind.of(tensor.name): TensorStorageMetadata(
                properties=TensorProperties(getattr(torch, parts[0].dtype)),
                size=torch.Size(tensor.shape),
                chunks=[
                    ChunkStorageMetadata(torch.Size(part.offsets), torch.Size(part.sizes))
                    for part in parts
                ],
            )
            for kind in StateKind
            for tensor in manifest.tensors
            if kind in tensor.kinds
            for parts in (chunks[kind.of(tensor.name)],)
        },
        planner_data={
            kind.of(tensor.name): (str(kind), tensor.name)
            for kind in StateKind
            for tensor in manifest.tensors
            if kind in tensor.kinds
        },
        storage_data=storage,
    )
