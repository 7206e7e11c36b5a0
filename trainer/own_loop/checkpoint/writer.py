"""The process that writes a worker's checkpoint shards and finalizes checkpoints.

A writer runs one order at a time, at a low priority. A worker's first writer is forked before the
worker has threads, which takes milliseconds. A writer that dies, or is killed for taking too long,
is replaced by a new Python process that must first import torch, because a process with threads
must not fork. The worker's training thread never waits for any of this.

A writer is in the worker's process group, so a signal to the group reaches both, and the kernel
kills the writer when its worker ends. The writer has none of the worker's other connections.

A thread would compete with training for Python's global interpreter lock, and a thread that hangs
in a broken file system may keep its process from exiting.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import NoReturn

import torch
from xxhash import xxh3_64

from everstep.elastic.checkpoint.folder import join, new_file, open_file, written_shard
from everstep.elastic.checkpoint.manifest import DamagedCheckpoint, Manifest, StateKind
from everstep.elastic.faults.in_worker import carry_out
from everstep.elastic.faults.schema import Fault
from everstep.elastic.linux.system_calls import end_with
from everstep.health.classify import describe_exit
from everstep.health.formatting import duration
from everstep.trainer.own_loop.checkpoint.chunk_digest import box_digest
from everstep.trainer.own_loop.checkpoint.staging import COPY_BYTES, CheckpointShard, is_dropped
from everstep.trainer.own_loop.checkpoint.torch_metadata import finalize
from everstep.trainer.own_loop.weights.chunk_file import StateChunk, write_shard

NICENESS = 10
"""The checkpoint writer's niceness relative to the worker. The kernel derives the I/O priority from
it."""


@dataclass(frozen=True, slots=True)
class WriteShard:
    """A request to write a checkpoint shard from the staging buffer to `folder`.

    The write stops if the worker cancels the save with this `number`. An injected `fault` fires
    halfway through the write.
    """

    number: int
    folder: str
    share: CheckpointShard
    fault: Fault | None = None


@dataclass(frozen=True, slots=True)
class WriteManifest:
    """A request to complete the checkpoint in `folder` by writing its manifest file.

    An injected `fault` fires first.
    """

    folder: str
    manifest: Manifest
    fault: Fault | None = None


@dataclass(frozen=True, slots=True)
class Written:
    """The writer process's reply that a checkpoint shard or manifest is on disk.

    `size` is the size of the shard, or of the whole checkpoint, in bytes. `weights_digest` is the
    digest of the master weights in the shard.
    """

    size: int
    weights_digest: int = 0


@dataclass(frozen=True, slots=True)
class CopyShard:
    """A request to copy a checkpoint shard and its index from `source` to `folder`.

    `written` is the result of writing the shard to `source`. If the shard cannot be read there, it
    is written from the staging buffer instead. The copy stops if the worker cancels the save with
    this `number`. An injected `fault` fires after the shard is copied, before the index.
    """

    number: int
    folder: str
    source: str
    share: CheckpointShard
    written: Written
    fault: Fault | None = None


@dataclass(frozen=True, slots=True)
class NotWritten:
    """The writer process's reply that it could not write a checkpoint shard or manifest."""

    reason: str


Order = WriteShard | CopyShard | WriteManifest


class _Dropped(Exception):
    """Raised in the checkpoint writer when the training process has canceled the save."""


class _SourceFails(Exception):
    """The node's local disk does not return the bytes that were written to it."""


class Writer:
    """A training process's handle on the subprocess that writes its checkpoint files.

    The writer reads checkpoint shards from the shared `memory`. `pid` is None if the writer has
    ended and no replacement could be started yet. A replacement gets `start_seconds` of extra time
    for its first request.

    Create this object before the process has threads. After that, one thread must call all methods
    and must live as long as the process, because the kernel kills a writer when the thread that
    started it ends.
    """

    def __init__(self, memory: int, start_seconds: float) -> None:
        self.memory = memory
        self._start_seconds = start_seconds
        self._is_starting = False
        self._connection, theirs = Pipe()
        worker = os.getpid()
        self.pid: int | None = os.fork()
        if self.pid == 0:
            _close_others({theirs.fileno(), memory})
            main(theirs.fileno(), memory, worker)
        theirs.close()

    def carry_out(self, order: Order, timeout_seconds: float) -> Written | NotWritten:
        """Send a request to the checkpoint writer process, and wait for its reply.

        The writer skips a request whose save has been canceled.
        """
        if self.pid is not None and os.waitpid(self.pid, os.WNOHANG)[0]:
            self.pid = None
        try:
            pid = self.pid or self._start()
        except OSError as error:
            return NotWritten(f"the checkpoint writer cannot be started: {error}")
        limit = timeout_seconds + self._start_seconds * self._is_starting
        late = threading.Event()

        def kill() -> None:
            late.set()
            os.kill(pid, signal.SIGKILL)

        # The timer also covers `send`, which blocks if the writer is stopped.
        timer = threading.Timer(limit, kill)
        timer.start()
        try:
            self._connection.send(order)
            answer: Written | NotWritten = self._connection.recv()
            self._is_starting = False
            return answer
        except (EOFError, OSError):
            timer.cancel()
            _, status = os.waitpid(pid, 0)
            self.pid = None
            with suppress(OSError):
                # Start the replacement early, so that it has imported torch by the next save.
                self._start()
            if late.is_set():
                return NotWritten(
                    f"{order.folder}: the checkpoint writer was not done after {duration(limit)} "
                    "(checkpoint.timeout_seconds)"
                )
            how = describe_exit(os.waitstatus_to_exitcode(status))
            return NotWritten(f"{order.folder}: the checkpoint writer ended: {how}")
        finally:
            timer.cancel()

    def _start(self) -> int:
        """Start a replacement for a writer that has ended. Raises OSError."""
        self._connection.close()
        self._connection, theirs = Pipe()
        command = (
            f"import sys; sys.path[:] = {sys.path!r}; "
            "from everstep.trainer.own_loop.checkpoint.writer import main; "
            f"main({theirs.fileno()}, {self.memory}, {os.getpid()})"
        )
        # Popen closes all other descriptors at once. A communicator's sockets must close as soon as
        # it is aborted, and not only after the writer has imported torch.
        with theirs:
            process = subprocess.Popen(
                [sys.executable, "-c", command],
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno(), self.memory],
            )
        # The process is reaped with `waitpid`, like the first writer.
        process.returncode = 0
        self.pid = process.pid
        self._is_starting = True
        return self.pid


def main(connection: int, memory: int, worker: int) -> NoReturn:
    """Run the checkpoint writer process, which serves write requests until its worker exits."""
    status = 1
    try:
        if end_with(worker):
            os.nice(NICENESS)
            torch.set_num_threads(1)
            orders = Connection(connection)
            with suppress(EOFError):
                while True:
                    orders.send(_carry_out(orders.recv(), memory))
            status = 0
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(status)


def _close_others(kept: set[int]) -> None:
    """Close all file descriptors except the three standard streams and `kept`."""
    begin = 3
    for descriptor in sorted(kept):
        os.closerange(begin, descriptor)
        begin = descriptor + 1
    os.closerange(begin, os.sysconf("SC_OPEN_MAX"))


def _carry_out(order: Order, memory: int) -> Written | NotWritten:
    try:
        match order:
            case WriteShard():
                return _write_shard(order, memory)
            case CopyShard(number, folder, _, share, _, fault):
                try:
                    return _copy_shard(order, memory)
                except _SourceFails:
                    return _write_shard(WriteShard(number, folder, share, fault), memory)
            case WriteManifest(folder, manifest, fault):
                if fault is not None:
                    carry_out(fault, folder)
                return Written(finalize(folder, manifest).size)
    except _Dropped:
        return NotWritten("the save was canceled")
    except Exception as error:
        return not_written(order.folder, error)


def not_written(folder: str, error: Exception) -> NotWritten:
    """Convert an error in writing the checkpoint directory `folder` to a failure reply."""
    if isinstance(error, OSError):
        return NotWritten(f"{error.filename or folder}: {error.strerror or error}")
    # The backends for URLs raise their own exception types.
    return NotWritten(f"{folder}: {type(error).__name__}: {error}")


def _write_shard(order: WriteShard, memory: int) -> Written:
    shard = order.share
    path = join(order.folder, shard.file)
    digest = 0

    def staged() -> Iterator[StateChunk]:
        nonlocal digest
        halfway = len(shard.saved) // 2
        for number, chunk in enumerate(shard.staged(shard.mapped(memory))):
            if order.fault is not None and number == halfway:
                carry_out(order.fault, path)
            if is_dropped(memory, order.number):
                raise _Dropped
            if chunk.kind is StateKind.MASTER:
                digest += box_digest(chunk.spec.name, chunk.box, chunk.values)
            yield chunk

    record = write_shard(path, staged())
    return Written(record.size, digest % 2**64)


def _copy_shard(order: CopyShard, memory: int) -> Written:
    """Copy a checkpoint shard and its index from the local disk. Raises _SourceFails."""
    try:
        shard, index = written_shard(order.source, order.share.file).files
    except (DamagedCheckpoint, OSError):
        raise _SourceFails from None
    for record in (shard, index):
        target = join(order.folder, record.name)
        with new_file(target) as file:
            for data in _read(join(order.source, record.name), record.checksum):
                if is_dropped(memory, order.number):
                    raise _Dropped
                file.write(data)
        if order.fault is not None and record is shard:
            carry_out(order.fault, target)
    return order.written


def _read(path: str, checksum: str) -> Iterator[bytes]:
    """Yield a file's bytes in pieces. Raises _SourceFails on a read error or a wrong checksum."""
    found = xxh3_64()
    try:
        with open_file(path) as file:
            while data := file.read(COPY_BYTES):
                found.update(data)
                yield data
    except OSError:
        raise _SourceFails from None
    if found.hexdigest() != checksum:
        raise _SourceFails
