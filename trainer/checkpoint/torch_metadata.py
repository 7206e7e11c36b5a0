"""Completes a checkpoint: torch's own description of it, and then the manifest.

With ``.metadata`` in its folder, ``torch.distributed.checkpoint.load`` reads a checkpoint without
any code of this project. The classes that describe where regions lie are private to torch; tested
with torch 2.13. This code only writes that file: it is a pickle, and is never read here.

torch's own saving is not used: it begins with collectives, in which a lost rank holds up all
others. safetensors has one entry for a name in a file, and a slot may have two regions of a tensor.
"""

from __future__ import annotations

import pickle
from collections import defaultdict
from collections.abc import Mapping
from importlib.metadata import version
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

from everstep.elastic.checkpoint.folder import join, new_file, written_share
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


def finalize(folder: str, manifest: Manifest) -> Manifest:
    """Make a folder that has the shares of all slots a checkpoint; returns its whole manifest.

    `manifest` says what was saved; its files and versions are filled in here. Shares are not read,
    only their indexes. Raises DamagedCheckpoint if the shares do not hold each element of the model
    once, and OSError; then the folder is no checkpoint.
    """
    files: list[FileRecord] = []
    indexes: dict[str, ShardIndex] = {}
    for share in manifest.shares():
        written = written_share(folder, share)
        indexes[share] = written.contents
        files += written.files
    chunks = [chunk for index in indexes.values() for chunk in index.chunks]
    if problems := uncovered(manifest.tensors, chunks):
        raise DamagedCheckpoint(f"{folder}: {'; '.join(problems[:10])}")

    metadata = pickle.dumps(torch_metadata(manifest, indexes))
    files.append(file_record(TORCH_METADATA, metadata))
    versions = {name: version(name) for name in ("torch", "megatron-core")}
    whole = replace(manifest, files=tuple(files), versions=versions)
    for name, data in ((TORCH_METADATA, metadata), (MANIFEST, encode(whole))):
        with new_file(join(folder, name)) as file:
            file.write(data)
    return whole


def torch_metadata(manifest: Manifest, indexes: Mapping[str, ShardIndex]) -> Metadata:
    """The description of a checkpoint that torch's own reader begins with.

    Tensors are named ``<kind>.<parameter>``, so a state dict may also have a dict for each kind.
    """
    places = {
        MetadataIndex(intern(chunk.tensor), chunk.offsets): _StorageInfo(
            share, chunk.begin, chunk.length
        )
        for share, index in indexes.items()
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
        storage_data=places,
    )
