"""How a rank's share of the state lies in a snapshot.

Parameters and optimizer state are saved as regions of their flattened tensors. A region has the
same name whichever rank holds it, so any number of replicas can load a snapshot: each rank reads
the elements that it owns now from the ranks that owned them before.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import msgspec
import torch
from torch import Tensor

from everstep.elastic.protocol.messages import StepDone

ALIGNMENT = 64
PIECE_BYTES = 16 << 20
WEIGHT = "weight"
"""The kind of the tensor that the optimizer updates: the master weight, in mixed precision."""


class Form(msgspec.Struct, frozen=True, array_like=True):
    """What is needed to make a tensor anew. Without `shape` and `strides`, it has those of its
    parameter."""

    dtype: str
    is_cuda: bool
    shape: tuple[int, ...] | None = None
    strides: tuple[int, ...] = ()

    @property
    def torch_dtype(self) -> torch.dtype:
        """The type of its elements."""
        dtype: torch.dtype = getattr(torch, self.dtype.removeprefix("torch."))
        return dtype


class Region(NamedTuple):
    """The `values` from element `start` on of one `kind` of state of a `parameter`."""

    parameter: str
    kind: str
    form: Form
    start: int
    values: Tensor


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """A region of `count` elements that begins at byte `offset` of a share."""

    parameter: str
    kind: str
    form: Form
    start: int
    count: int
    offset: int


class Index(msgspec.Struct, frozen=True):
    """The table of contents of a share, and all that is too small for regions."""

    position: str
    """The rank's place within its replica. Ranks of equal position have the same `values`."""
    entries: msgspec.Raw
    """A list of Entry. It is encoded once, as it is the same in every step."""
    values: bytes
    """Counters, random states, buffers and the like, as `torch.save` writes them."""
    unreported: tuple[StepDone, ...]
    """The steps up to this one of which the controller had not been told."""
    owes_checkpoint: bool
    """Whether an asynchronous save was under way, which a failure would cut short."""


def lay_out(regions: Sequence[Region]) -> tuple[list[Entry], int]:
    """Where each region goes, and the bytes that all of them take."""
    entries, offset = [], 0
    for parameter, kind, form, start, values in regions:
        entries.append(Entry(parameter, kind, form, start, values.numel(), offset))
        offset += -(-values.nbytes // ALIGNMENT) * ALIGNMENT
    return entries, max(offset, ALIGNMENT)


def view_of(entry: Entry, memory: Tensor) -> Tensor:
    """The elements of an entry, in the bytes of its share."""
    dtype = entry.form.torch_dtype
    return memory[entry.offset : entry.offset + entry.count * dtype.itemsize].view(dtype)


def in_pieces(tensors: Iterable[Tensor]) -> list[list[Tensor]]:
    """Flat tensors, cut and grouped so that a group has at most `PIECE_BYTES`."""
    pieces: list[list[Tensor]] = []
    room = -1
    for tensor in tensors:
        for part in tensor.split(PIECE_BYTES // tensor.itemsize):
            if part.nbytes > room:
                pieces.append([])
                room = PIECE_BYTES
            pieces[-1].append(part)
            room -= part.nbytes
    return pieces


def divide(sizes: Sequence[int], part: int, parts: int) -> Iterator[range]:
    """Of tensors with these `sizes`, which `parts` ranks have alike, the elements that one saves.

    The tensors are cut as if they were one, so a rank has few regions however many ranks there are.
    """
    total = sum(sizes)
    begin, end = total * part // parts, total * (part + 1) // parts
    for size in sizes:
        yield range(max(begin, 0), min(end, size))
        begin, end = begin - size, end - size
