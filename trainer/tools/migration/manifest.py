"""Reads the manifest and the indexes, which say which bytes of which files hold each tensor.

A checkpoint is a directory, on any file system that fsspec supports. Each worker wrote one data
file, its shard, and a `ShardIndex` that locates each chunk in that file. The `Manifest` was written
last, so a directory without one is an unfinished save. Later formats only added fields.

Indexes and the manifest are JSON objects whose first key, ``checksum``, covers the bytes after it.
The manifest also has the checksums of all other files. They are 64-bit XXH3 in 16 hexadecimal
digits, as ``xxhsum -H3 FILE`` prints them.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Any, Final, TypeVar

import msgspec
from xxhash import xxh3_64_hexdigest

from everstep.elastic.checkpoint.folder import join, read_file
from everstep.trainer.model.frozen_checkpoints import checkpoint_id

MANIFEST: Final = "manifest.json"


class DamagedCheckpoint(ValueError):
    """A checkpoint file is missing, or differs from what was written."""


class StateKind(StrEnum):
    """The kinds of state that are saved for each parameter."""

    MASTER = "master"
    FIRST_MOMENT = "first_moment"
    SECOND_MOMENT = "second_moment"

    def of(self, name: str) -> str:
        """Return the checkpoint key of this kind of state for the parameter `name`."""
        return f"{self}.{name}"


class FileRecord(msgspec.Struct, frozen=True):
    """The name, size in bytes and checksum of a checkpoint file as it was written."""

    name: str
    size: int
    checksum: str


class ChunkRecord(msgspec.Struct, frozen=True, array_like=True):
    """A chunk of a tensor, and the bytes of a file that hold it in torch.save's format.

    ``offsets`` and ``sizes`` locate the chunk in each dimension of the global tensor. ``begin`` and
    ``length`` locate its bytes in the file.
    """

    tensor: str
    offsets: tuple[int, ...]
    sizes: tuple[int, ...]
    dtype: str
    begin: int
    length: int
    checksum: str

    def __str__(self) -> str:
        bounds = zip(self.offsets, self.sizes, strict=True)
        return f"{self.tensor}[{', '.join(f'{at}:{at + size}' for at, size in bounds)}]"


class ShardIndex(msgspec.Struct, frozen=True):
    """The data file of a checkpoint shard, and the chunks that fill it, in file order."""

    file: FileRecord
    chunks: tuple[ChunkRecord, ...] = msgspec.field(name="regions")


class TensorRecord(msgspec.Struct, frozen=True):
    """A model parameter, as the manifest lists it."""

    name: str
    shape: tuple[int, ...]
    """The global shape, with the dimension that counts the units of sharding split out."""
    axis: str | None
    """What these units are, such as `expert`, or None if the parameter was replicated."""
    atom_dim: int
    """The dimension that counts the units."""


class _Replica(msgspec.Struct, frozen=True):
    replica: int
    active: tuple[int, ...]
    """The TP ranks that had a GPU."""


class _Layout(msgspec.Struct, frozen=True):
    replicas: tuple[_Replica, ...]


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """The description of a checkpoint, without the fields that only the frozen loop needed."""

    step: int
    generation: int
    settings: dict[str, Any]
    """The settings that determined the training result, by their dotted names."""
    layout: _Layout
    stages: int
    """The number of pipeline stages."""
    tensors: tuple[TensorRecord, ...]
    loss_scale: tuple[int | float, ...] | None = None
    """In float16: the scale, the steps since an overflow and the hysteresis that is left. From
    format 4 on, the steps that have overflowed and their samples may follow."""
    files: tuple[FileRecord, ...] = ()
    """All other files. On a node's own disk, these are only the files that this node wrote."""
    next_sample: int | None = None
    """The number of samples so far, if a step has deferred some of its own to a later one."""

    @property
    def shards(self) -> list[str]:
        """The file names of all shards, also of those on other nodes."""
        return [
            f"s{stage}-r{replica.replica}-t{rank}.distcp"
            for stage in range(self.stages)
            for replica in self.layout.replicas
            for rank in replica.active
        ]


Record = TypeVar("Record", Manifest, ShardIndex)


def index_file(shard: str) -> str:
    """Return the name of a shard's index."""
    return shard.removesuffix(".distcp") + ".json"


def read_manifest(folder: str) -> Manifest:
    """Read the manifest of a checkpoint directory. Raises DamagedCheckpoint or OSError."""
    manifest = read_record(path := join(folder, MANIFEST), Manifest)
    name = folder.rstrip("/").rpartition("/")[2]
    if checkpoint_id(name) != (manifest.step, manifest.generation):
        raise DamagedCheckpoint(
            f"{path}: the manifest belongs to step-{manifest.step:09}-g{manifest.generation}, not "
            f"to {name}"
        )
    return manifest


def read_record(path: str, kind: type[Record]) -> Record:
    """Read a manifest or an index. Raises OSError, or DamagedCheckpoint if one bit has changed."""
    data = read_file(path)
    content = b"{" + data.partition(b",")[2]
    if data != b'{"checksum":"%s",%s' % (xxh3_64_hexdigest(content).encode(), content[1:]):
        raise DamagedCheckpoint(f"{path}: the file's {len(data)} bytes do not match its checksum")
    try:
        return msgspec.json.decode(content, type=kind)
    except msgspec.ValidationError as error:
        raise DamagedCheckpoint(f"{path}: the file is not a {kind.__name__}: {error}") from None
