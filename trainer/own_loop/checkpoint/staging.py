"""The shared memory through which a worker passes its state to the checkpoint writer process.

The memory is an anonymous file (memfd) that both processes have from the start, so nothing is left
behind when they are killed. Its first page holds the number of the last canceled save. The worker's
checkpoint shard follows.

Whenever the parallel layout changes, the memory is allocated, mapped and touched ahead of the next
save. That save would otherwise wait for the kernel to allocate and zero pages, which takes several
times as long as copying the state.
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
from everstep.ntp.layout.boxes import Box
from everstep.trainer.own_loop.weights.chunk_file import StateChunk

HEADER_BYTES = mmap.PAGESIZE
COPY_BYTES = 8 << 20
"""The number of bytes copied at a time, which bounds the wait when a save is abandoned."""


Copies = tuple[list[torch.Tensor], list[torch.Tensor]]
"""The target tensors and the matching source tensors of one batched copy."""


def new_memory() -> int:
    """Create the shared memory for staging checkpoints, and return its file descriptor.

    A forked process inherits the descriptor.
    """
    memory = memfd_create("checkpoint")
    os.ftruncate(memory, HEADER_BYTES)
    return memory


def drop_up_to(memory: int, number: int) -> None:
    """Tell the checkpoint writer process to cancel all saves up to and including `number`."""
    os.pwrite(memory, number.to_bytes(8, "little"), 0)


def is_dropped(memory: int, number: int) -> bool:
    """Return whether the checkpoint save with this number has been canceled."""
    return int.from_bytes(os.pread(memory, 8, 0), "little") >= number


@dataclass(frozen=True, slots=True)
class CheckpointShard:
    """The tensor chunks that a rank writes to `file` in every checkpoint of one parallel layout."""

    file: str
    dtype: torch.dtype
    chunks: tuple[tuple[TensorSpec, Box], ...]

    @property
    def saved(self) -> list[tuple[StateKind, TensorSpec, Box]]:
        """The tensor slices in this checkpoint shard: master weights, then each Adam moment.

        Frozen parameters have no moments.
        """
        return [
            (kind, spec, box)
            for kind in StateKind
            for spec, box in self.chunks
            if kind is StateKind.MASTER or not spec.is_frozen
        ]

    @property
    def elements(self) -> int:
        """The total number of tensor elements in this checkpoint shard."""
        return sum(box.size for _, _, box in self.saved)

    def mapped(self, memory: int) -> torch.Tensor:
        """Memory-map the checkpoint staging buffer, without its header, as one flat tensor."""
        size = HEADER_BYTES + max(1, self.elements) * self.dtype.itemsize
        return torch.frombuffer(mmap.mmap(memory, size), dtype=self.dtype, offset=HEADER_BYTES)

    def staged(self, mapped: torch.Tensor) -> Iterator[StateChunk]:
        """Yield this checkpoint shard's tensor slices as views of the flat staging buffer."""
        end = 0
        for kind, spec, box in self.saved:
            begin, end = end, end + box.size
            yield StateChunk(kind, spec, box, mapped[begin:end].view(box.shape))


class Staging:
    """The staging memory of one checkpoint shard, and the batched copies (`parts`) that fill it.

    The constructor reallocates the shared memory, so create a Staging only when the previous shard
    has been written. Raises OSError if there is not enough memory.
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
            # A new thread defaults to GPU 0, where every worker would create a CUDA context.
            with torch.cuda.device(device):
                runtime = torch.cuda.cudart()
                torch.cuda.check_error(runtime.cudaHostRegister(address, self._mapped.nbytes, 0))
                self._stream = torch.cuda.Stream(device)

    def copy(self, part: Copies, after: torch.cuda.Event | None) -> None:
        """Copy one batch of tensors from the training state into the checkpoint staging buffer.

        On a GPU, the copy first waits for the CUDA event `after`.
        """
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
        """Release the references to the training state's tensors, leaving nothing to copy."""
        self.parts = []

    def close(self) -> None:
        """Unpin the staging buffer's host memory, so that it can be allocated again."""
        if self._stream is not None:
            address = self._mapped.data_ptr()
            with torch.cuda.device(self._stream.device):
                torch.cuda.check_error(torch.cuda.cudart().cudaHostUnregister(address))


def _grouped(staged: Iterable[StateChunk], state: Iterable[StateChunk]) -> Iterator[Copies]:
    """Group pairs of source and staging chunks into batched copies of about `COPY_BYTES`.

    One call for each chunk would often take longer than the copy itself.
    """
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
