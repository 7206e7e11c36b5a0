"""Standard streams and logs whose loss does not end the process, and everstep's lines in them.

Output that cannot be written is dropped, for example after a pager or `head` exits, a connection
breaks or a disk fills up. The process continues, and its exit code reports the result of its work.
The streams are replaced at the lowest level, so code that prints needs no changes. Writes by native
code raise nothing anyway.
"""

from __future__ import annotations

import io
import logging
import os
import re
import select
import stat
import sys
import traceback
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, TextIO

from everstep.elastic.linux.log_copier import open_to_append
from everstep.elastic.linux.spool import PipedSpool, open_spool
from everstep.elastic.run_files.redaction import redacted
from everstep.health.formatting import plain_text

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

STDOUT = 1
STDERR = 2
ERRORS = "errors.log"
"""Name of the log with the tracebacks of everstep's own processes."""
PREFIX = "everstep: "
"""Tells everstep's lines from the script's, so that one `grep` finds them in a job's output."""


def prefixed(text: str) -> str:
    """Return the text with `PREFIX` before each of its lines, and without control characters."""
    return "\n".join(PREFIX + line for line in plain_text(text).removesuffix("\n").split("\n"))


def say(text: str, *, err: bool = False) -> None:
    """Print a message of everstep's in a job's output, on standard error with `err`."""
    print(prefixed(text), file=sys.stderr if err else sys.stdout, flush=True)


def last_line(outcome: str, exit_code: int) -> str:
    """Return the end of a job's output, for a text such as "halted: ...".

    Scripts look for the outcome at the beginning of the line, so `PREFIX` comes at its end.
    """
    first, _, rest = outcome.partition("\n")
    line = f"{first} [{PREFIX}exit code {exit_code:d}]"
    return f"{line}\n{prefixed(rest)}" if rest else line


def unprefixed(output: str) -> str:
    """Return a part of a job's output without what `prefixed` and `last_line` have added."""
    return re.sub(rf"^{PREFIX}| \[{PREFIX}exit code \d+\]$", "", output, flags=re.MULTILINE)


class _PrefixingFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        text = super().format(record)
        # A rank inherits this formatter, and its script's warnings must look as under torchrun.
        return prefixed(text) if record.name.startswith("everstep.") else text


def prefix_logged_warnings() -> None:
    """Print the warnings of everstep's loggers like its other lines."""
    if logging.lastResort is not None:
        logging.lastResort.setFormatter(_PrefixingFormatter())


class _Output(io.FileIO):
    """A standard stream that accepts every write, and drops the bytes that it cannot write.

    The stream tries again with the next line, because a full disk may have space again.
    """

    def seekable(self) -> bool:
        """Return False, because a pipe may later take the place of a file."""
        return False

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
    vars(sys).update(__stdout__=sys.stdout, __stderr__=sys.stderr)


def copies_of(descriptor: int) -> set[int]:
    """Return all of this process's descriptors for the same file."""
    file = os.fstat(descriptor)
    copies = set()
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            if os.path.samestat(link.stat(), file):
                copies.add(int(link.name))
    return copies


def print_to(output: int) -> None:
    """Make `output` the standard output and error, and close that descriptor."""
    # An import may have opened the earlier one by name, as for TORCH_LOGS_OUT=/dev/stderr.
    copies = copies_of(STDOUT) if stat.S_ISREG(os.fstat(STDOUT).st_mode) else ()
    for number in {STDOUT, STDERR, *copies} - {output}:
        os.dup2(output, number, inheritable=number <= STDERR)
    os.close(output)


def open_log(path: Path) -> int:
    """Return a descriptor that appends to a log, and create the log's directory if needed.

    If the log cannot be opened, the descriptor discards all writes. It waits for the storage, so
    the processes of a job use `open_spool` instead.
    """
    try:
        return open_to_append(path)
    except OSError:
        return os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC)


def open_worker_log(path: Path) -> PipedSpool:
    """Open the spool of a worker's log, and add the log to its node's list."""
    return PipedSpool(path, worker_list(path.parent, path.name.partition("-")[0]))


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
