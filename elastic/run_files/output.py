"""Standard streams and logs whose loss does not end the process.

Output that cannot be written is dropped, for example after a pager or `head` exits, a connection
breaks or a disk fills up. The process continues, and its exit code reports the result of its work.
The streams are replaced at the lowest level, so code that prints needs no changes. Writes by native
code raise nothing anyway.
"""

from __future__ import annotations

import io
import os
import select
import sys
import traceback
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, TextIO

from everstep.elastic.linux.log_copier import open_to_append
from everstep.elastic.linux.spool import open_spool
from everstep.elastic.run_files.redaction import redacted

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

STDOUT = 1
STDERR = 2
ERRORS = "errors.log"
"""Name of the log with the tracebacks of everstep's own processes."""


class _Output(io.FileIO):
    """A standard stream that accepts every write, and drops the bytes that it cannot write.

    The stream tries again with the next line, because a full disk may have space again.
    """

    def write(self, data: ReadableBuffer, /) -> int:
        """Write to the stream, and return the number of bytes written or dropped."""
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


def open_log(path: Path) -> int:
    """Return a descriptor that appends to a log, and create the log's directory if needed.

    If the log cannot be opened, the descriptor discards all writes. It waits for the storage, so
    the processes of a job use `open_spool` instead.
    """
    try:
        return open_to_append(path)
    except OSError:
        return os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC)


def open_worker_log(path: Path) -> int:
    """Do what `open_spool` does, and add the log to its node's list."""
    return open_spool(path, worker_list(path.parent, path.name.partition("-")[0]))


def worker_list(logs: Path, node: str) -> Path:
    """Return the file that names the logs of the workers of a node such as "node3", oldest first.

    It spares their reader a listing of `logs`, which has the files of all nodes and launches.
    """
    return logs / f"workers-of-{node}.jsonl"


def log_error(error: BaseException, logs: Path) -> str:
    """Write the traceback of an unexpected error to the logs of a run.

    Returns the error in one line, with the file that has the traceback.
    """
    path = logs / ERRORS
    with suppress(OSError), os.fdopen(open_spool(path), "w", errors="replace") as log:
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
