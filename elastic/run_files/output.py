"""Standard streams and logs whose loss does not end the process.

Output that cannot be written is dropped, for example after a pager or `head` exits, a connection
breaks or a disk fills up. The process continues, and its exit code reports the result of its work.
The streams are replaced at the lowest level, so code that prints needs no changes. Writes by native
code raise nothing anyway.
"""

from __future__ import annotations

import io
import json
import os
import select
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue
from threading import Lock, Thread
from typing import TYPE_CHECKING, ClassVar, TextIO

from everstep.elastic.run_files.redaction import redacted

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

STDOUT, STDERR = 1, 2
ERRORS = "errors.log"
"""Name of the log with the tracebacks of everstep's own processes."""
PATIENCE_SECONDS = 1.0
"""The time after which a write to a rank's log counts as stalled."""
MOST_WAITING_WRITES = 10_000
LAST_BYTES = 64 << 10


class _Relay:
    """Writes in another thread, and waits for it only while the file system answers in time.

    Megatron prints a thousand lines in every recovery, for which futures would be too slow.
    """

    def __init__(self) -> None:
        self.process = os.getpid()
        self._queue: SimpleQueue[tuple[Callable[[bytes], int], bytes, Lock]] = SimpleQueue()
        self._last_queued = Lock()
        """Locked until the newest write for which nobody waits has ended."""
        Thread(target=self._write_all, name="output", daemon=True).start()

    def write(self, write: Callable[[bytes], int], data: bytes) -> None:
        if self._queue.qsize() >= MOST_WAITING_WRITES:
            return
        (writing := Lock()).acquire()
        self._queue.put((write, data, writing))
        # Waiting keeps the last lines of a process that is killed.
        if self._last_queued.locked() or not writing.acquire(timeout=PATIENCE_SECONDS):
            self._last_queued = writing

    def _write_all(self) -> None:
        while True:
            write, left, writing = self._queue.get()
            with suppress(Exception):  # The script may have closed the stream.
                while left:
                    left = left[write(left) :]
            writing.release()


class _Output(io.FileIO):
    """A standard stream that accepts every write, and drops the bytes that it cannot write.

    The stream tries again with the next line, because a full disk may have space again.
    """

    relay: ClassVar[_Relay | None] = None

    def write(self, data: ReadableBuffer, /) -> int:
        """Write to the stream, and return the number of bytes written, queued or dropped."""
        # A forked child does not have the relay's thread.
        if self.relay is None or self.relay.process != os.getpid():
            return self._write(data)
        self.relay.write(self._write, content := bytes(data))
        return len(content)

    def _write(self, data: ReadableBuffer) -> int:
        try:
            while (written := super().write(data)) is None:
                # Another process that shares the terminal has made it non-blocking.
                select.select([], [self], [])
        except OSError:
            return memoryview(data).nbytes
        return written


def survive_lost_output() -> None:
    """Replace `sys.stdout` and `sys.stderr`, so that losing them raises nothing.

    Characters that the terminal's encoding lacks are replaced too.
    """
    # If a standard stream is closed, the next opened file would get its descriptor number.
    while (lowest := os.open(os.devnull, os.O_RDWR)) <= STDERR:
        pass
    os.close(lowest)
    sys.stdout = _text(STDOUT, sys.stdout)
    sys.stderr = _text(STDERR, sys.stderr)


def survive_stalled_output() -> None:
    """Make the streams of `survive_lost_output` queue their lines while the file system stalls."""
    _Output.relay = _Relay()


def open_log(path: Path) -> int:
    """Return a descriptor that appends to a log, and create the log's directory if needed.

    If the log cannot be opened, the descriptor discards all writes.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o666)
    except OSError:
        return os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC)


def open_worker_log(path: Path) -> int:
    """Do what `open_log` does, and add the log to its node's list, with its size so far."""
    output = open_log(path)
    node = path.name.partition("-")[0]
    with suppress(OSError), open(open_log(worker_list(path.parent, node)), "w") as listed:
        listed.write(json.dumps({"name": path.name, "offset": os.fstat(output).st_size}) + "\n")
    return output


def worker_list(logs: Path, node: str) -> Path:
    """Return the file that names the logs of the workers of a node such as "node3", oldest first.

    It spares their reader a listing of `logs`, which has the files of all nodes and launches.
    """
    return logs / f"workers-of-{node}.jsonl"


def last_lines(log: Path) -> list[str]:
    """Return the lines at the end of a log, to which every launch may have added."""
    with suppress(OSError), log.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - LAST_BYTES))
        return file.read(LAST_BYTES).decode(errors="replace").strip().splitlines()
    return []


def last_line(log: Path) -> str:
    """Return the last non-empty line of a log, which usually says why its process ended."""
    lines = last_lines(log)
    return lines[-1] if lines else f"{log} is empty"


def log_error(error: BaseException, logs: Path) -> str:
    """Write the traceback of an unexpected error to the logs of a run.

    Returns the error in one line, with the file that has the traceback.
    """
    path = logs / ERRORS
    with suppress(OSError), open(open_log(path), "w", errors="replace") as log:
        log.write(redacted("".join(traceback.format_exception(error))))
    return f"{type(error).__name__}: {redacted(str(error))} (the traceback is in {path})"


def _text(number: int, before: TextIO | None) -> io.TextIOWrapper:
    output = _Output(number, "w", closefd=False)
    return io.TextIOWrapper(
        io.BufferedWriter(output),
        encoding=getattr(before, "encoding", None) or "utf-8",
        errors="replace",
        line_buffering=number == STDERR or output.isatty(),
    )
