"""Subprocesses that cannot leak, their logs, and progress lines.

Each command leads its own session. However its caller ends, the command gets SIGTERM, and then its
process group is killed. Its output goes to a log, and an error includes the end of that log.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NoReturn

STOP_SECONDS = 45.0
"""Time that a command may take to exit after SIGTERM. torchrun gives its ranks 30 s."""

PROGRESS_SECONDS = 5.0
LOG_TAIL_BYTES = 3000

EVERSTEP = ("-m", "everstep")


class RunError(RuntimeError):
    """A program could not run, or has failed. The message then includes the end of its log."""


def progress(text: str) -> None:
    """Print a progress line to standard error."""
    print(f"{time.strftime('%H:%M:%S')}  {text}", file=sys.stderr, flush=True)


def log_tail(log: Path, most_bytes: int = LOG_TAIL_BYTES) -> str:
    """Return the last lines of a log file."""
    if not log.exists():
        return f"{log} was never written."
    with log.open("rb") as file:
        if file.seek(max(0, log.stat().st_size - most_bytes)):
            file.readline()  # A secret that is cut in two could not be redacted.
        return file.read().decode(errors="replace")


def exit_on_signals() -> None:
    """Let SIGTERM and SIGHUP raise SystemExit, so that this process cleans up."""

    def interrupt(number: int, frame: object) -> NoReturn:
        raise SystemExit(128 + number)

    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
            signal.signal(number, interrupt)


@contextlib.contextmanager
def scratch_folder() -> Iterator[Path]:
    """Yield a temporary directory, which is removed even if SIGTERM or SIGHUP ends the process."""
    exit_on_signals()
    with tempfile.TemporaryDirectory(prefix="everstep-", ignore_cleanup_errors=True) as name:
        yield Path(name)


@contextlib.contextmanager
def command(
    arguments: Sequence[str], log: Path, environment: dict[str, str] | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command during the block, and kill its process group afterwards."""
    with log.open("wb") as output:
        process = subprocess.Popen(
            arguments,
            env={**os.environ, **(environment or {})},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        yield process
    finally:
        if process.poll() is None:
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(STOP_SECONDS)
        # Kill the rest of the group, even if its leader has already exited.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def wait_for(
    process: subprocess.Popen[bytes],
    log: Path,
    describe: Callable[[], str],
    limit_seconds: float = math.inf,
    expected_code: int | None = 0,
) -> None:
    """Wait for a command to exit, and print the result of `describe` every few seconds.

    If `expected_code` is None, any exit code will do.

    Raises:
        RunError: The command exited with an unexpected code, or did not exit within
            `limit_seconds`.
    """
    deadline = time.monotonic() + limit_seconds
    while True:
        try:
            code = process.wait(PROGRESS_SECONDS)
        except subprocess.TimeoutExpired:
            progress(describe())
            if time.monotonic() > deadline:
                raise RunError(
                    f"{process.args!r} ran for more than {limit_seconds:g} s:\n{log_tail(log)}"
                ) from None
            continue
        if expected_code not in (code, None):
            raise RunError(f"{process.args!r} exited with code {code}:\n{log_tail(log)}")
        return


def children_of(pid: int) -> list[int]:
    """Return the children that `pid` has not yet reaped, or an empty list if `pid` has exited."""
    found: list[int] = []
    for listing in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):  # The thread ended; another one has its children now.
            found += (int(child) for child in listing.read_text().split())
    return found


def line_count(file: Path) -> int:
    """Return the number of lines in a file, or 0 if the file does not exist."""
    return file.read_bytes().count(b"\n") if file.exists() else 0


def read_lines(file: Path) -> list[dict[str, Any]]:
    """Return the objects of a JSONL file."""
    return [json.loads(line) for line in file.read_text().splitlines()]
