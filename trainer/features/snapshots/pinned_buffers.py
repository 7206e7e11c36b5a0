"""This process's snapshot buffers, which stay pinned from one plan to the next.

Pinning fails for more than 2 GiB at once on some kernels, and holds a lock of the driver that every
launch needs: on an H200, for 25 ms per piece. So a background thread pins a buffer in pieces,
between two snapshots, and rests after each for as long as it took. Otherwise training would get in
only one launch between two pieces. Copies into a piece that is not pinned work too, at a fifth of
the speed.
"""

from __future__ import annotations

import mmap
import os
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

from everstep.elastic.linux import numa_nodes
from everstep.elastic.run_files.output import say
from everstep.elastic.snapshots.buffers import NAME_PREFIX, Buffers
from everstep.trainer.base.cuda_calls import use_gpu
from everstep.trainer.features.snapshots.shards.snapshot_layout import SEGMENT_BYTES

PIECE_BYTES = 4 * SEGMENT_BYTES
"""CUDA rejects a copy that spans two registrations, so a piece consists of whole segments."""


class PinnedBuffers(Buffers):
    """Buffers into which a GPU can copy asynchronously, once they have been pinned."""

    def __init__(self) -> None:
        super().__init__()
        self._has_mapped = self._has_warned = self._was_refused = False
        self._must_pause = threading.Event()
        self._pinned: dict[mmap.mmap, int] = {}
        """The number of bytes at the start of each buffer that are pinned."""
        self._thread: threading.Thread | None = None
        self._lock = threading.RLock()
        self._numa_nodes: dict[int, int | None] = {}

    def numa_node(self) -> int | None:
        if (gpu := torch.cuda.current_device()) not in self._numa_nodes:
            self._numa_nodes[gpu] = _numa_node_of(gpu)
        return self._numa_nodes[gpu]

    def map(self, descriptor: int) -> mmap.mmap:
        if not self._has_mapped:
            self._has_mapped = True
            os.register_at_fork(after_in_child=_drop_inherited)
        memory = super().map(descriptor)
        memory.madvise(mmap.MADV_DONTFORK)
        self._pinned[memory] = 0
        return memory

    def unmap(self, memory: mmap.mmap) -> None:
        with self._lock:
            self.pause_pinning()
            pinned = self._pinned.pop(memory)
            self._was_refused = False
        address = _address(memory)
        for start in range(0, pinned, PIECE_BYTES):
            torch.cuda.check_error(torch.cuda.cudart().cudaHostUnregister(address + start))

    def resume_pinning(self) -> None:
        """Start to pin what is still pageable, in the background."""
        with self._lock:
            self.pause_pinning()
            pageable = [it for it, pinned in self._pinned.copy().items() if pinned < len(it)]
            if pageable and not self._was_refused:
                self._must_pause.clear()
                # A failed call leaves an error that its thread's next kernel launch would raise.
                # This thread launches none.
                given = torch.cuda.current_device(), pageable
                self._thread = threading.Thread(target=self._pin, name="snapshot-pin", args=given)
                self._thread.start()

    def pause_pinning(self) -> None:
        """Stop after the current piece. Call this before a copy or the capture of a CUDA graph."""
        with self._lock:
            self._must_pause.set()
            self.wait_for_pinning()

    def wait_for_pinning(self) -> None:
        """Wait until the background thread has ended."""
        with self._lock:
            if self._thread is not None:
                self._thread.join()
                self._thread = None

    def _pin(self, gpu: int, buffers: list[mmap.mmap]) -> None:
        try:
            self._register(gpu, buffers)
        except Exception as error:  # Snapshots work without pinning.
            self._give_up(f"raised {error!r}")

    def _register(self, gpu: int, buffers: list[mmap.mmap]) -> None:
        use_gpu(gpu)
        for memory in buffers:
            address = _address(memory)
            for start in range(self._pinned[memory], len(memory), PIECE_BYTES):
                size = min(PIECE_BYTES, len(memory) - start)
                began = time.monotonic()
                if error := int(torch.cuda.cudart().cudaHostRegister(address + start, size, 0)):
                    self._give_up(f"returned {error}")
                    return
                self._pinned[memory] += size
                if self._must_pause.wait(time.monotonic() - began):
                    return

    def _give_up(self, how: str) -> None:
        self._was_refused = True
        if not self._has_warned:
            self._has_warned = True
            say(
                f"WARNING: CUDA pinned only {sum(self._pinned.values()):,} of the "
                f"{sum(map(len, self._pinned)):,} bytes of this rank's snapshot buffers "
                f"(cudaHostRegister {how}). Snapshots continue with pageable memory, "
                "which may slow down training. Pinning needs free host and GPU memory.",
                err=True,
            )


OF_PROCESS = PinnedBuffers()


def release() -> None:
    """Free the buffers of the last plan, if this process will not take snapshots in the next."""
    OF_PROCESS.release()


def _numa_node_of(gpu: int) -> int | None:
    found: Any = torch.cuda.get_device_properties(gpu)
    if not hasattr(found, "pci_bus_id"):
        return None
    return numa_nodes.node_of(
        f"{found.pci_domain_id:04x}:{found.pci_bus_id:02x}:{found.pci_device_id:02x}.0"
    )


def _address(memory: mmap.mmap) -> int:
    return torch.frombuffer(memory, dtype=torch.uint8).data_ptr()


def _drop_inherited() -> None:
    """Keep a fork, such as a data loader's worker, from holding buffers that the rank frees."""
    with Path(os.devnull).open("rb") as nothing:
        for path in Path("/proc/self/fd").iterdir():
            with suppress(OSError):
                if f"memfd:{NAME_PREFIX}" in str(path.readlink()):
                    os.dup2(nothing.fileno(), int(path.name), inheritable=False)
