"""The memory layout of a snapshot shard, which is one rank's part of a snapshot.

Parameters and optimizer state are saved as *regions*: ranges of their flattened tensors. A region
has the same name on whichever rank it is stored, so any number of replicas can load a snapshot.
Each rank reads the elements that it owns from the shards of the ranks that saved them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol

import msgspec
import torch
from torch import Tensor

from everstep.elastic.protocol.messages import StepDone

ALIGNMENT = 64
BULKY_BYTES = 1 << 16
SEGMENT_BYTES = 16 << 20
WEIGHT = "weight"
"""The kind of state that the optimizer updates. In mixed precision, that is the master weight."""
EDITED = "clipped weight"
"""The model's own weight. A snapshot has only the ranges that a cast would not restore."""


class Form(msgspec.Struct, frozen=True, array_like=True):
    """The dtype, device type, shape and strides with which to allocate a saved tensor on restore.

    If `shape` and `strides` are not set, they are those of the model parameter that the tensor
    belongs to.
    """

    dtype: str
    is_cuda: bool
    shape: tuple[int, ...] | None = None
    strides: tuple[int, ...] = ()

    @property
    def torch_dtype(self) -> torch.dtype:
        """The tensor's dtype as a torch object."""
        dtype: torch.dtype = getattr(torch, self.dtype.removeprefix("torch."))
        return dtype


class Region(NamedTuple):
    """A contiguous slice of a flattened weight or optimizer state tensor.

    `parameter` names the parameter, and `kind` says which of its tensors this is. `values` is the
    slice, which begins at element `start`.
    """

    parameter: str
    kind: str
    form: Form
    start: int
    values: Tensor


class Source(Protocol):
    """A snapshot that is being loaded."""

    def forms(self, parameter: str) -> dict[str, Form]:
        """Return the dtype and layout of each of a parameter's tensors in the snapshot."""

    def read(self, regions: Sequence[Region]) -> None:
        """Copy weights and optimizer state from the snapshot into the tensor slices `regions`."""

    def differing(self, regions: Sequence[Region]) -> list[Region]:
        """Return the `regions` that were not read, or lack the bits that were read for them."""


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """Where a snapshot shard stores a range of a tensor: `count` elements from byte `offset`."""

    parameter: str
    kind: str
    form: Form
    start: int
    count: int
    offset: int


class Index(msgspec.Struct, frozen=True):
    """A snapshot shard's table of contents, plus small state such as counters and random states."""

    position: str
    """The rank's position within its replica. Ranks with equal positions have the same `values`."""
    entries: msgspec.Raw
    """The shard's table of contents, as an encoded list of Entry. It is encoded only once, because
    it is the same in every step."""
    values: bytes
    """Counters, random states, buffers and the like, as `torch.save` writes them."""
    unreported: tuple[StepDone, ...]
    """The steps up to the snapshot's step that had not been reported to the controller."""
    owes_checkpoint: bool
    """Whether an asynchronous save was under way, which a failure would cut short."""
    bulky: tuple[Entry, ...] = ()
    """The tensors that are too large for `values`, and are stored after the regions."""
    save_seconds: float = 0.0
    """The time for which a save blocked training after this step, which the next step reports."""


def lay_out(regions: Sequence[Region], offset: int = 0) -> tuple[list[Entry], int]:
    """Return each tensor range's location in a snapshot shard, and the shard's size in bytes."""
    entries = []
    for parameter, kind, form, start, values in regions:
        entries.append(Entry(parameter, kind, form, start, values.numel(), offset))
        offset += _padded_bytes(values)
    return entries, max(offset, ALIGNMENT)


def is_bulky(tensor: Tensor) -> bool:
    """Return whether a buffer, or a tensor of a script's own state, is too large for the index."""
    return type(tensor) is Tensor and tensor.numel() * tensor.itemsize >= BULKY_BYTES


def lay_out_bulky(tensors: dict[str, Tensor], offset: int) -> tuple[list[Entry], int]:
    """Return the locations of whole tensors from byte `offset` on, and the shard's size."""
    forms = {name: Form(str(it.dtype), False, tuple(it.shape)) for name, it in tensors.items()}
    return lay_out([Region(name, "", forms[name], 0, it) for name, it in tensors.items()], offset)


def view_of(entry: Entry, memory: Tensor) -> Tensor:
    """Return a view of one saved tensor range (`Entry`) in the `memory` of its snapshot shard."""
    dtype = entry.form.torch_dtype
    return memory[entry.offset : entry.offset + entry.count * dtype.itemsize].view(dtype)


def in_segments(tensors: Iterable[Tensor]) -> list[list[Tensor]]:
    """Split and group a shard's flat tensors by the 16 MiB segment in which `lay_out` puts them."""
    segments: dict[int, list[Tensor]] = {}
    offset = 0
    for tensor in tensors:
        done = 0
        size = tensor.itemsize
        while done < tensor.numel():
            number, used = divmod(offset + done * size, SEGMENT_BYTES)
            part = tensor[done : done + (SEGMENT_BYTES - used) // size]
            segments.setdefault(number, []).append(part)
            done += part.numel()
        offset += _padded_bytes(tensor)
    return list(segments.values())


def _padded_bytes(tensor: Tensor) -> int:
    return -(-tensor.nbytes // ALIGNMENT) * ALIGNMENT


def divide(sizes: Sequence[int], part: int, parts: int) -> Iterator[range]:
    """Split tensors evenly among `parts` ranks, and yield rank `part`'s range of each tensor.

    The ranks hold identical copies, so each saves only its own ranges. `sizes` are the tensors'
    sizes. The tensors are split as if they were concatenated, which keeps the number of ranges per
    rank small.
    """
    total = sum(sizes)
    begin = total * part // parts
    end = total * (part + 1) // parts
    for size in sizes:
        yield range(max(begin, 0), min(end, size))
        begin = begin - size
        end = end - size
