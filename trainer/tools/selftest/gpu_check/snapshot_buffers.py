"""Checks that a snapshot buffer is host memory, which a GPU can fill before and after pinning."""

from __future__ import annotations

import os
import re
import threading
import time
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path

import torch

from everstep.elastic.linux.numa_nodes import (
    ROOT,
    allocating_on,
    avoiding_gpu_memory,
    gpu_memory_nodes,
)
from everstep.elastic.linux.system_calls import memfd_create
from everstep.trainer.base.host_copies import stream_for
from everstep.trainer.base.interruption import Interruption
from everstep.trainer.features.snapshots.paced_copy import copy_pieces
from everstep.trainer.features.snapshots.pinned_buffers import PIECE_BYTES, PinnedBuffers
from everstep.trainer.features.snapshots.shards.snapshot_layout import in_segments
from everstep.trainer.tools.selftest.gpu_check.session import Row, Session, promise
from everstep.trainer.tools.selftest.ranks import give


def pinning(session: Session) -> Iterator[Row]:
    """Pin 3 GiB, which some kernels refuse in one call, and copy to it as a snapshot does."""
    size = 2 * PIECE_BYTES if session.machine.is_emulated else 3 << 30
    rows, rates = session.ranks("pinning", _copy_twice, 1, size)[0]
    yield from rows
    yield session.timed("GB per second before pinning", rates["pageable"])
    yield session.timed("GB per second after pinning", rates["pinned"])
    yield session.timed("the same relative to the link", rates["pinned"] / rates["link"])


def _copy_twice(parent: Connection, _rank: int, _size: int, _store: str, size: int) -> None:
    state = torch.arange(size // 8, device="cuda")
    buffers = PinnedBuffers()
    problems: list[str] = []
    with allocating_on(buffers.numa_node()), avoiding_gpu_memory(problems.append):
        os.posix_fallocate(file := memfd_create("check"), 0, size)
    memory = buffers.assign(0, file)
    host = torch.frombuffer(memory, dtype=torch.int64)
    end = torch.frombuffer(memory, dtype=torch.int64, offset=size - 8)
    # On the emulator, `is_pinned` is always false until torch has pinned something itself.
    plain = torch.empty(size // 32, dtype=torch.int64, pin_memory=True)
    expected = state.cpu()
    pieces = in_segments([host]), in_segments([state])
    torch.cuda.set_stream(stream_for("snapshots"))
    rows = []
    rates = {}
    for kind in "pageable", "pinned":
        host.zero_()
        began = time.perf_counter()
        copy_pieces(*pieces, threading.Event(), Interruption()).synchronize()
        rates[kind] = size / (time.perf_counter() - began) / 1e9
        holds = host.equal(expected) and end.is_pinned() == (kind == "pinned")
        rows.append(promise(f"a copy reaches the {kind} buffer", holds))
        buffers.resume_pinning()
        buffers.wait_for_pinning()
    began = time.perf_counter()
    for part in state.chunk(4):
        plain.copy_(part, non_blocking=True)
    torch.cuda.synchronize()
    rates["link"] = size / (time.perf_counter() - began) / 1e9
    used = _nodes_of_buffer()
    of_gpus = sorted(gpu_memory_nodes(ROOT))
    holds = not problems and used.isdisjoint(of_gpus)
    where = f"it is on the NUMA nodes {sorted(used)}, and GPUs have {of_gpus or 'none'}"
    rows.append(promise("the buffer stays out of GPU memory", holds, "; ".join([where, *problems])))
    give(parent, (rows, rates))


def _nodes_of_buffer() -> set[int]:
    """Return the NUMA nodes that have the buffer's pages. A kernel without NUMA lists none."""
    maps = Path("/proc/self/numa_maps")
    lines = maps.read_text().splitlines() if maps.exists() else []
    own = " ".join(line for line in lines if "memfd:check" in line)
    return set(map(int, re.findall(r" N(\d+)=", own)))
