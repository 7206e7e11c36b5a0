"""Reads a rank's state from a snapshot, which any number of ranks may have written."""

from __future__ import annotations

import io
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, Protocol

import msgspec
import torch
from torch import Tensor

from everstep.ntp.layout.ranges import Range, subtract
from everstep.trainer.features.snapshots.shards.checksums import checksums
from everstep.trainer.features.snapshots.shards.snapshot_layout import (
    ALIGNMENT,
    EDITED,
    Entry,
    Form,
    Index,
    Region,
)

BATCH_BYTES = 16 << 20
"""The number of bytes that are read into host memory at a time."""


class SnapshotMismatch(RuntimeError):
    """Raised when a snapshot does not match the model that the script has built."""


class Reader(Protocol):
    """Read access to a snapshot, as `elastic.snapshots.client.SnapshotReader` provides it."""

    @property
    def world_size(self) -> int:
        """The number of ranks that wrote the snapshot."""

    def index(self, rank: int) -> bytes:
        """Return the encoded table of contents of a rank's snapshot shard."""

    def read(self, rank: int, ranges: Sequence[tuple[int, memoryview]]) -> None:
        """Fill each view with the bytes of a rank's snapshot shard, from the view's offset."""


class _Segment(NamedTuple):
    """The bytes of a shard from `offset` on, for the elements of a tensor from `start` on."""

    offset: int
    into: Tensor
    name: tuple[str, str]
    """The tensor's parameter and kind."""
    start: int


class Restore:
    """The loader of the snapshot in `reader`, for `rank` in a world of `world_size` ranks.

    It opens the snapshot shards of the nearest ranks first, and stops when it has found all state.
    If the world size is unchanged, a rank normally opens only its own shard (`broadcasts`).
    """

    def __init__(self, reader: Reader, rank: int, world_size: int) -> None:
        self._reader = reader
        self.is_resized = reader.world_size != world_size
        self._share = range(rank, reader.world_size, world_size)
        middle = (rank + 0.5) * reader.world_size / world_size - 0.5
        if rank == world_size - 1:
            # Only the index of the last rank has the losses of steps that are not yet reported.
            middle = reader.world_size - 1
        self._unopened = iter(sorted(range(reader.world_size), key=lambda r: abs(r - middle)))
        self._indexes: dict[int, Index] = {}
        self._entries: defaultdict[str, list[tuple[int, Entry]]] = defaultdict(list)
        self._read: dict[tuple[str, str], dict[range, int]] = {}
        """For each parameter and kind, the checksums of the saved elements that were last read."""

    def index_at(self, position: str) -> Index:
        """Return the table of contents of the snapshot shard that a rank at `position` saved.

        `position` is a rank's model-parallel coordinates. If several ranks match, the one closest
        to this rank is used.
        """
        while not (found := [it for it in self._indexes.values() if it.position == position]):
            self._open_next(f"a rank at {position}")
        return found[0]

    def share_of_values(self) -> Iterator[tuple[str, dict[str, Any], dict[str, Tensor]]]:
        """Yield the position and `values_of` of some shards. All ranks together get each once."""
        for rank in self._share:
            index = msgspec.msgpack.decode(self._reader.index(rank), type=Index)
            yield index.position, *self._values_in(rank, index)

    def values_at(self, position: str) -> Iterator[dict[str, Any]]:
        """Yield the CPU state, such as data loader positions, that the ranks at `position` saved.

        `position` is a prefix of a rank's model-parallel coordinates. The ranks closest to this one
        come first.
        """
        for index in self._nearest_first():
            if index.position.startswith(position):
                yield self.values_of(index)[0]

    def values_of(self, index: Index) -> tuple[dict[str, Any], dict[str, Tensor]]:
        """Return the host-side state and the small tensors stored in a snapshot shard's index."""
        rank = next(rank for rank, opened in self._indexes.items() if opened is index)
        return self._values_in(rank, index)

    def _values_in(self, rank: int, index: Index) -> tuple[dict[str, Any], dict[str, Tensor]]:
        values, tensors = torch.load(io.BytesIO(index.values), weights_only=True)
        for entry in index.bulky:
            whole = torch.empty(entry.form.shape or (), dtype=entry.form.torch_dtype, device="cpu")
            self._reader.read(rank, [(entry.offset, whole.view(-1).view(torch.uint8).numpy().data)])
            tensors[entry.parameter] = whole
        return values, tensors

    def forms(self, parameter: str) -> dict[str, Form]:
        """Return the dtype and layout of each of a parameter's tensors in the snapshot."""
        while not self._entries[parameter]:
            self._open_next(parameter)
        return {entry.kind: entry.form for _, entry in self._entries[parameter]}

    def read(self, regions: Sequence[Region]) -> None:
        """Load the given slices of weights and optimizer state from the snapshot, in place."""
        pieces: defaultdict[int, list[_Segment]] = defaultdict(list)
        for region in regions:
            self._read[region.parameter, region.kind] = {}
            for rank, piece in self._segments_of(region):
                pieces[rank].append(piece)
        # New pages would cost more than the transfer, so all batches pass through one buffer.
        has_gpu = any(region.values.is_cuda for region in regions)
        buffer = torch.empty(BATCH_BYTES, dtype=torch.uint8, device="cpu", pin_memory=has_gpu)
        for rank, some in pieces.items():
            for batch in _batches(some):
                self._read_batch(rank, batch, buffer)

    def differing(self, regions: Sequence[Region]) -> list[Region]:
        """Return the `regions` that were not read, or lack the bits that were read for them."""
        saved = [self._read.get((region.parameter, region.kind), {}) for region in regions]
        live = checksums(
            ((number, part), region.values[part.start - region.start : part.stop - region.start])
            for number, region in enumerate(regions)
            for part in saved[number]
        )
        return [
            region
            for number, region in enumerate(regions)
            if (region.kind != EDITED and sum(map(len, saved[number])) != len(region.values))
            or any(live[number, part] != checksum for part, checksum in saved[number].items())
        ]

    def _read_batch(self, rank: int, batch: Sequence[_Segment], buffer: Tensor) -> None:
        runs: list[range] = []
        for offset, into, *_ in batch:
            # Neighbors are read as one range, whose blocks arrive without a further copy.
            is_next = runs and offset < runs[-1].stop + ALIGNMENT
            run = runs.pop() if is_next else range(offset, offset)
            runs.append(range(run.start, max(run.stop, offset + into.nbytes)))
        memory = buffer.numpy().data
        base = batch[0].offset // BATCH_BYTES * BATCH_BYTES
        self._reader.read(rank, [(r.start, memory[r.start - base : r.stop - base]) for r in runs])
        arrived = {}
        for offset, into, name, start in batch:
            saved = buffer.narrow(0, offset - base, into.nbytes).view(into.dtype).to(into.device)
            into.copy_(saved)
            arrived[name, range(start, start + len(into))] = saved
        for (name, elements), checksum in checksums(arrived.items()).items():
            self._read[name][elements] = checksum

    def _nearest_first(self) -> Iterator[Index]:
        for number in range(self._reader.world_size):
            if number == len(self._indexes):
                self._open_next("a rank")
            yield list(self._indexes.values())[number]

    def _segments_of(self, region: Region) -> Iterator[tuple[int, _Segment]]:
        whole = Range(region.start, region.start + region.values.numel())
        missing = [whole] if whole.stop > whole.start else []
        seen = 0
        entries = self._entries[region.parameter]
        # Edited ranges are in the same shards as their master weights, which were read before.
        while missing and (seen < len(entries) or region.kind != EDITED):
            if seen == len(entries):
                self._open_next(f"{region.kind} of {region.parameter}, elements {missing[0]}")
                continue
            rank, entry = entries[seen]
            seen += 1
            if (entry.kind, entry.form.dtype) != (region.kind, region.form.dtype):
                continue
            held = Range(entry.start, entry.start + entry.count)
            for gap in missing:
                start = max(gap.start, held.start)
                stop = min(gap.stop, held.stop)
                if start < stop:
                    offset = entry.offset + (start - held.start) * region.values.itemsize
                    into = region.values[start - whole.start : stop - whole.start]
                    yield rank, _Segment(offset, into, (region.parameter, region.kind), start)
            missing = [rest for gap in missing for rest in subtract(gap, [held])]

    def _open_next(self, wanted: str) -> None:
        rank = next(self._unopened, None)
        if rank is None:
            raise SnapshotMismatch(
                f"The snapshot lacks {wanted}. The script must build the model that was saved, "
                "with the same parallelism and optimizer."
            )
        index = msgspec.msgpack.decode(self._reader.index(rank), type=Index)
        self._indexes[rank] = index
        for entry in msgspec.msgpack.decode(index.entries, type=list[Entry]):
            self._entries[entry.parameter].append((rank, entry))


def _batches(pieces: Sequence[_Segment]) -> Iterator[list[_Segment]]:
    """Cut a shard's pieces at the multiples of BATCH_BYTES, so that no block is fetched twice."""
    batches: defaultdict[int, list[_Segment]] = defaultdict(list)
    for offset, into, name, first in sorted(pieces, key=lambda piece: piece.offset):
        done = 0
        while done < len(into):
            start = offset + done * into.itemsize
            part = into[done : done + (BATCH_BYTES - start % BATCH_BYTES) // into.itemsize]
            batches[start // BATCH_BYTES].append(_Segment(start, part, name, first + done))
            done += len(part)
    return iter(batches.values())
