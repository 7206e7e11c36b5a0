"""Measures how long a rank takes to load its state from another node's snapshot.

The restore opens the index, and reads a transformer's tensors onto the GPU. The baseline receives
as many bytes from `sendfile` into a pinned buffer, hashes them, and copies them into the same
tensors. Both use the loopback interface, and take turns.
"""

from __future__ import annotations

import os
import resource
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import cycle
from multiprocessing.connection import Connection
from statistics import median

import msgspec
import torch
from torch import Tensor

from everstep.elastic.linux.system_calls import memfd_create
from everstep.elastic.protocol.snapshots import MegatronPlan, SnapshotId
from everstep.elastic.snapshots.checksums import blocks_of, digest
from everstep.elastic.snapshots.client import SnapshotReader, SnapshotWriter
from everstep.elastic.snapshots.server import SnapshotServer
from everstep.trainer.megatron_loop.state.restore import Restore
from everstep.trainer.megatron_loop.state.snapshot_layout import (
    WEIGHT,
    Form,
    Index,
    Region,
    lay_out,
    view_of,
)

HOST, TOKEN, TARGET = "127.0.0.1", "benchmark", 1.5
SHARES = 0.1, 0.5, 1.0
"""The measured sizes, as shares of the largest."""
HIDDEN = 1024
LAYER = [HIDDEN * rows for rows in (1, 3 * HIDDEN, HIDDEN, 1, 4 * HIDDEN, 4 * HIDDEN)]
"""The number of elements in each tensor of a layer."""


def serve(parent: Connection, largest: int) -> None:
    """Hold a snapshot of each size, and send as many bare bytes as a client asks for."""
    address = SnapshotServer(0, TOKEN, print).start(HOST)
    writer = SnapshotWriter(MegatronPlan(servers={0: address}, buddies={}), 0, TOKEN, 1, 0, 1)
    for step, share in enumerate(SHARES):
        tensors = [torch.empty(count, device="meta") for count in _counts(share * largest)]
        entries, size = lay_out(_regions(tensors))
        memory = writer.memory(step, size)
        for number, entry in enumerate(entries):
            view_of(entry, torch.frombuffer(memory, dtype=torch.uint8)).fill_(number + 1)
        index = Index("", msgspec.Raw(msgspec.msgpack.encode(entries)), b"", (), False)
        writer.finalize(step, step, msgspec.msgpack.encode(index))
    with (
        socket.create_server((HOST, 0)) as listener,
        os.fdopen(memfd_create("bare"), "r+b") as file,
    ):
        file.write(memory)
        file.flush()
        parent.send(f"{address} {listener.getsockname()[1]}")
        connection, _ = listener.accept()
        while wanted := connection.recv(8, socket.MSG_WAITALL):
            connection.sendfile(file, 0, int.from_bytes(wanted))


def report(served: str, largest: int, rounds: int) -> None:
    """Print the time and the memory for each size. `served` is what `serve` has sent."""
    address, port = served.split()
    buffer = torch.zeros(max(LAYER), pin_memory=True)
    state: list[Tensor] = []
    torch.zeros(1, device="cuda")
    before = _peak_host_bytes()
    print(f"   GB  restore, s  s per GB  / bare (target {TARGET})  peak GB, host  peak GB, GPU")
    with socket.create_connection((HOST, int(port))) as bare:
        for step, share in enumerate(SHARES):
            counts = list(_counts(share * largest))[len(state) :]
            state += [torch.zeros(count, device="cuda") for count in counts]
            plan = MegatronPlan(
                servers={0: address}, buddies={}, restore=SnapshotId(1, step), holders=((0,),)
            )
            ways = partial(_restore, plan, state), partial(_receive, bare, buffer, state)
            ways[0]()
            assert all(it[0] == it[-1] == number + 1 for number, it in enumerate(state))
            pairs = [[way() for way in ways] for _ in range(rounds)]
            size, seconds = sum(it.nbytes for it in state) / 1e9, median(it for it, _ in pairs)
            print(
                f"{size:5.2f}{seconds:12.2f}{seconds / size:10.2f}"
                f"{median(ours / theirs for ours, theirs in pairs):21.2f}"
                f"{(_peak_host_bytes() - before) / 1e9:15.2f}"
                f"{torch.cuda.max_memory_allocated() / 1e9:14.2f}",
                flush=True,
            )
    print("The memory of an emulated GPU counts as host memory too.")


def _restore(plan: MegatronPlan, state: Sequence[Tensor]) -> float:
    began = time.perf_counter()
    with closing(SnapshotReader(plan, 1, TOKEN)) as reader:
        Restore(reader, 0, 1).read(_regions(state))
    return time.perf_counter() - began


def _receive(bare: socket.socket, buffer: Tensor, state: Sequence[Tensor]) -> float:
    began, memory = time.perf_counter(), buffer.view(torch.uint8).numpy().data
    bare.sendall(sum(tensor.nbytes for tensor in state).to_bytes(8))
    for tensor in state:
        for block in blocks_of(memory[: tensor.nbytes]):
            if bare.recv_into(block, len(block), socket.MSG_WAITALL) < len(block):
                raise ConnectionError("The bare transfer ended early.")
            digest(block)
        tensor.copy_(buffer[: len(tensor)])
    return time.perf_counter() - began


def _counts(size: float) -> Iterator[int]:
    """Yield the lengths of float32 tensors, until they have `size` bytes in all."""
    for count in cycle(LAYER):
        yield count
        if (size := size - 4 * count) <= 0:
            return


def _regions(tensors: Sequence[Tensor]) -> list[Region]:
    form = Form(str(torch.float32), True)
    return [Region(str(number), WEIGHT, form, 0, it) for number, it in enumerate(tensors)]


def _peak_host_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10
