"""Calls a script's `on_step`: with a deadline, and captures its output and its exception."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from everstep.elastic.run_files.output import STDOUT
from everstep.health.formatting import duration
from everstep.trainer.script.tracebacks import USER_ERRORS, UserError, is_device_error

MOST_PRINTED_BYTES = 4096
"""Of one call. The worker's log has all of it."""
INTERRUPT = signal.SIGRTMIN
"""Not SIGALRM, which the script may use itself."""


class CallbackTimeout(BaseException):
    """Interrupts a callback. It is no Exception, which a loop of retries would swallow."""


class Outcome(NamedTuple):
    """What a call wrote to stdout and stderr, and how it failed if it did."""

    printed: str
    failure: UserError | None


def call(
    on_step: Callable[[Mapping[str, Any]], object],
    figures: Mapping[str, Any],
    timeout_seconds: float,
) -> Outcome:
    """Call `on_step` in the main thread. Raises only errors of the GPU, and for lack of memory."""
    start, failure = _log_size(), None
    try:
        with _deadline(timeout_seconds):
            on_step(figures)
    except (*USER_ERRORS, CallbackTimeout) as error:
        if is_device_error(error):
            raise
        failure = UserError("the callback", error)
    return Outcome(_logged_since(start), failure)


@contextmanager
def _deadline(seconds: float) -> Iterator[None]:
    """Raise CallbackTimeout within the block, wherever it is after so long."""
    is_running = True

    def interrupt(*_: object) -> None:
        if is_running:
            raise CallbackTimeout(
                f"the callback did not return within {duration(seconds)}; if it needs longer, "
                "raise health.callback_timeout_seconds"
            )

    signal.signal(INTERRUPT, interrupt)
    timer = threading.Timer(seconds, signal.pthread_kill, (threading.get_ident(), INTERRUPT))
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        is_running = False
        timer.cancel()


def _log_size() -> int:
    """A worker's stdout and stderr are one log file. Reading that back also finds what loggers,
    native code and child processes wrote, which replacing `sys.stdout` would miss."""
    sys.stdout.flush()
    sys.stderr.flush()
    return os.fstat(STDOUT).st_size


def _logged_since(start: int) -> str:
    size, log = _log_size() - start, Path(f"/proc/self/fd/{STDOUT}")
    if size <= 0:
        return ""
    try:
        with log.open("rb") as file:
            file.seek(start)
            text = file.read(min(size, MOST_PRINTED_BYTES)).decode(errors="replace").rstrip()
    except OSError:
        return ""
    cut = size - MOST_PRINTED_BYTES
    return f"{text}\n({cut} more bytes are in {log.readlink()})" if cut > 0 else text
