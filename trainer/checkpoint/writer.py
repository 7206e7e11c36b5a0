"""The process beside a worker that writes its shares, and seals checkpoints.

A writer carries out one order after the other, at a low priority. The first one of a worker is
forked before the worker has threads, in milliseconds. One that was killed, or that takes too long
and is killed for it, is followed by another program that has to import torch first: nothing may
fork from a process with threads. The worker's training thread never waits for any of this.

A writer is in the worker's process group, so a signal to the group reaches both, and the kernel
kills it when its worker ends. It has none of the worker's other connections.

A thread in its place would compete with training for Python's lock, and one that hangs in a broken
file system may keep its process from ending.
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

from everstep.elastic.checkpoint.folder import join, new_file, open_file, written_share
from everstep.elastic.checkpoint.manifest import DamagedCheckpoint, Manifest, StateKind
from everstep.elastic.faults.in_worker import carry_out
from everstep.elastic.faults.schema import Fault
from everstep.elastic.linux.system_calls import end_with
from everstep.health.classify import describe_exit
from everstep.health.formatting import duration
from everstep.trainer.checkpoint.chunk_digest import box_digest
from everstep.trainer.checkpoint.chunk_file import StateChunk, write_share
from everstep.trainer.checkpoint.staging import COPY_BYTES, CheckpointShard, is_dropped
from everstep.trainer.checkpoint.torch_metadata import finalize

NICENESS = 10
"""Added to the worker's. The kernel derives the priority for input and output from it."""


@dataclass(frozen=True, slots=True)
class WriteShard:
    """Write `share`, which lies in memory, into `folder`, unless `number` is dropped.

    An injected `fault` strikes halfway.
    """

    number: int
    folder: str
    share: CheckpointShard
    fault: Fault | None = None


@dataclass(frozen=True, slots=True)
class WriteManifest:
    """Seal the checkpoint in `folder`. An injected `fault` strikes before that."""

    folder: str
    manifest: Manifest
    fault: Fault | None = None


@dataclass(frozen=True, slots=True)
class Written:
    """What was ordered is on the disk.

    `size` is that of the share, or of the whole checkpoint, in bytes; `weights_digest` that of the
    master parameters in the share.
    """

    size: int
    weights_digest: int = 0


@dataclass(frozen=True, slots=True)
class CopyShard:
    """Copy the file of `share`, which was `written` in the folder `source`, and its index to
    `folder`, unless `number` is dropped. An injected `fault` strikes between the two.

    What cannot be read there is written from memory instead.
    """

    number: int
    folder: str
    source: str
    share: CheckpointShard
    written: Written
    fault: Fault | None = None


@dataclass(frozen=True, slots=True)
class NotWritten:
    """An order could not be carried out."""

    reason: str


Order = WriteShard | CopyShard | WriteManifest


class _Dropped(Exception):
    """The save is given up."""


class _SourceFails(Exception):
    """The disk of the node does not return what was written there."""


class Writer:
    """The writer of this process, which reads shares from `memory`.

    `pid` is None if it ended and no other could be started yet. One that replaces another may take
    `start_seconds` longer for its first order.

    To be made before the process has threads. After that all methods are called by one thread,
    which must not end before the process does: the kernel kills a writer with the thread that made
    it.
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
        """Have an order carried out, and wait for that; one that is dropped is not written."""
        if self.pid is not None and os.waitpid(self.pid, os.WNOHANG)[0]:
            self.pid = None
        try:
            pid = self.pid or self._start()
        except OSError as error:
            return NotWritten(f"no writer can be started: {error}")
        limit = timeout_seconds + self._start_seconds * self._is_starting
        late = threading.Event()

        def kill() -> None:
            late.set()
            os.kill(pid, signal.SIGKILL)

        # Also sending blocks, if the writer is stopped.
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
                # It imports torch before anything is to be written.
                self._start()
            if late.is_set():
                return NotWritten(
                    f"{order.folder}: the writer was not done after {duration(limit)}, which "
                    "checkpoint.timeout_seconds allows"
                )
            how = describe_exit(os.waitstatus_to_exitcode(status))
            return NotWritten(f"{order.folder}: the writer ended: {how}")
        finally:
            timer.cancel()

    def _start(self) -> int:
        """Start another writer in the place of one that ended. Raises OSError."""
        self._connection.close()
        self._connection, theirs = Pipe()
        command = (
            f"import sys; sys.path[:] = {sys.path!r}; "
            "from everstep.trainer.checkpoint.writer import main; "
            f"main({theirs.fileno()}, {self.memory}, {os.getpid()})"
        )
        # This closes all other descriptors first: communicators' sockets must close when they are
        # severed, and not once torch is imported.
        with theirs:
            process = subprocess.Popen(
                [sys.executable, "-c", command],
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno(), self.memory],
            )
        # It is waited for by its id, as the first one is.
        process.returncode = 0
        self.pid = process.pid
        self._is_starting = True
        return self.pid


def main(connection: int, memory: int, worker: int) -> NoReturn:
    """Carry out orders until the process `worker` ends."""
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
    """Close all descriptors but those of the three standard files and `kept`."""
    begin = 3
    for descriptor in sorted(kept):
        os.closerange(begin, descriptor)
        begin = descriptor + 1
    os.closerange(begin, os.sysconf("SC_OPEN_MAX"))


def _carry_out(order: Order, memory: int) -> Written | NotWritten:
    try:
        match order:
            case WriteShard():
                return _write_share(order, memory)
            case CopyShard(number, folder, _, share, _, fault):
                try:
                    return _copy_share(order, memory)
                except _SourceFails:
                    return _write_share(WriteShard(number, folder, share, fault), memory)
            case WriteManifest(folder, manifest, fault):
                if fault is not None:
                    carry_out(fault, folder)
                return Written(finalize(folder, manifest).size)
    except _Dropped:
        return NotWritten("it was dropped")
    except Exception as error:
        return not_written(order.folder, error)


def not_written(folder: str, error: Exception) -> NotWritten:
    """What to say of an `error` that came up while `folder` was written."""
    if isinstance(error, OSError):
        return NotWritten(f"{error.filename or folder}: {error.strerror or error}")
    # The libraries behind a URL raise errors of their own.
    return NotWritten(f"{folder}: {type(error).__name__}: {error}")


def _write_share(order: WriteShard, memory: int) -> Written:
    share = order.share
    path = join(order.folder, share.file)
    digest = 0

    def staged() -> Iterator[StateChunk]:
        nonlocal digest
        halfway = len(share.saved) // 2
        for number, chunk in enumerate(share.staged(share.mapped(memory))):
            if order.fault is not None and number == halfway:
                carry_out(order.fault, path)
            if is_dropped(memory, order.number):
                raise _Dropped
            if chunk.kind is StateKind.MASTER:
                digest += box_digest(chunk.spec.name, chunk.box, chunk.values)
            yield chunk

    record = write_share(path, staged())
    return Written(record.size, digest % 2**64)


def _copy_share(order: CopyShard, memory: int) -> Written:
    """Copy a share. Raises _SourceFails."""
    try:
        share, index = written_share(order.source, order.share.file).files
    except (DamagedCheckpoint, OSError):
        raise _SourceFails from None
    for record in (share, index):
        target = join(order.folder, record.name)
        with new_file(target) as file:
            for data in _read(join(order.source, record.name), record.checksum):
                if is_dropped(memory, order.number):
                    raise _Dropped
                file.write(data)
        if order.fault is not None and record is share:
            carry_out(order.fault, target)
    return order.written


def _read(path: str, checksum: str) -> Iterator[bytes]:
    """The content of a file, in parts. Raises _SourceFails, also for another checksum."""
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
