"""Checks that a snapshot buffer is host memory, which a GPU can fill before and after pinning."""

from __future__ import annotations

import json
import os
import re
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import torch

from everstep.elastic.linux.numa_nodes import (
    ROOT,
    allocating_on,
    avoiding_gpu_memory,
    gpu_memory_nodes,
)
from everstep.elastic.linux.system_calls import memfd_create
from everstep.trainer.megatron_loop.snapshots.pinned_buffers import PIECE_BYTES, PinnedBuffers
from everstep.trainer.megatron_loop.state.snapshot_layout import in_segments
from everstep.trainer.selftest.commands import command, wait_for
from everstep.trainer.selftest.gpu_check.session import Row, Session, promise


def pinning(session: Session) -> Iterator[Row]:
    """Pin 3 GiB, which some kernels refuse in one call. This process must not start CUDA."""
    size = 2 * PIECE_BYTES if session.machine.is_emulated else 3 << 30
    log = session.folder / "pinning.log"
    with command([sys.executable, "-m", __name__, str(size)], log) as process:
        wait_for(process, log, lambda: "pinning", session.limit_seconds)
    for line in log.read_text().splitlines():
        if line.startswith('["'):
            yield promise(*json.loads(line))


def _copy_twice(size: int) -> None:
    state = torch.arange(size // 8, device="cuda")
    buffers = PinnedBuffers()
    problems: list[str] = []
    with allocating_on(node := buffers.numa_node()), avoiding_gpu_memory(problems.append):
        os.posix_fallocate(file := memfd_create("check"), 0, size)
    memory = buffers.assign(0, file)
    host = torch.frombuffer(memory, dtype=torch.int64)
    end = torch.frombuffer(memory, dtype=torch.int64, offset=size - 8)
    # On the emulator, `is_pinned` is always false until torch has pinned something itself.
    torch.empty(1, pin_memory=True)
    for kind in "pageable", "pinned":
        host.zero_()
        began = time.perf_counter()
        for targets, sources in zip(in_segments([host]), in_segments([state]), strict=True):
            torch._foreach_copy_(targets, sources, non_blocking=True)
        torch.cuda.synchronize()
        rate = f"{size / (time.perf_counter() - began) / 1e9:.1f} GB/s to NUMA node {node}"
        holds = host.equal(state.cpu()) and end.is_pinned() == (kind == "pinned")
        print(json.dumps([f"a copy reaches the {kind} buffer", holds, rate]))
        buffers.resume_pinning()
        buffers.wait_for_pinning()
    used = _nodes_of_buffer()
    of_gpus = sorted(gpu_memory_nodes(ROOT))
    holds = not problems and used.isdisjoint(of_gpus)
    where = f"it is on the NUMA nodes {sorted(used)}, and GPUs have {of_gpus or 'none'}"
    print(json.dumps(["the buffer stays out of GPU memory", holds, "; ".join([where, *problems])]))


def _nodes_of_buffer() -> set[int]:
    """Return the NUMA nodes that have the buffer's pages. A kernel without NUMA lists none."""
    maps = Path("/proc/self/numa_maps")
    lines = maps.read_text().splitlines() if maps.exists() else []
    own = " ".join(line for line in lines if "memfd:check" in line)
    return set(map(int, re.findall(r" N(\d+)=", own)))


if __name__ == "__main__":
    _copy_twice(int(sys.argv[1]))
