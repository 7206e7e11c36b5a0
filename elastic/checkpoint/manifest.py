"""The records of a checkpoint: what it holds, in which bytes of which files, with checksums.

A checkpoint is a folder of files. Each slot writes one, its *share*
(`ntp.layout.checkpoint_shards`), and beside it a `ShardIndex` that says where each region lies in
it. When all shares are there, the `Manifest` is written, and only then is the folder a checkpoint.

Index and manifest are JSON whose first key, ``checksum``, is that of all bytes behind it; the
manifest has checksums of all other files. So each byte of a checkpoint is covered, and a file that
was cut, or of which one bit has changed, is never taken for a whole one.

Checksums are XXH3 with 64 bits, as 16 hexadecimal digits; ``xxhsum -H3 FILE`` prints the same.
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
"""The newest version of the format that this code reads. Its tensors may be `frozen`. A checkpoint
has the oldest format that suffices, so that earlier versions read it."""
OVERFLOWS_FORMAT = 4
"""The `loss_scale` may also count the steps that overflowed."""
GENERAL_FORMAT = 3
"""Axes may have any name, tensors may be blocks or buffers, a region may be any box of its tensor,
and there may be a `next_sample`."""
PLAIN_FORMAT = 2
"""Plain GPTs in regions of whole atoms. Format 1 differs only in its digest of the weights."""

MANIFEST = "manifest.json"
TORCH_METADATA = ".metadata"
"""What torch's own reader begins with."""

_FOLDER = re.compile(r"step-(\d{9,})-g(\d+)")


class DamagedCheckpoint(ValueError):
    """A file of a checkpoint is missing, or is not what was written."""


class NewerFormat(ValueError):
    """A checkpoint was written by a newer version, in a format that this one cannot read."""


class StateKind(StrEnum):
    """What is saved of each parameter, in the order of `ShardState.persistent`."""

    MASTER = "master"
    FIRST_MOMENT = "first_moment"
    SECOND_MOMENT = "second_moment"

    def of(self, name: str) -> str:
        """Name in a checkpoint of this kind of state of the parameter `name`."""
        return f"{self}.{name}"


class Tier(StrEnum):
    """Where a checkpoint is: on the disks of the nodes that wrote it, or at the location that all
    of them reach."""

    LOCAL = "local"
    SHARED = "shared"


class CheckpointId(NamedTuple):
    """The last committed step that is in a checkpoint, and the generation that saved it."""

    step: int
    generation: int

    @property
    def folder(self) -> str:
        """Name of the checkpoint's folder under its location."""
        return f"step-{self.step:09}-g{self.generation}"

    def precedes(self, other: CheckpointId) -> bool:
        """Whether it is older, in the order of `newest_first`."""
        return (self.generation, self.step) < (other.generation, other.step)


INITIAL = CheckpointId(-1, 0)
"""The state before the first step. It has no folder, as it follows from the seed."""


def checkpoint_id(folder: str) -> CheckpointId | None:
    """What a folder's name says; None if it is not the name of a checkpoint."""
    match = _FOLDER.fullmatch(folder)
    found = match and CheckpointId(int(match[1]), int(match[2]))
    return found if found and found.folder == folder else None


def share_file(stage: int, writer: SlotRef) -> str:
    """Name of the file with the share of a slot in `stage`."""
    return f"s{stage}-r{writer.replica}-t{writer.slot}.distcp"


def index_file(share: str) -> str:
    """Name, or path, of the index beside a share's file."""
    return share.removesuffix(".distcp") + ".json"


def newest_first(ids: Iterable[CheckpointId]) -> list[CheckpointId]:
    """In the order in which a job should go back to them.

    The generation counts first: it only grows, and a later one may have gone on from an older step.
    What was saved beyond that step before belongs to a history that was given up.
    """
    return sorted(ids, key=lambda each: (each.generation, each.step), reverse=True)


def surplus(
    ids: Iterable[CheckpointId], keep: int, keep_every: int | None = None
) -> tuple[CheckpointId, ...]:
    """Which checkpoints may go: all but the `keep` newest, and but the first after each
    `keep_every` committed steps, where that is given."""
    newest = newest_first(ids)
    milestones: dict[int, CheckpointId] = {}
    if keep_every is not None:
        for each in sorted(newest):
            milestones.setdefault((each.step + 1) // keep_every, each)
        milestones.pop(0, None)
    return tuple(each for each in newest[keep:] if each not in milestones.values())


class FileRecord(msgspec.Struct, frozen=True):
    """A file as it was written: its name in the folder, its size in bytes, and its checksum."""

    name: str
    size: int
    checksum: str


def file_record(name: str, data: bytes) -> FileRecord:
    """The record of a file with these bytes."""
    return FileRecord(name, len(data), xxh3_64_hexdigest(data))


class ChunkRecord(msgspec.Struct, frozen=True, array_like=True):
    """A part of a tensor, and the bytes of a file that hold it, saved with torch.save.

    ``offsets`` and ``sizes`` are those of the part in the global tensor, by dimension; ``begin``
    and ``length`` those of its bytes in the file.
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
    """The file with a share, and its regions, which fill the file in this order."""

    file: FileRecord
    chunks: tuple[ChunkRecord, ...] = msgspec.field(name="regions")


class TensorRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A parameter of the model: its shape with the atom dimension split out, and the pipeline
    stage whose slots save it. ``axis`` is None, and ``atom_dim`` -1, for a replicated one. A
    ``frozen`` one is saved without moments; the field is not written for others."""

    name: str
    shape: tuple[int, ...]
    axis: Axis | None
    atom_dim: int
    stage: int
    frozen: bool = False

    @property
    def kinds(self) -> tuple[StateKind, ...]:
        """What is saved of it."""
        return (StateKind.MASTER,) if self.frozen else tuple(StateKind)


class PendingRerunRecord(msgspec.Struct, frozen=True, array_like=True):
    """A job ended because the result of `step` is not believed, for that `kind` of reason
    (`elastic.protocol.anomalies`), and no others could repeat what these `devices` computed."""

    step: int
    kind: str
    devices: tuple[DeviceId, ...]


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """What makes a folder a checkpoint.

    ``settings`` are those that change the mathematics, with their values. ``chunks`` counts those
    of each pipeline stage. ``versions`` are those of torch and megatron-core. ``weights_digest`` is
    that of the step, where it is known. ``loss_scale`` is the trainer's, if it has one.
    ``left_out`` are the data steps that no step takes, and ``unsettled`` is what the next run of
    the job has to find out. ``files`` are all others in the folder; on the disk of a node, they
    have only what this node wrote (`elastic.checkpoint.node_local`). ``next_sample`` is the number
    of the first sample behind the step, if steps have left some to later ones.
    """

    format: int = PLAIN_FORMAT
    job: str
    step: int
    generation: int
    settings: dict[str, Any]
    settings_digest: str
    layout: ParallelLayout
    stages: int
    chunks: int
    tensors: tuple[TensorRecord, ...]
    weights_digest: str | None = None
    loss_scale: tuple[int | float, ...] | None = None
    left_out: tuple[Range, ...] = ()
    unsettled: PendingRerunRecord | None = None
    versions: dict[str, str] = {}
    files: tuple[FileRecord, ...] = ()
    next_sample: int | msgspec.UnsetType = msgspec.UNSET

    @property
    def id(self) -> CheckpointId:
        """Step and generation."""
        return CheckpointId(self.step, self.generation)

    @property
    def position(self) -> int | None:
        """`next_sample`, or None. It is not written at all then, as format 2 has no such field."""
        return None if self.next_sample is msgspec.UNSET else self.next_sample

    @property
    def size(self) -> int:
        """Bytes of all files that it names."""
        return sum(file.size for file in self.files)

    def shares(self, stages: Iterable[int] | None = None) -> tuple[str, ...]:
        """Names of the files with the shares of `stages`; of all, for None."""
        return tuple(
            share_file(stage, slot)
            for stage in (range(self.stages) if stages is None else sorted(stages))
            for slot in self.layout.slots()
        )

    @property
    def present_shares(self) -> tuple[str, ...]:
        """Names of the shares that are among its files, in order."""
        names = {file.name for file in self.files}
        return tuple(share for share in self.shares() if share in names)


def saved_tensors(
    model: ModelMetadata, stages: int, chunks: int, sequence_parallel: bool
) -> tuple[TensorRecord, ...]:
    """The parameters of a model, each with the stage that saves it: for a tied one, the first."""
    return tuple(
        TensorRecord(spec.name, spec.shape, spec.axis, spec.atom_dim, stage, spec.is_frozen)
        for stage in range(stages)
        for parts in (stage_chunks(model.layers, stages, stage, chunks),)
        for spec in stage_specs(model, parts, sequence_parallel)
        if spec.name not in copied_names(model, parts)
    )


def differences(saved: Sequence[TensorRecord], wanted: Sequence[TensorRecord]) -> tuple[str, ...]:
    """How the parameters of a checkpoint differ from those of a model, one line each; () if the
    model can be restored from it, whatever the stages of either."""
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
    """What is wrong with the regions of a checkpoint, one line for each tensor that they do not
    cover exactly once; () if nothing is."""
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
                    f"{name} has shape {tensor.shape}, and its regions are "
                    f"{', '.join(map(str, parts)) or 'none'}"
                )
    return (*problems, *(f"{name} is no tensor of the model" for name in found))


def _cover_once(chunks: Iterable[ChunkRecord], shape: tuple[int, ...]) -> bool:
    """Whether each element of a tensor is in exactly one of the regions.

    By inclusion and exclusion, a box is a signed sum of the orthants that begin at its corners.
    The regions add up to the tensor if all corners cancel except the origin.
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
    """The bytes of a record's file."""
    return _with_checksum(msgspec.json.encode(record))


def decode(data: bytes, kind: type[Record]) -> Record:
    """The record that `encode` made `data` of.

    Raises DamagedCheckpoint if a single bit has changed, and NewerFormat for a manifest that a
    newer version wrote.
    """
    content = b"{" + data[len(_with_checksum(b"{")) :]
    if _with_checksum(content) != data:
        raise DamagedCheckpoint(
            f"its {len(data)} bytes do not match the checksum that they begin with"
        )
    if kind is Manifest:
        written = _FORMATS.decode(content).format
        if written > FORMAT:
            raise NewerFormat(f"it has format {written}, and this version reads up to {FORMAT}")
    try:
        record: Record = _DECODERS[kind].decode(content)
    except msgspec.ValidationError as error:
        raise DamagedCheckpoint(f"it is no {kind.__name__}: {error}") from None
    if isinstance(record, Manifest) and record.format < PLAIN_FORMAT:
        return replace(record, weights_digest=None)
    return record


class _Format(msgspec.Struct):
    format: int


# Made here, as msgspec crashes where two threads are the first to decode the same type.
_FORMATS = msgspec.json.Decoder(_Format)
_DECODERS: Mapping[type, msgspec.json.Decoder[Any]] = {
    kind: msgspec.json.Decoder(kind) for kind in (Manifest, ShardIndex)
}


def _with_checksum(content: bytes) -> bytes:
    """A JSON object with the checksum of its bytes as its first key."""
    return b'{"checksum":"%s",%s' % (xxh3_64_hexdigest(content).encode(), content[1:])
