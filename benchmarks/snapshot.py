"""Measure the cost of a snapshot on Megatron's loop.

    python -m benchmarks.snapshot [--mebibytes 256] [--gigabytes 2] [--only copy|restore]

The copy to the buddy node is `SnapshotWriter.finalize` between two agents' servers, each in its own
process, with checksums on both sides. The baselines are plain TCP transfers of the same bytes to
another process, by `sendall` and by `sendfile`. All transfers use the loopback interface and memory
that was touched before. They take turns, so that a change of the machine's speed affects all alike.

The restore is measured at three sizes, as `benchmarks.lib.restores` explains.
"""

from __future__ import annotations

import argparse
import mmap
import multiprocessing
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from multiprocessing.connection import Connection
from statistics import median, quantiles

from benchmarks.lib.common import run_main
from everstep.elastic.linux.system_calls import memfd_create
from everstep.elastic.protocol.snapshots import MegatronPlan
from everstep.elastic.snapshots.client import SnapshotWriter
from everstep.elastic.snapshots.commits import SLOTS
from everstep.elastic.snapshots.server import SnapshotServer
from everstep.trainer.launch import preflight

HOST, TOKEN = "127.0.0.1", "benchmark"
COPY_TARGET = 0.7
COPY, SENDALL, SENDFILE = "copy to the buddy", "bare TCP, sendall", "bare TCP, sendfile"


def serve_snapshots(parent: Connection, node: int) -> None:
    """Run a node's snapshot server until the parent closes the connection."""
    parent.send(SnapshotServer(node, TOKEN, print).start(HOST))
    with suppress(EOFError):
        parent.recv()


def receive_bare(parent: Connection, size: int) -> None:
    """Receive and acknowledge `size` bytes repeatedly, into as many buffers as a buddy node has."""
    buffers = [memoryview(mmap.mmap(-1, size)) for _ in range(SLOTS)]
    with socket.create_server((HOST, 0)) as listener:
        parent.send(f"{HOST}:{listener.getsockname()[1]}")
        connection, _ = listener.accept()
    with connection:
        while connection.recv_into(buffers[0], size, socket.MSG_WAITALL) == size:
            connection.sendall(b"\0")
            buffers.append(buffers.pop(0))


@contextmanager
def listening(main: Callable[[Connection, int], None], argument: int) -> Iterator[str]:
    """Run `main` in a subprocess during the block, and yield the address on which it listens."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=main, args=(theirs, argument), daemon=True)
    process.start()
    theirs.close()
    try:
        yield ours.recv()
    finally:
        process.kill()
        process.join()
        ours.close()


def measure_copies(size: int, rounds: int) -> dict[str, list[float]]:
    """Return the seconds that each method took to transfer `size` bytes, in each round."""
    with ExitStack() as stack:
        servers = {node: stack.enter_context(listening(serve_snapshots, node)) for node in (0, 1)}
        plan = MegatronPlan(servers=servers, buddies={0: 1, 1: 0})
        writer = stack.enter_context(closing(SnapshotWriter(plan, 0, TOKEN, 1, 0, 1)))
        port = int(stack.enter_context(listening(receive_bare, size)).rpartition(":")[2])
        bare = stack.enter_context(socket.create_connection((HOST, port)))
        bare.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        file = stack.enter_context(os.fdopen(memfd_create("bare"), "r+b"))
        file.write(os.urandom(size))
        file.flush()
        data = stack.enter_context(mmap.mmap(file.fileno(), size))
        for slot in range(SLOTS):
            writer.memory(slot, size)[:] = data

        def copy(step: int) -> None:
            writer.memory(step % SLOTS, size)
            writer.finalize(step % SLOTS, step, b"")
            writer.release(step)

        def sendall(step: int) -> None:
            bare.sendall(data)
            bare.recv(1)

        def sendfile(step: int) -> None:
            bare.sendfile(file, 0, size)
            bare.recv(1)

        ways = [(COPY, copy), (SENDALL, sendall), (SENDFILE, sendfile)]
        seconds: dict[str, list[float]] = {name: [] for name, _ in ways}
        for step in range(SLOTS + rounds):
            for name, transfer in ways:
                began = time.perf_counter()
                transfer(step)
                # The first use of each slot pays for its pages.
                if step >= SLOTS:
                    seconds[name].append(time.perf_counter() - began)
            ways.append(ways.pop(0))
        return seconds


def report_copies(size: int, seconds: dict[str, list[float]]) -> None:
    """Print the transfer rates, and the copy's rate relative to each baseline in the same round."""
    for name, taken in seconds.items():
        print(f"{name:<20}{size / median(taken) / 1e9:6.2f} GB/s")
    for name in (SENDALL, SENDFILE):
        ratios = [bare / ours for bare, ours in zip(seconds[name], seconds[COPY], strict=True)]
        low, middle, high = quantiles(ratios)
        print(
            f"{COPY} / {name}: {middle:.2f} (quartiles {low:.2f} and {high:.2f}; "
            f"target {COPY_TARGET})"
        )


def report_restores(largest: int, rounds: int) -> None:
    """Measure restores onto a GPU, which is emulated if the machine has none."""
    if preflight.count_accelerators() == 0:
        emulator = sys.executable, "-m", "tests.emulator", "--gpus", "1", "--"
        line = sys.executable, "-m", "benchmarks.snapshot", *sys.argv[1:], "--only", "restore"
        subprocess.run([*emulator, *line], check=True)
        return
    # The processes that measure the copy do without torch.
    from benchmarks.lib import restores

    with listening(restores.serve, largest) as served:
        restores.report(served, largest, rounds)


def main() -> None:
    """Measure, and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--mebibytes", type=int, default=256, help="Size of a rank's snapshot.")
    parser.add_argument("--gigabytes", type=float, default=2, help="Size of the largest restore.")
    parser.add_argument("--rounds", type=int, default=15, help="Transfers of each kind.")
    parser.add_argument("--only", choices=("copy", "restore"), help="Run only this part.")
    arguments = parser.parse_args()
    if arguments.mebibytes < 1 or arguments.rounds < 2:
        parser.error("--mebibytes must be at least 1, and --rounds at least 2.")
    if arguments.gigabytes <= 0:
        parser.error("--gigabytes must be positive.")
    if arguments.only != "restore":
        size = arguments.mebibytes << 20
        report_copies(size, measure_copies(size, arguments.rounds))
    if arguments.only != "copy":
        report_restores(int(1e9 * arguments.gigabytes), arguments.rounds)


if __name__ == "__main__":
    run_main(main)
