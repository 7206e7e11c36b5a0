"""Calls a script's `on_step` with a timeout, and captures its output and its exception."""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from everstep.elastic.linux.spool import name_of, own_output_size
from everstep.health.formatting import duration
from everstep.trainer.script.tracebacks import USER_ERRORS, UserError, is_device_error

MAX_PRINTED_BYTES = 4096
"""The limit on the captured output of one call of the user's callback. The worker's log has the
full output."""
INTERRUPT = signal.SIGRTMIN
"""The signal that interrupts a callback. SIGALRM is left for the script to use."""


class CallbackTimeout(BaseException):
    """The timeout of a callback. It is a BaseException, so that a retry loop cannot swallow it."""


class Outcome(NamedTuple):
    """The stdout and stderr of one callback call, and its error if it failed."""

    printed: str
    failure: UserError | None


def call(
    on_step: Callable[[Mapping[str, Any]], object],
    metrics: Mapping[str, Any],
    timeout_seconds: float,
    log: Path,
) -> Outcome:
    """Call `on_step` in the main thread. Only GPU errors and out-of-memory errors propagate."""
    start, failure = _log_size(log), None
    try:
        with _deadline(timeout_seconds):
            on_step(metrics)
    except (*USER_ERRORS, CallbackTimeout) as error:
        if is_device_error(error):
            raise
        failure = UserError("the callback", error)
    return Outcome(_logged_since(log, start), failure)


@contextmanager
def _deadline(seconds: float) -> Iterator[None]:
    """Raise CallbackTimeout inside the block if it is still running after `seconds`."""
    is_running = True

    def interrupt(*_: object) -> None:
        if is_running:
            raise CallbackTimeout(
                f"The callback did not return within {duration(seconds)}. If it needs longer, "
                "raise health.callback_timeout_seconds."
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


def _log_size(log: Path) -> int:
    """Return the size of the log file that receives the worker's stdout and stderr.

    Reading that file also captures loggers, native code and child processes, which replacing
    `sys.stdout` would miss.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    return own_output_size(log)


def _logged_since(log: Path, start: int) -> str:
    size = _log_size(log) - start
    if size <= 0:
        return ""
    try:
        with log.open("rb") as file:
            file.seek(start)
            text = file.read(min(size, MAX_PRINTED_BYTES)).decode(errors="replace").rstrip()
    except OSError:
        return ""
    text = text.lstrip("\0")  # A spool keeps only the end of a long output.
    cut = size - MAX_PRINTED_BYTES
    return f"{text}\n({cut} more bytes are in {name_of(log)})" if cut > 0 else text
