"""The process that copies spools to their logs (`elastic.linux.spool`).

Each spool has a thread, so one data server that hangs holds up only its own files. The main thread
touches no log. It receives spools on its standard input, frees their memory, and returns the number
of each one that is finished. A spool's file position says how much has been copied, both to the
parent and to the next copier.

This file runs as a script, and imports only the standard library, to start in milliseconds.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import json
import mmap
import os
import re
import select
import signal
import socket
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

POLL_SECONDS = 0.05
RETRY_SECONDS = 1.0
OUTAGES = (
    errno.EDQUOT,
    errno.ESTALE,
    errno.EIO,
    errno.ENOTCONN,  # A FUSE mount has lost its daemon.
    errno.ESHUTDOWN,  # A Lustre client was evicted.
    errno.ENOSPC,
    errno.ETIMEDOUT,
    errno.EREMOTEIO,
)
"""The errors of storage that may pass by themselves. All of everstep uses this list, which is here
because this script can import none."""
KEPT_BYTES = 2 << 20
"""How much of the copied output stays in a spool, for those who look for the cause of a failure."""
STALL_SECONDS = 5.0
MAX_STALLED_BYTES = 32 << 20
"""The most output that waits for a log whose present write has taken `STALL_SECONDS`."""
MAX_BYTES = 256 << 20
"""The most output that waits for a log that is only slower than its writers."""
MAX_ENDED = 32
"""The most spools without writers that wait for the end of an outage."""
KNOWN_BYTES = 256
MESSAGE_BYTES = 1 << 16
FINISH = b"finish"
"""The message that ends all spools, even those that a process still has open."""
DROPPED = "everstep: WARNING: Dropped"
TIMES_SUFFIX = ".times"
"""Of the file that says when a rank's output in training was written, with the log's new size."""
MARK = re.compile(rb"=== everstep: rank (\d+) (\w+) in generation (\d+) ===\n")
"""What a rank logs when it starts, trains or leaves (`elastic.run_files.script_output.mark_of`)."""
PIPE_BYTES = 1 << 20
PUNCH_HOLE = 0x03
"""The mode of fallocate that frees a part of a file, and keeps its size."""


def open_to_append(path: Path) -> int:
    """Open a log, and create its directory if needed. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)


def free(spool: int, end: int) -> None:
    """Free the memory of all that a spool holds before the position `end`."""
    if end > 0:
        ctypes.CDLL(None).fallocate(spool, PUNCH_HOLE, ctypes.c_int64(0), ctypes.c_int64(end))


def drain(pipe: int, spool: int) -> bool:
    """Wait for output in a pipe, and append it to a spool. Return False once no writer is left."""
    end = os.fstat(spool).st_size
    with suppress(OSError):
        # This leaves the output in the pipe until the spool has it, so a kill loses none.
        return os.splice(pipe, spool, PIPE_BYTES, offset_dst=end) > 0
    # The writers must not wait, even if the spool takes nothing.
    part = os.read(pipe, PIPE_BYTES)
    with suppress(OSError):
        os.pwrite(spool, part, end)
    return bool(part)


def events_of(pipe: int, seconds: float = 0.0) -> int:
    """Wait up to `seconds` for POLLIN (output, or a pidfd's exit) or POLLHUP (no writers)."""
    # A large job's controller has more descriptors than select() takes.
    poll = select.poll()
    poll.register(pipe, select.POLLIN)
    return dict(poll.poll(seconds * 1000)).get(pipe, 0)


def _abandon(pipe: int) -> None:
    """Close a pipe. A process that outlives the job, such as an upload, must not get SIGPIPE."""
    if not events_of(pipe) & select.POLLHUP:
        with suppress(OSError):
            os.posix_spawnp("cat", ["cat"], {}, file_actions=[(os.POSIX_SPAWN_DUP2, pipe, 0)])
    os.close(pipe)


class _Stream:
    """A standard stream that the parent was started with, which other processes may share."""

    part_bytes = select.PIPE_BUF
    """A pipe keeps this much in one piece, and even a slow reader shows progress."""

    def __init__(self, parked: int) -> None:
        with socket.socket(fileno=parked) as holder:
            # The message stays in the socket, for the next copier.
            rights = holder.recvmsg(1, socket.CMSG_LEN(4), socket.MSG_PEEK)[1]
        self._descriptor = int.from_bytes(rights[0][2], sys.byteorder)
        os.set_inheritable(self._descriptor, False)

    def write(self, data: bytes) -> int:
        with suppress(BlockingIOError):
            return os.write(self._descriptor, data)
        select.select([], [self._descriptor], [])
        return 0

    def close(self) -> None:
        with suppress(OSError):
            os.close(self._descriptor)


class _File:
    """A log, which is opened again after an error."""

    part_bytes = 256 << 10

    def __init__(self, path: Path, rotate_at: int = 0) -> None:
        self._rotate_at = rotate_at
        self._path = path
        self._descriptor: int | None = None

    def write(self, data: bytes) -> int:
        try:
            if self._rotate_at:
                self._rotate_if_full()
            if self._descriptor is None:
                self._descriptor = open_to_append(self._path)
            return self._append(self._descriptor, data)
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        if self._descriptor is not None:
            with suppress(OSError):
                os.close(self._descriptor)
        self._descriptor = None

    def _rotate_if_full(self) -> None:
        if self._descriptor is None or os.fstat(self._descriptor).st_size < self._rotate_at:
            return
        self.close()
        # Another controller may have rotated it already.
        with suppress(FileNotFoundError):
            if self._path.stat().st_size >= self._rotate_at:
                self._path.replace(f"{self._path}.1")

    def _append(self, descriptor: int, data: bytes) -> int:
        return os.write(descriptor, data)


class _WorkerLog(_File):
    """A log that is named once in the list `listed_in`, and has the times of its writes.

    `everstep logs` merges the logs by these times. Outside training, the marks suffice for that,
    so the thousands of ranks that train silently get no second file.
    """

    def __init__(self, path: Path, listed_in: str) -> None:
        super().__init__(path)
        self._listed_in = listed_in
        self._times = _File(path.with_suffix(TIMES_SUFFIX))
        self._is_training = False

    def close(self) -> None:
        super().close()
        self._times.close()

    def _append(self, descriptor: int, data: bytes) -> int:
        if self._listed_in:
            self._add_to_list(os.fstat(descriptor).st_size)
        # Megatron's timestamps are of the wall clock too.
        at = time.time()  # noqa: TID251
        written = os.write(descriptor, data)
        if self._has_line_of_training(data[:written]):
            with suppress(OSError):
                self._times.write(b"%.3f %d\n" % (at, os.lseek(descriptor, 0, os.SEEK_CUR)))
        return written

    def _has_line_of_training(self, data: bytes) -> bool:
        """Follow the marks in the next output, and return whether a line ends while it trains."""
        has_line = False
        start = 0
        for mark in MARK.finditer(data):
            has_line |= self._is_training and b"\n" in data[start : mark.start()]
            self._is_training = mark[2] == b"trains"
            start = mark.end()
        return has_line or (self._is_training and b"\n" in data[start:])

    def _add_to_list(self, size: int) -> None:
        with suppress(OSError):
            with open(open_to_append(Path(self._listed_in)), "w") as listed:
                listed.write(json.dumps({"name": self._path.name, "offset": size}) + "\n")
            self._listed_in = ""


class _Copy:
    """The copying of one spool, which begins once `after` is set."""

    def __init__(
        self, spool: int, log: _File | _Stream, after: threading.Event | None, pipe: int | None
    ) -> None:
        self.has_begun = threading.Event()
        self.has_ended = threading.Event()
        self.gives_up = threading.Event()
        self._spool = spool
        self._pipe = pipe
        self._log = log
        self._after = after
        self._thread: threading.Thread | None = None
        self._has_work = threading.Event()
        self._writing_since: float | None = time.monotonic()
        self._lock = threading.Lock()
        self._position = os.lseek(spool, 0, os.SEEK_CUR)
        self._last_read = b""
        self._freed = 0
        self._dropped = 0
        with suppress(OSError):  # An earlier copier may have dropped output.
            self._skip_to(os.lseek(spool, self._position, os.SEEK_DATA))

    def look(self, *, must_end: bool) -> bool:
        """Free memory, and wake the thread if it has work. Return whether the copy is finished."""
        if self._thread is None:
            with suppress(RuntimeError):  # The node may be at its limit of processes.
                thread = threading.Thread(target=self._run, daemon=True)
                thread.start()
                self._thread = thread
        elif not self._thread.is_alive():
            os.close(self._spool)
            if self._pipe is not None:
                _abandon(self._pipe)
            return True
        if must_end or not (has_writers(self._spool) or self._drain_for_parent()):
            self.has_ended.set()
        since = self._writing_since
        is_stalled = since is not None and time.monotonic() - since > STALL_SECONDS
        with self._lock:
            size = os.fstat(self._spool).st_size
            self._skip_to(size - (MAX_STALLED_BYTES if is_stalled else MAX_BYTES))
            self._free_up_to(min(self._position, size) - KEPT_BYTES)
            if self.has_ended.is_set() or size != self._position:
                self._has_work.set()
        return False

    def _drain_for_parent(self) -> bool:
        """Empty the pipe of a parent that has died, and return whether more output may come."""
        if self._pipe is None:
            return False
        return not events_of(self._pipe) or drain(self._pipe, self._spool)

    def _skip_to(self, position: int) -> None:
        if position > self._position:
            self._dropped += position - self._position
            self._position = position
            self._last_read = b""

    def _free_up_to(self, position: int) -> None:
        end = position - position % mmap.PAGESIZE
        if end > self._freed:
            free(self._spool, end)
            self._freed = end

    def _run(self) -> None:
        if self._after is not None:
            self._after.wait()
        self._write(self._next_part())
        self.has_begun.set()
        is_last = False
        while not is_last:
            self._has_work.wait()
            self._has_work.clear()
            is_last = self.has_ended.is_set()
            while part := self._next_part():
                self._write(part)
        if self._dropped:
            self._write(b"")
        self._log.close()

    def _next_part(self) -> bytes:
        with self._lock:
            known = len(self._last_read)
            is_same = os.pread(self._spool, known, self._position - known) == self._last_read
            if not is_same or os.fstat(self._spool).st_size < self._position:
                # A shell's `> /dev/stderr` empties a spool that has no pipe.
                self._position = self._freed = 0
                self._last_read = b""
            part = os.pread(self._spool, self._log.part_bytes, self._position)
            if len(part) == self._log.part_bytes:
                part = part[: part.rfind(b"\n") + 1] or part
            self._position += len(part)
            self._last_read = (self._last_read + part[-KNOWN_BYTES:])[-KNOWN_BYTES:]
            return part

    def _write(self, part: bytes) -> None:
        with self._lock:
            position = self._position
            dropped = self._dropped
            self._dropped = 0
        note = f"\n{DROPPED} {dropped} bytes of output here, which could not be written in time.\n"
        self._writing_since = time.monotonic()
        unwritten = self._write_patiently(note.encode() + part if dropped else part)
        with self._lock:
            self._dropped += unwritten if unwritten <= len(part) else dropped + len(part)
        self._writing_since = None
        os.lseek(self._spool, position, os.SEEK_SET)

    def _write_patiently(self, data: bytes) -> int:
        """Outlast an outage until `gives_up` is set. Return the number of bytes left over."""
        is_last_try = False
        while True:
            try:
                data = data[self._log.write(data) :]
            except OSError as error:
                if is_last_try or error.errno not in OUTAGES:
                    return len(data)
                is_last_try = self.gives_up.wait(RETRY_SECONDS)
            else:
                if not data:
                    return 0


def has_writers(spool: int) -> bool:
    """Return whether any process still has the spool's writing descriptor, which holds a lock."""
    try:
        fcntl.flock(spool, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False


def main() -> None:
    """Copy spools until the parent is gone and all of them are finished."""
    for name in "SIGHUP", "SIGINT", "SIGTERM", "SIGUSR1", "SIGUSR2":
        signal.signal(getattr(signal, name), signal.SIG_IGN)
    parent = socket.socket(fileno=0)
    with suppress(OSError):
        parent.send(b"ready")
    copies: dict[int, _Copy] = {}
    # The logs of one GPU are listed in order, and so are the entries of errors.log.
    newest: dict[str, threading.Event] = {}
    listening = [parent]
    must_end = False
    while listening or copies:
        if select.select(listening, [], [], POLL_SECONDS if copies else None)[0]:
            try:
                message, descriptors, _, _ = socket.recv_fds(parent, MESSAGE_BYTES, 2)
            except ConnectionResetError:
                continue  # The dead parent's last messages follow this error.
            if message in (b"", FINISH):
                listening = []
                must_end = message == FINISH
            else:
                for descriptor in descriptors:
                    os.set_inheritable(descriptor, False)
                number, path, listed_in, rotate_at, has_pipe = json.loads(message)
                pipe = descriptors[1] if has_pipe else None
                log: _File | _Stream
                if listed_in:
                    log = _WorkerLog(Path(path), listed_in)
                else:
                    log = _File(Path(path), rotate_at) if path else _Stream(descriptors[1])
                series = Path(path).name.partition(".")[0] or str(number)
                copies[number] = _Copy(descriptors[0], log, newest.get(series), pipe)
                newest[series] = copies[number].has_begun
        for number, copy in list(copies.items()):
            if copy.look(must_end=must_end):
                del copies[number]
                with suppress(OSError):
                    parent.send(b"%d" % number)
        ended = [copy for copy in copies.values() if copy.has_ended.is_set()]
        for copy in ended[:-MAX_ENDED] if listening else ended:
            copy.gives_up.set()


if __name__ == "__main__":
    main()
