"""Output that never waits for shared storage, or for whoever reads it.

The processes of a job write to *spools*, which are files in memory. Unlike a pipe, a spool never
fills up or raises SIGPIPE, and its end can be read back to find out why a process failed.

One child of the process that opened them copies the spools to their logs
(`elastic.linux.log_copier`). A thread would not do. It would lose the last lines of a process
that is killed, and each new child would wait for NFS as it closes the logs that it has inherited.

A worker prints to a pipe, which a thread of its agent empties into the spool. The user's code may
open /dev/stderr by name, which would empty a file, and then write to it at a position of its own.
"""

from __future__ import annotations

import atexit
import fcntl
import itertools
import json
import os
import select
import socket
import stat
import subprocess
import sys
import termios
import threading
import time
from array import array
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from everstep.elastic.linux import log_copier
from everstep.elastic.linux.storage_waits import waits_below
from everstep.elastic.linux.system_calls import memfd_create
from everstep.elastic.linux.threads import start_thread

PATIENCE_SECONDS = 10.0
"""How long `flush_logs` waits for logs that take no output."""
RESTART_SECONDS = 1.0
DRAIN_SECONDS = 1.0
LAST_BYTES = 64 << 10
NAME_PREFIX = "logs/"


def open_spool(log: Path, *, rotate_at: int = 0) -> int:
    """Return a descriptor whose output is appended to `log`, until all its copies are closed.

    A log that has reached `rotate_at` bytes replaces the file with the further suffix ".1". Raises
    OSError.
    """
    return _copier.add(str(log.absolute()), "", rotate_at=rotate_at)


class PipedSpool:
    """A spool for `log` that gets what is written to the descriptor `pipe`. Raises OSError.

    The log's name and its size so far are added to the file `listed_in`.
    """

    def __init__(self, log: Path, listed_in: Path) -> None:
        with ExitStack() as on_error:

            def opened(descriptor: int) -> int:
                on_error.callback(os.close, descriptor)
                return descriptor

            reading, self.pipe = map(opened, os.pipe())
            writer = opened(
                _copier.add(str(log.absolute()), str(listed_in.absolute()), pipe=reading)
            )
            reader = os.open(path_of(writer), os.O_RDONLY)
            on_error.pop_all()
        with suppress(OSError):  # A user's pipes have a quota.
            fcntl.fcntl(reading, fcntl.F_SETPIPE_SZ, log_copier.PIPE_BYTES)
        self._descriptors = [self.pipe, reader]
        self.path = Path(f"/proc/{os.getpid()}/fd/{reader}")
        """Where the node's processes can read the spool, after `await_spooled`."""
        try:
            start_thread("spool", _drain, reading, writer)
        except RuntimeError:
            # The node is at its limit of processes, so the output goes straight to the spool. The
            # pipe stays open, or a flush would wait for the end of the log.
            self._descriptors += [reading, writer]
            self.pipe = writer

    def close(self) -> None:
        """Close this process's descriptors. The log gets the output of any other writers."""
        while self._descriptors:
            os.close(self._descriptors.pop())


def _drain(pipe: int, spool: int) -> None:
    fcntl.fcntl(spool, fcntl.F_SETFL, 0)  # splice refuses O_APPEND.
    while log_copier.drain(pipe, spool):
        pass
    os.close(pipe)
    os.close(spool)


def await_spooled(pipe: int) -> None:
    """Wait a moment, until all that was written to the pipe of a `PipedSpool` is in the spool."""
    deadline = time.monotonic() + DRAIN_SECONDS
    while _has_output(pipe) and time.monotonic() < deadline:
        time.sleep(0.001)


def _has_output(pipe: int) -> bool:
    is_pipe = stat.S_ISFIFO(os.fstat(pipe).st_mode)
    return is_pipe and any(fcntl.ioctl(pipe, termios.FIONREAD, bytes(4)))


def own_output_size(spool: Path) -> int:
    """Return how much a worker and its children have printed to its `spool`."""
    with suppress(OSError):
        await_spooled(2)
        return spool.stat().st_size
    return 0


def path_of(spool: int) -> Path:
    """Return the path at which this process can read the end of a spool."""
    return Path(f"/proc/self/fd/{spool}")


def last_lines(log: Path) -> list[str]:
    """Return the lines at the end of a log or a spool."""
    with suppress(OSError), log.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - LAST_BYTES))
        return file.read(LAST_BYTES).decode(errors="replace").strip().splitlines()
    return []


def last_line(log: Path) -> str:
    """Return the last non-empty line of a log, which usually says why its process ended."""
    lines = last_lines(log)
    return lines[-1] if lines else "it printed nothing"


def name_of(link: Path) -> str:
    """Return the log behind a descriptor in /proc. A spool's is relative to the run directory."""
    return str(link.readlink()).removeprefix("/memfd:").removesuffix(" (deleted)")


def spool_own_output() -> None:
    """Put spools before the standard output and error of this process, except for a terminal.

    A pipe needs one too, since srun or `tee` stop reading while their own file hangs. If no
    copier can be started, the streams stay as they are.
    """
    are_same = os.path.sameopenfile(1, 2)
    for numbers in [(1, 2)] if are_same else [(1,), (2,)]:
        name = name_of(path_of(numbers[0]))
        if os.isatty(numbers[0]) or name.startswith((NAME_PREFIX, os.devnull)):
            continue
        spool = _copier.add("", "", _parked(numbers[0]))
        for number in numbers if _copier.is_running() else ():
            os.dup2(spool, number)
        os.close(spool)


def flush_logs(patience: float = PATIENCE_SECONDS) -> bool:
    """Wait until the output so far is in the logs, and return False if they have stalled."""
    return _copier.flush(patience)


def are_logs_blocked() -> bool:
    """Return whether the copier waits for a file system right now. Call it in a thread."""
    pid = _copier.pid
    return pid is not None and any(waits_below(pid))


@atexit.register
def finish_logs() -> None:
    """Flush the logs and end their copier, just before this process exits.

    If they have stalled, the copier stays behind, and exits once it has written them.
    """
    for stream in filter(None, (sys.stdout, sys.stderr)):
        with suppress(OSError, ValueError):
            stream.flush()
    if _copier.flush(PATIENCE_SECONDS):
        _copier.finish()


def _parked(stream: int) -> int:
    """Return a socket that holds a stream as a message, from which each copier can take it.

    Unlike the stream's descriptor, the socket can be closed while the storage hangs.
    """
    sending, receiving = socket.socketpair()
    with sending:
        socket.send_fds(sending, [b"\0"], [stream])
    return receiving.detach()


@dataclass(slots=True)
class _Spool:
    """A spool that is not finished. `reader` shares its position with the copier's descriptor."""

    order: bytes
    reader: int
    parked: tuple[int, ...]
    pipe: int | None
    stalled_at: int | None = None
    """The position at which a flush has given up, and at which no other one waits again."""

    @property
    def copied(self) -> int:
        return os.lseek(self.reader, 0, os.SEEK_CUR)

    @property
    def size(self) -> int:
        return os.fstat(self.reader).st_size

    @property
    def descriptors(self) -> list[int]:
        return [it for it in (self.reader, *self.parked, self.pipe) if it is not None]

    def is_flushed(self, size: int) -> bool:
        # The log of a spool that has ended must also be closed, which sends NFS's cached writes.
        if self.pipe is not None and log_copier.events_of(self.pipe) & select.POLLHUP:
            return False
        return self.copied >= min(size, self.size) and log_copier.has_writers(self.reader)

    def close(self) -> None:
        for descriptor in self.descriptors:
            os.close(descriptor)

    def send(self, control: socket.socket) -> None:
        # socket.send_fds ignores its flags.
        rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", self.descriptors)
        control.sendmsg([self.order], [rights], socket.MSG_DONTWAIT)


class _Copier:
    """The spools of this process, and the thread that keeps a copier running for them."""

    def __init__(self) -> None:
        self.pid: int | None = None
        self._lock = threading.RLock()
        self._numbers = itertools.count()
        self._spools: dict[int, _Spool] = {}
        self._unsent: list[_Spool] = []
        self._control: socket.socket | None = None
        self._thread: threading.Thread | None = None
        self._has_tried = threading.Event()
        self._is_finishing = False

    def add(
        self, log: str, listed_in: str, *parked: int, rotate_at: int = 0, pipe: int | None = None
    ) -> int:
        writer = memfd_create(NAME_PREFIX + Path(log).name)
        with ExitStack() as on_error:
            on_error.callback(os.close, writer)
            fcntl.fcntl(writer, fcntl.F_SETFL, os.O_APPEND)
            fcntl.flock(writer, fcntl.LOCK_EX)
            reader = os.open(path_of(writer), os.O_RDWR)
            on_error.callback(os.close, reader)
            pipe = None if pipe is None else os.dup(pipe)
            on_error.pop_all()
        with self._lock:
            number = next(self._numbers)
            order = json.dumps([number, log, listed_in, rotate_at, pipe is not None]).encode()
            self._spools[number] = _Spool(order, reader, parked, pipe)
            self._unsent.append(self._spools[number])
            self._send()
        return writer

    def is_running(self) -> bool:
        """Wait for the first attempt to start a copier, and return whether one runs."""
        return self._thread is not None and self._has_tried.wait() and self._control is not None

    def flush(self, patience: float) -> bool:
        with self._lock:
            self._send()
            for spool in self._spools.values():
                if spool.pipe is not None:
                    await_spooled(spool.pipe)
            sizes = {number: spool.size for number, spool in self._spools.items()}
        before: list[int] = []
        deadline = 0.0
        while True:
            with self._lock:
                left = [
                    spool
                    for number, spool in self._spools.items()
                    if number in sizes and not spool.is_flushed(sizes[number])
                ]
                positions = [spool.copied for spool in left]
                if positions != before:
                    before = positions
                    deadline = time.monotonic() + patience
                if time.monotonic() > deadline:
                    for spool in left:
                        spool.stalled_at = spool.copied
                if all(spool.stalled_at == spool.copied for spool in left):
                    return not left
            time.sleep(log_copier.POLL_SECONDS / 5)

    def finish(self) -> None:
        with self._lock:
            self._is_finishing = True
            self._send()
        if self._thread is not None:
            self._thread.join(PATIENCE_SECONDS)

    def forget(self) -> None:
        """Close the descriptors in a forked child, where they would keep the copier alive."""
        for spool in self._spools.values():
            spool.close()
        if self._control is not None:
            self._control.close()

    def _send(self) -> None:
        """Hand the new spools to the copier. What fails now is tried again with the next call."""
        with suppress(OSError, RuntimeError):
            if self._spools and self._thread is None:
                self._thread = start_thread("log-copier", self._keep)
            if self._control is None:
                return
            while self._unsent:
                self._unsent[0].send(self._control)
                del self._unsent[0]
            if self._is_finishing:
                self._control.send(log_copier.FINISH, socket.MSG_DONTWAIT)

    def _keep(self) -> None:
        while True:
            with suppress(OSError):
                self._run_copier()
            self._has_tried.set()
            if self._is_finishing:
                return
            with self._lock:
                for spool in self._spools.values():
                    log_copier.free(spool.reader, spool.size - log_copier.MAX_BYTES)
            time.sleep(RESTART_SECONDS)

    def _run_copier(self) -> None:
        control, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with control, theirs:
            control.setblocking(True)  # A script may have set a default timeout.
            process = subprocess.Popen(
                [sys.executable, "-I", "-S", log_copier.__file__],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",
                start_new_session=True,
            )
            theirs.close()
            self.pid = process.pid
            with self._lock:
                self._control = control
                self._unsent = list(self._spools.values())
                self._send()
            with suppress(OSError):
                if control.recv(log_copier.MESSAGE_BYTES):
                    self._has_tried.set()
                while finished := control.recv(log_copier.MESSAGE_BYTES):
                    with self._lock:
                        self._spools.pop(int(finished)).close()
                        self._send()
            with self._lock:
                self._control = None
        self.pid = None
        process.wait()


def _start_afresh() -> None:
    global _copier
    _copier.forget()
    _copier = _Copier()


_copier = _Copier()
os.register_at_fork(after_in_child=_start_afresh)
