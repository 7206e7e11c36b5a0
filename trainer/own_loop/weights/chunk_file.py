"""Writes a TP rank's weights and optimizer state to checkpoint files, and reads them back.

A checkpoint shard is one file of consecutive chunks. A chunk is any rectangular slice of an
unsharded tensor, since an optimizer shard may end within a row. Each chunk has torch.save's format
without the zip container, so `torch.distributed.checkpoint` can read it. The container's CRC32
would double the CPU time of writing, and reading does not need it.

A chunk is read whole and verified before it is used. It has at most `CHUNK_BYTES`, unless it lies
within one unit of sharding, such as an expert. This limit bounds the memory for writing and
reading, and the wasted reads when a rank needs only part of a chunk.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from io import BytesIO
from typing import BinaryIO, NamedTuple

import torch
from xxhash import xxh3_64, xxh3_64_hexdigest

from everstep.elastic.checkpoint.folder import Checkpoint, join, new_file, read_file
from everstep.elastic.checkpoint.manifest import (
    ChunkRecord,
    DamagedCheckpoint,
    FileRecord,
    ShardIndex,
    StateKind,
    decode,
    encode,
    index_file,
)
from everstep.ntp.layout.atoms import EXPERT_BLOCK, TensorSpec
from everstep.ntp.layout.boxes import Box
from everstep.ntp.uneven.model.local_shards import LocalShards, StateBlock

CHUNK_BYTES = 4 << 20


class StateChunk(NamedTuple):
    """The master weights, or one Adam moment, of a rectangular slice (`box`) of a parameter.

    `spec` is the parameter's `TensorSpec.saved`. `values` has the shape of the box. It may be a
    view, with any strides.
    """

    kind: StateKind
    spec: TensorSpec
    box: Box
    values: torch.Tensor

    @property
    def name(self) -> str:
        """The name of the global tensor in a checkpoint."""
        return self.kind.of(self.spec.name)


def held_chunks(shards: LocalShards, persistent: Sequence[torch.Tensor]) -> list[StateChunk]:
    """Return views of a TP rank's master weights and Adam moments, to load a checkpoint into."""
    return of_each_kind(list(as_saved(shards.blocks(persistent[0]))), shards, persistent)


def of_each_kind(
    blocks: Sequence[StateBlock], shards: LocalShards, persistent: Sequence[torch.Tensor]
) -> list[StateChunk]:
    """Return the given slices of master weights, followed by the same slices of the Adam moments.

    Frozen weights have no moments. `persistent` has the rank's flat tensors of master weights and
    of each moment, and `shards` says where each parameter lies in them.
    """
    chunks, starts = [], []
    for kind, of_kind, flat in zip(StateKind, shards.kinds, persistent, strict=True):
        starts.append({e.spec.name: flat.storage_offset() + e.offset for e in of_kind.placements})
        for spec, box, master in blocks:
            if spec.name in starts[-1]:
                at = master.storage_offset() - starts[0][spec.name] + starts[-1][spec.name]
                values = flat.as_strided(box.shape, master.stride(), at)
                chunks.append(StateChunk(kind, spec, box, values))
    return chunks


def as_saved(blocks: Iterable[StateBlock], is_bounded: bool = False) -> Iterator[StateBlock]:
    """Convert slices of this rank's tensors to slices of the tensors that a checkpoint stores.

    A rank may hold a KV group or an expert in several parts, but a checkpoint's tensors have them
    whole. With `is_bounded`, each slice has at most `CHUNK_BYTES`, unless it lies within one unit
    of sharding.
    """
    for block in blocks:
        spec, box, values = block
        if spec.axis is None:
            yield block
            continue
        saved, dim, cut = spec.saved, spec.atom_dim, spec.cut_dim
        atom = first = box.start[dim]
        most = atoms = box.shape[dim]
        if spec.pieces > 1 and (spec.axis == EXPERT_BLOCK or box.shape[cut] < spec.shape[cut]):
            most = 1  # No view joins these atoms into one box of the saved tensor.
        elif is_bounded:
            most = max(1, CHUNK_BYTES * atoms // values.nbytes)
        while left := first + atoms - atom:
            count, within = min(most, left), atom % spec.pieces
            if within or count < spec.pieces:
                count = min(count, spec.pieces - within)
            else:
                count -= count % spec.pieces
            start, shape = list(box.start), list(box.shape)
            start[dim], shape[dim] = atom // spec.pieces, max(1, count // spec.pieces)
            if spec.pieces > 1:
                start[cut] += within * spec.shape[cut]
                shape[cut] *= min(count, spec.pieces)
            part = values.narrow(dim, atom - first, count).view(shape)
            yield StateBlock(saved, Box(tuple(start), tuple(shape)), part)
            atom += count


def write_shard(path: str, chunks: Iterable[StateChunk]) -> FileRecord:
    """Write a checkpoint shard and its index to disk, and return the record of the shard's file.

    Raises OSError, and then leaves no partial file.
    """
    records: list[ChunkRecord] = []
    # torch.save's headers are cached by shape, as one takes far longer to make than a small chunk.
    heads: dict[torch.Size, bytes] = {}
    with new_file(path) as file:
        output = _Checksummed(file)
        for chunk in chunks:
            begin, values = output.begin_chunk(), chunk.values.contiguous()
            if values.shape not in heads:
                heads[values.shape] = _head(values)
            output.write(heads[values.shape])
            output.write(values.view(-1).view(torch.uint8).numpy().data)
            records.append(_record(chunk, begin, output))
    record = FileRecord(path.rpartition("/")[2], output.size, output.whole.hexdigest())
    with new_file(index_file(path)) as file:
        file.write(encode(ShardIndex(record, tuple(records))))
    return record


def read_chunks(
    checkpoint: Checkpoint,
    targets: Sequence[StateChunk],
    advanced: Callable[[], None] = lambda: None,
) -> int:
    """Fill `targets` from a checkpoint saved at any layout, and return the number of bytes read.

    Each chunk that overlaps a target is read once, in file order, and verified before its values
    are used. `advanced` is called after each chunk.

    Raises OSError, or DamagedCheckpoint with the file, chunk and tensor. The targets may then be
    partly filled.
    """
    wanted: dict[str, list[StateChunk]] = defaultdict(list)
    for target in targets:
        wanted[target.name].append(target)
    missing = {name: sum(target.values.numel() for target in wanted[name]) for name in wanted}
    size = 0
    for shard, records in _needed(checkpoint, wanted):
        with _open_shard(checkpoint, shard) as file:
            for record in records:
                values = read_chunk(file, record, shard)
                size += record.length
                advanced()
                for target in wanted[record.tensor]:
                    missing[record.tensor] -= _copy_common(record, values, target)
    for name, elements in missing.items():
        if elements:
            raise DamagedCheckpoint(
                f"{checkpoint.folder}: {elements} elements of {name} are missing from its chunks"
            )
    return size


def read_chunk(file: BinaryIO, record: ChunkRecord, shard: str) -> torch.Tensor:
    """Read the values of a chunk from the file of its checkpoint shard.

    Raises DamagedCheckpoint if the bytes differ from those that were written.
    """
    file.seek(record.begin)
    data = file.read(record.length)
    if len(data) < record.length:
        raise DamagedCheckpoint(
            f"{shard}: chunk {record} has {len(data)} bytes instead of {record.length}, so "
            "the file was truncated"
        )
    if (found := xxh3_64_hexdigest(data)) != record.checksum:
        raise DamagedCheckpoint(
            f"{shard}: chunk {record} has checksum {found} instead of {record.checksum}"
        )
    values = torch.load(BytesIO(data), map_location="cpu", weights_only=True)
    assert isinstance(values, torch.Tensor) and values.shape == record.sizes, record
    return values


def read_index(checkpoint: Checkpoint, shard: str) -> ShardIndex:
    """Read the index of a checkpoint shard.

    Raises DamagedCheckpoint if the index is missing, or does not match the manifest's checksum.
    """
    name = index_file(shard)
    path = join(checkpoint.folder, name)
    try:
        data = read_file(path, checkpoint.opener)
    except FileNotFoundError:
        raise DamagedCheckpoint(f"{path} is missing") from None
    found = xxh3_64_hexdigest(data)
    # A node-local manifest lists only that node's files. Every index also has its own checksum.
    if found != (checksum := checkpoint.checksums.get(name, found)):
        raise DamagedCheckpoint(f"{path} has checksum {found} instead of {checksum}")
    return decode(data, ShardIndex)


def _needed(
    checkpoint: Checkpoint, wanted: Mapping[str, Sequence[StateChunk]]
) -> Iterator[tuple[str, list[ChunkRecord]]]:
    """Yield each checkpoint shard that has data for the tensor slices in `wanted`.

    Each shard comes with the index entries of the chunks that must be read from it.
    """
    names = {chunk.spec.name for chunks in wanted.values() for chunk in chunks}
    manifest = checkpoint.manifest
    stages = {tensor.stage for tensor in manifest.tensors if tensor.name in names}
    for shard in manifest.shard_names(stages):
        records = [
            record
            for record in read_index(checkpoint, shard).chunks
            if any(_common(record, target).size for target in wanted.get(record.tensor, ()))
        ]
        if records:
            yield shard, records


def _open_shard(checkpoint: Checkpoint, shard: str) -> BinaryIO:
    path = join(checkpoint.folder, shard)
    try:
        return checkpoint.opener(path)
    except FileNotFoundError:
        raise DamagedCheckpoint(f"{path} is missing") from None


def _common(record: ChunkRecord, target: StateChunk) -> Box:
    return Box(record.offsets, record.sizes).common(target.box)


def _copy_common(record: ChunkRecord, values: torch.Tensor, target: StateChunk) -> int:
    """Copy the overlap of a saved chunk into `target`, and return the number of elements."""
    box = _common(record, target)
    if box.size:
        overlap = box.slices_in(Box(record.offsets, record.sizes))
        target.values[box.slices_in(target.box)].copy_(values[overlap])
    return box.size


def _record(chunk: StateChunk, begin: int, output: _Checksummed) -> ChunkRecord:
    return ChunkRecord(
        tensor=chunk.name,
        offsets=chunk.box.start,
        sizes=chunk.box.shape,
        dtype=str(chunk.values.dtype).removeprefix("torch."),
        begin=begin,
        length=output.size - begin,
        checksum=output.chunk.hexdigest(),
    )


def _head(values: torch.Tensor) -> bytes:
    """Return the header that torch.save writes for a tensor, which depends on dtype and shape."""
    saved = BytesIO()
    # A view would be saved with its whole storage. The zip format would take twice the CPU time,
    # for its own checksums, and four times the overhead in bytes for a small tensor.
    torch.save(values.clone(), saved, _use_new_zipfile_serialization=False)
    return saved.getvalue()[: -values.nbytes]


class _Checksummed:
    """An output file with running checksums of the whole file and of the current chunk."""

    def __init__(self, file: BinaryIO) -> None:
        self.size = 0
        self.whole = xxh3_64()
        self.chunk = xxh3_64()
        self._file = file

    def begin_chunk(self) -> int:
        """Start the checksum of a new chunk, and return the chunk's offset in the file."""
        self.chunk.reset()
        return self.size

    def write(self, data: bytes | memoryview) -> None:
        """Write `data`, and add it to both checksums."""
        self._file.write(data)
        self.whole.update(data)
        self.chunk.update(data)
        self.size += len(data)
