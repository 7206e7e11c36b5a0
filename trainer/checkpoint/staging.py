"""Memory that a worker shares with its writer, and the copy of the state that is made there.

The memory is a file without a name (memfd), which both processes have from the start, so nothing is
left of it when they are killed. Its first page has one number: saves up to that one are dropped.
The share of the worker's slot follows.

For each layout the memory is allocated, mapped and touched before the first save, which would
otherwise wait for the kernel to find and clear pages, several times as long as for the copy.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

import torch

from everstep.elastic.checkpoint.manifest import StateKind
from everstep.elastic.linux.system_calls import memfd_create
from everstep.ntp.layout.atoms import TensorSpec
from everstep.ntp.layout.guest_routes import Box
from everstep.trainer.checkpoint.chunk_file import StateChunk

HEADER_BYTES = mmap.PAGESIZE
COPY_BYTES = 8 << 20
"""Bytes that are copied at a time: who gives a save up waits for no more than that."""


Copies = tuple[list[torch.Tensor], list[torch.Tensor]]
"""Where to copy, and what, one by one."""


def new_memory() -> int:
    """A descriptor of new memory, which a forked process inherits."""
    memory = memfd_create("checkpoint")
    os.ftruncate(memory, HEADER_BYTES)
    return memory


def drop_up_to(memory: int, number: int) -> None:
    """Tell the writer to drop the saves up to this one."""
    os.pwrite(memory, number.to_bytes(8, "little"), 0)


def is_dropped(memory: int, number: int) -> bool:
    """Whether the writer is to drop this save."""
    return int.from_bytes(os.pread(memory, 8, 0), "little") >= number


@dataclass(frozen=True, slots=True)
class CheckpointShard:
    """What a slot writes of each checkpoint of a layout, into `file`."""

    file: str
    dtype: torch.dtype
    chunks: tuple[tuple[TensorSpec, Box], ...]

    @property
    def saved(self) -> list[tuple[StateKind, TensorSpec, Box]]:
        """All regions of one kind of state, then those of the next. Frozen ones have no moments."""
        return [
            (kind, spec, box)
            for kind in StateKind
            for spec, box in self.chunks
            if kind is StateKind.MASTER or not spec.is_frozen
        ]

    @property
    def elements(self) -> int:
        """Elements of the values."""
        return sum(box.size for _, _, box in self.saved)

    def mapped(self, memory: int) -> torch.Tensor:
        """The part of `memory` that is for the values, as one vector."""
        size = HEADER_BYTES + max(1, self.elements) * self.dtype.itemsize
        return torch.frombuffer(mmap.mmap(memory, size), dtype=self.dtype, offset=HEADER_BYTES)

    def staged(self, mapped: torch.Tensor) -> Iterator[StateChunk]:
        """The regions as they lie in `mapped`, in the order of `saved`."""
        end = 0
        for kind, spec, box in self.saved:
            begin, end = end, end + box.size
            yield StateChunk(kind, spec, box, mapped[begin:end].view(box.shape))


class Staging:
    """The memory of one share, and the regions of the state that are copied there, in `parts`.

    Making one allocates the memory, so nobody may use an earlier share there any more. Raises
    OSError if there is not enough.
    """

    def __init__(self, memory: int, share: CheckpointShard, state: Sequence[StateChunk]) -> None:
        self.share = share
        size = HEADER_BYTES + max(1, share.elements) * share.dtype.itemsize
        os.ftruncate(memory, size)
        os.posix_fallocate(memory, 0, size)
        self._mapped = share.mapped(memory)
        # The kernel maps a page when it is first written to.
        self._mapped.view(torch.uint8)[:: mmap.PAGESIZE].zero_()
        self.parts = list(_grouped(share.staged(self._mapped), state))
        self._stream: torch.cuda.Stream | None = None
        if state and state[0].values.is_cuda:
            device, address = state[0].values.device, self._mapped.data_ptr()
            # A new thread's device is the first one, where each worker would get a context.
            with torch.cuda.device(device):
                runtime = torch.cuda.cudart()
                torch.cuda.check_error(runtime.cudaHostRegister(address, self._mapped.nbytes, 0))
                self._stream = torch.cuda.Stream(device)

    def copy(self, part: Copies, after: torch.cuda.Event | None) -> None:
        """Copy one of the `parts`; on a GPU, as the state is after this event."""
        targets, sources = part
        if self._stream is None:
            torch._foreach_copy_(targets, sources)
            return
        with torch.cuda.device(self._stream.device), torch.cuda.stream(self._stream):
            if after is not None:
                self._stream.wait_event(after)
            torch._foreach_copy_(targets, sources, non_blocking=True)
            self._stream.synchronize()

    def forget_state(self) -> None:
        """Hold on to the state no longer; there is nothing to copy any more."""
        self.parts = []

    def close(self) -> None:
        """Leave the memory to the next share."""
        if self._stream is not None:
            address = self._mapped.data_ptr()
            with torch.cuda.device(self._stream.device):
                torch.cuda.check_error(torch.cuda.cudart().cudaHostUnregister(address))


def _grouped(staged: Iterable[StateChunk], state: Iterable[StateChunk]) -> Iterator[Copies]:
    """Equal regions in lists of about `COPY_BYTES`, as one call for each would take longer than
    many of the copies do."""
    targets: list[torch.Tensor] = []
    sources: list[torch.Tensor] = []
    size = 0
    for target, source in zip(staged, state, strict=True):
        targets.append(target.values)
        sources.append(source.values)
        size += target.values.nbytes
        if size >= COPY_BYTES:
            yield targets, sources
            targets, sources, size = [], [], 0
    if targets:
        yield targets, sources
