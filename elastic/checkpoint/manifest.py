"""The manifest and indexes of a checkpoint: which bytes of which files hold each tensor.

A checkpoint is a directory. Each worker writes one data file, its checkpoint shard
(`ntp.uneven.layout.checkpoint_shards`), and a `ShardIndex` that locates each chunk in that file.
The `Manifest` is written once all shards exist, and only then is the directory a checkpoint.

Indexes and the manifest are JSON objects whose first key, ``checksum``, covers the bytes after it.
The manifest also has the checksums of all other files. So every byte of a checkpoint is covered,
and a truncated file or a single flipped bit is detected.

Checksums are 64-bit XXH3 in 16 hexadecimal digits, as ``xxhsum -H3 FILE`` prints them.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from typing import Any, NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace
from xxhash import xxh3_64_hexdigest

from everstep.health.events import DeviceId
from everstep.ntp.layout.atoms import Axis
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef
from everstep.ntp.layout.model_metadata import ModelMetadata
from everstep.ntp.layout.ranges import Range
from everstep.ntp.layout.stages import copied_names, stage_chunks, stage_specs

FORMAT = 5
"""The newest checkpoint format that this code reads, which adds `frozen` tensors. A checkpoint is
written in the oldest format that can hold it, so that earlier versions can read it."""
OVERFLOWS_FORMAT = 4
"""The checkpoint format in which `loss_scale` may also count the steps that overflowed."""
GENERAL_FORMAT = 3
"""The checkpoint format that allows sharding axes of any name, tensors that are blocks or buffers,
chunks that are any rectangular slice of their tensor, and `next_sample`."""
PLAIN_FORMAT = 2
"""The manifest format for plain GPTs, whose chunks are whole sharding units (atoms). Format 1
differs only in its digest of the weights."""

MANIFEST = "manifest.json"
TORCH_METADATA = ".metadata"
"""The file that `torch.distributed.checkpoint` reads first."""

_FOLDER = re.compile(r"step-(\d{9,})-g(\d+)")


class DamagedCheckpoint(ValueError):
    """A checkpoint file is missing, or differs from what was written."""


class NewerFormat(ValueError):
    """A checkpoint was written by a newer version, in a format that this one cannot read."""


class StateKind(StrEnum):
    """The kinds of state saved for each parameter, in the order of `ShardState.persistent`."""

    MASTER = "master"
    FIRST_MOMENT = "first_moment"
    SECOND_MOMENT = "second_moment"

    def of(self, name: str) -> str:
        """Return the checkpoint key of this kind of state for the parameter `name`."""
        return f"{self}.{name}"


class Tier(StrEnum):
    """The storage of a checkpoint: the nodes' local disks, or the location that all nodes share."""

    LOCAL = "local"
    SHARED = "shared"


class CheckpointId(NamedTuple):
    """A checkpoint's ID: its last committed step, and the recovery generation that saved it."""

    step: int
    generation: int

    @property
    def folder(self) -> str:
        """The name of the checkpoint's directory under its location."""
        return f"step-{self.step:09}-g{self.generation}"

    def precedes(self, other: CheckpointId) -> bool:
        """Return whether this checkpoint is older than `other`, in the order of `newest_first`."""
        return (self.generation, self.step) < (other.generation, other.step)


INITIAL = CheckpointId(-1, 0)
"""The pseudo-checkpoint of the state before the first step. It has no directory, because the seed
determines that state."""


def checkpoint_id(folder: str) -> CheckpointId | None:
    """Parse a directory name, or return None if it is not the name of a checkpoint."""
    match = _FOLDER.fullmatch(folder)
    found = match and CheckpointId(int(match[1]), int(match[2]))
    return found if found and found.folder == folder else None


def shard_file(stage: int, writer: SlotRef) -> str:
    """Return the file name of the checkpoint shard of one pipeline stage, replica and TP rank."""
    return f"s{stage}-r{writer.replica}-t{writer.slot}.distcp"


def index_file(shard: str) -> str:
    """Return the name or path of a checkpoint shard's index file."""
    return shard.removesuffix(".distcp") + ".json"


def newest_first(ids: Iterable[CheckpointId]) -> list[CheckpointId]:
    """Sort checkpoints in the order in which a job should try to resume from them.

    The recovery generation is compared first, because it only grows. A later generation may have
    resumed from an older step, and checkpoints saved beyond that step belong to an abandoned
    history.
    """
    return sorted(
        ids, key=lambda checkpoint: (checkpoint.generation, checkpoint.step), reverse=True
    )


def surplus(
    ids: Iterable[CheckpointId], keep: int, keep_every: int | None = None
) -> tuple[CheckpointId, ...]:
    """Return the checkpoints that may be deleted.

    The `keep` newest checkpoints are kept. With `keep_every`, so is the first checkpoint after each
    multiple of that many committed steps.
    """
    newest = newest_first(ids)
    milestones: dict[int, CheckpointId] = {}
    if keep_every is not None:
        for checkpoint in sorted(newest):
            milestones.setdefault((checkpoint.step + 1) // keep_every, checkpoint)
        milestones.pop(0, None)
    return tuple(
        checkpoint for checkpoint in newest[keep:] if checkpoint not in milestones.values()
    )


class FileRecord(msgspec.Struct, frozen=True):
    """The name, size in bytes and checksum of a checkpoint file as it was written."""

    name: str
    size: int
    checksum: str


def file_record(name: str, data: bytes) -> FileRecord:
    """Return the name, size and checksum of a file that contains `data`."""
    return FileRecord(name, len(data), xxh3_64_hexdigest(data))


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


class TensorRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A model parameter, as the manifest lists it."""

    name: str
    shape: tuple[int, ...]
    """The global shape, with the dimension that counts sharding units (atoms) split out."""
    axis: Axis | None
    """The axis along which the parameter is sharded, or None if it is replicated."""
    atom_dim: int
    """The dimension that counts sharding units (atoms), or -1 if the parameter is replicated."""
    stage: int
    """The pipeline stage whose ranks save the parameter."""
    frozen: bool = False
    """Whether the parameter is frozen, and so has no Adam moments. Written only if true."""

    @property
    def kinds(self) -> tuple[StateKind, ...]:
        """The kinds of state that are saved for this parameter."""
        return (StateKind.MASTER,) if self.frozen else tuple(StateKind)


class PendingRerunRecord(msgspec.Struct, frozen=True, array_like=True):
    """A step with a suspicious result, which must be rerun on other GPUs when the job resumes.

    The job ended because it had no other GPUs for the rerun. `kind` says what was suspicious
    (`elastic.protocol.anomalies`), and `devices` are the GPUs that computed the result.
    """

    step: int
    kind: str
    devices: tuple[DeviceId, ...]


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """The description of a checkpoint, whose presence marks the directory as complete."""

    format: int = PLAIN_FORMAT
    job: str
    step: int
    generation: int
    settings: dict[str, Any]
    """The settings that determine the training result, with their values."""
    settings_digest: str
    layout: ParallelLayout
    stages: int
    chunks: int
    """The number of model chunks (virtual stages) in each pipeline stage."""
    tensors: tuple[TensorRecord, ...]
    weights_digest: str | None = None
    """The digest of the weights after `step`, if it is known."""
    loss_scale: tuple[int | float, ...] | None = None
    """The state of the loss scaler, if the job has one."""
    left_out: tuple[Range, ...] = ()
    """The indices of the global batches that training skips."""
    pending_rerun: PendingRerunRecord | None = msgspec.field(default=None, name="unsettled")
    """The step with a suspicious result, such as a NaN, that the job must rerun when it resumes."""
    versions: dict[str, str] = {}
    """The versions of torch and megatron-core."""
    files: tuple[FileRecord, ...] = ()
    """All other files in the directory. On a node's local disk, these are only the files that this
    node wrote (`elastic.checkpoint.node_local`)."""
    next_sample: int | msgspec.UnsetType = msgspec.UNSET
    """The index of the first sample after `step`, if any step has deferred samples to a later one.
    """

    @property
    def id(self) -> CheckpointId:
        """The checkpoint's step, and the recovery generation that saved it."""
        return CheckpointId(self.step, self.generation)

    @property
    def position(self) -> int | None:
        """The index of the first sample after the checkpoint (`next_sample`), or None if unset.

        Manifest format 2 has no such field, so the file omits it instead of storing None.
        """
        return None if self.next_sample is msgspec.UNSET else self.next_sample

    @property
    def size(self) -> int:
        """The total size of the listed files, in bytes."""
        return sum(file.size for file in self.files)

    def shard_names(self, stages: Iterable[int] | None = None) -> tuple[str, ...]:
        """Return the file names of the checkpoint shards of `stages`, by default of all stages."""
        return tuple(
            shard_file(stage, slot)
            for stage in (range(self.stages) if stages is None else sorted(stages))
            for slot in self.layout.slots()
        )

    @property
    def present_shards(self) -> tuple[str, ...]:
        """The names of the checkpoint shards that are among `files`, in order."""
        names = {file.name for file in self.files}
        return tuple(shard for shard in self.shard_names() if shard in names)


def saved_tensors(
    model: ModelMetadata, stages: int, chunks: int, sequence_parallel: bool
) -> tuple[TensorRecord, ...]:
    """List a model's parameters with the pipeline stage that saves each.

    The first stage saves a tied parameter.
    """
    return tuple(
        TensorRecord(spec.name, spec.shape, spec.axis, spec.atom_dim, stage, spec.is_frozen)
        for stage in range(stages)
        for parts in (stage_chunks(model.layers, stages, stage, chunks),)
        for spec in stage_specs(model, parts, sequence_parallel)
        if spec.name not in copied_names(model, parts)
    )


def differences(saved: Sequence[TensorRecord], wanted: Sequence[TensorRecord]) -> tuple[str, ...]:
    """Describe how the parameters of a checkpoint differ from a model's, one line for each.

    The result is empty if the model can be restored from the checkpoint. Pipeline stages may
    differ.
    """
    ours = {record.name: record.shape for record in saved}
    theirs = {record.name: record.shape for record in wanted}
    trained = {record.name for record in wanted if not record.frozen}
    return tuple(
        f"{name}: {ours.get(name, 'absent')} in the checkpoint, {theirs.get(name, 'absent')} in "
        "the model"
        for name in {**ours, **theirs}
        if ours.get(name) != theirs.get(name)
    ) + tuple(
        f"{record.name}: frozen in the checkpoint, trained in the model"
        for record in saved
        if record.frozen and record.name in trained
    )


def uncovered(tensors: Sequence[TensorRecord], chunks: Iterable[ChunkRecord]) -> tuple[str, ...]:
    """Describe each tensor that the chunks of a checkpoint do not cover exactly once."""
    found: dict[str, list[ChunkRecord]] = defaultdict(list)
    for chunk in chunks:
        found[chunk.tensor].append(chunk)
    problems: list[str] = []
    for tensor in tensors:
        for kind in tensor.kinds:
            parts = found.pop(name := kind.of(tensor.name), [])
            if not _cover_once(parts, tensor.shape):
                parts.sort(key=lambda part: part.offsets)
                problems.append(
                    f"{name} has shape {tensor.shape}, but its chunks are "
                    f"{', '.join(map(str, parts)) or 'none'}"
                )
    return (*problems, *(f"{name} is not a tensor of the model" for name in found))


def _cover_once(chunks: Iterable[ChunkRecord], shape: tuple[int, ...]) -> bool:
    """Return whether each element of a tensor is in exactly one of the chunks.

    By inclusion and exclusion, a box is a signed sum of the orthants that begin at its corners. The
    chunks add up to the tensor if all corners cancel except the origin.
    """
    corners: defaultdict[tuple[int, ...], int] = defaultdict(int)
    for chunk in chunks:
        if len(chunk.sizes) != len(shape) or min(chunk.sizes) < 1:
            return False
        signed = [(chunk.offsets, 1)]
        for dim, (at, size) in enumerate(zip(chunk.offsets, chunk.sizes, strict=True)):
            if at + size != shape[dim]:
                signed += [((*of[:dim], at + size, *of[dim + 1 :]), -sign) for of, sign in signed]
        for corner, sign in signed:
            corners[corner] += sign
    return corners.pop((0,) * len(shape), 0) == 1 and not any(corners.values())


Record = TypeVar("Record", Manifest, ShardIndex)


def encode(record: Manifest | ShardIndex) -> bytes:
    """Encode a manifest or an index as the bytes of its file."""
    return _with_checksum(msgspec.json.encode(record))


def decode(data: bytes, kind: type[Record]) -> Record:
    """Decode the bytes that `encode` produced.

    Raises DamagedCheckpoint if even one bit has changed, and NewerFormat for a manifest that a
    newer version wrote.
    """
    content = b"{" + data[len(_with_checksum(b"{")) :]
    if _with_checksum(content) != data:
        raise DamagedCheckpoint(f"the file's {len(data)} bytes do not match its checksum")
    if kind is Manifest:
        written = _FORMATS.decode(content).format
        if written > FORMAT:
            raise NewerFormat(
                f"the checkpoint has format {written}, but this version of everstep reads only "
                f"formats up to {FORMAT}"
            )
    try:
        record: Record = _DECODERS[kind].decode(content)
    except msgspec.ValidationError as error:
        raise DamagedCheckpoint(f"the file is not a valid {kind.__name__}: {error}") from None
    if isinstance(record, Manifest) and record.format < PLAIN_FORMAT:
        return replace(record, weights_digest=None)
    return record


class _Format(msgspec.Struct):
    format: int


# Created at import, because msgspec crashes if two threads race to decode a type for the first
# time.
_FORMATS = msgspec.json.Decoder(_Format)
_DECODERS: Mapping[type, msgspec.json.Decoder[Any]] = {
    kind: msgspec.json.Decoder(kind) for kind in (Manifest, ShardIndex)
}


def _with_checksum(content: bytes) -> bytes:
    """Insert the checksum of a JSON object's bytes as its first key."""
    return b'{"checksum":"%s",%s' % (xxh3_64_hexdigest(content).encode(), content[1:])
