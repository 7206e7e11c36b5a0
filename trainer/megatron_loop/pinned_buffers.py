"""This process's snapshot buffers, which stay pinned from one plan to the next."""

from __future__ import annotations

import mmap
import os
from contextlib import suppress
from pathlib import Path

import torch

from everstep.elastic.snapshots.buffers import NAME_PREFIX, Buffers


class PinnedBuffers(Buffers):
    """Buffers into which a GPU can copy asynchronously."""

    def __init__(self) -> None:
        super().__init__()
        self._has_mapped = False

    def map(self, descriptor: int) -> mmap.mmap:
        if not self._has_mapped:
            self._has_mapped = True
            os.register_at_fork(after_in_child=_drop_inherited)
        memory = super().map(descriptor)
        memory.madvise(mmap.MADV_DONTFORK)
        if error := int(torch.cuda.cudart().cudaHostRegister(_address(memory), len(memory), 0)):
            raise RuntimeError(
                f"CUDA cannot pin {len(memory):,} bytes of host memory for a snapshot (code "
                f"{error}). Give the job more memory, or raise `ulimit -l`."
            )
        return memory

    def unmap(self, memory: mmap.mmap) -> None:
        torch.cuda.check_error(torch.cuda.cudart().cudaHostUnregister(_address(memory)))


OF_PROCESS = PinnedBuffers()


def release() -> None:
    """Free the buffers of the last plan, if this process will not take snapshots in the next."""
    OF_PROCESS.release()


def _address(memory: mmap.mmap) -> int:
    return torch.frombuffer(memory, dtype=torch.uint8).data_ptr()


def _drop_inherited() -> None:
    """Keep a fork, such as a data loader's worker, from holding buffers that the rank frees."""
    with Path(os.devnull).open("rb") as nothing:
        for path in Path("/proc/self/fd").iterdir():
            with suppress(OSError):
                if f"memfd:{NAME_PREFIX}" in str(path.readlink()):
                    os.dup2(nothing.fileno(), int(path.name), inheritable=False)
