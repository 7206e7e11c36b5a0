"""The debug logs that `EVERSTEP_LOG=debug` turns on: one for each node, and one for the leader.

An agent opens its node's log as a spool, and its workers and ranks append to that through /proc.
So a line never waits for storage and outlasts a kill, and no wrapper has to pass on the variable.

Records go straight to a handler. A `Logger` would share its settings with the script, obey its
`logging.disable`, and be seen by its record factories and error trackers.

Callers leave out flags, variables and the texts of errors, since these may hold secrets.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cache
from pathlib import Path
from typing import Final, TypeVar

from everstep.elastic.linux.spool import NAME_PREFIX, open_spool
from everstep.elastic.run_files.debug_text import decision_text

Effect = TypeVar("Effect")
VARIABLE: Final = "EVERSTEP_LOG"
MAX_BYTES: Final = 32 << 20
"""The size at which a log is rotated. One older file is kept."""
PREFIX: Final = "everstep-debug-"
_FORMAT: Final = "%(asctime)s.%(msecs)03dZ %(name)s [%(process)d %(threadName)s] %(message)s"
_UNTIMED: Final = nullcontext()
_log = logging.getLogger(__name__)


class _SpoolHandler(logging.Handler):
    """Appends each line in one piece. It outlasts `dictConfig`, which closes all handlers."""

    def __init__(self, spool: int) -> None:
        super().__init__()
        self._spool = spool
        self._file = os.fstat(spool)
        self.formatter = logging.Formatter(_FORMAT, "%Y-%m-%dT%H:%M:%S")
        self.formatter.converter = time.gmtime

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(OSError):
            # A script may have closed the descriptor, and opened a file of its own.
            if os.path.samestat(os.fstat(self._spool), self._file):
                os.write(self._spool, f"{self.format(record)}\n".encode(errors="replace"))


class DebugLog:
    """The lines of one writer, which are discarded unless it has opened or joined a log."""

    def __init__(self) -> None:
        self.address = ""
        """What another process on this host needs to `join` the log, or "" if that is off."""
        self._writer = ""
        self._handler: _SpoolHandler | None = None

    @classmethod
    def open(cls, logs: Path | None, name: str) -> DebugLog:
        """Return the log of `name` in the folder `logs`, which is on if the variable says so."""
        log = cls()
        level = os.environ.get(VARIABLE, "")
        if level.lower() == "debug" and logs is not None:
            with suppress(OSError):
                log.join(_address_of(logs / f"{PREFIX}{name}.log", os.getpid()), name)
        elif level and logs is not None:
            _log.warning("%s=%s has no effect. Set it to `debug`, or unset it.", VARIABLE, level)
        return log

    def join(self, address: str, writer: str) -> None:
        """Write to the log at `address` from now on, under the name `writer`."""
        self._writer = writer
        with suppress(OSError):
            self._handler = _handler_at(address) if address else None
            self.address = address

    def debug(self, message: str, *args: object) -> None:
        """Log a line. Pass only numbers and everstep's own words, since others may be secret."""
        if self._handler is not None:
            record = logging.LogRecord(self._writer, logging.DEBUG, "", 0, message, args, None)
            self._handler.handle(record)

    def timed(self, message: str, *args: object) -> AbstractContextManager[None]:
        """Log when a `with` block begins and ends, so that one which sticks stands out."""
        return _UNTIMED if self._handler is None else self._timed(message % args)

    def decide(
        self, handle: Callable[..., list[Effect]], event: object, *args: object
    ) -> list[Effect]:
        """Pass an event to a state machine's `handle`, and log it with its effects or error."""
        if self._handler is None:
            return handle(event, *args)
        try:
            effects = handle(event, *args)
        except Exception as error:
            self.debug("%s", decision_text(event, [error]))
            raise
        if text := decision_text(event, effects):
            self.debug("%s", text)
        return effects

    @contextmanager
    def _timed(self, what: str) -> Iterator[None]:
        self.debug("begin: %s", what)
        began = time.monotonic()
        try:
            yield
        except BaseException as error:
            self.debug("%s after %.3f s: %s", type(error).__name__, time.monotonic() - began, what)
            raise
        self.debug("end after %.3f s: %s", time.monotonic() - began, what)


@cache
def _address_of(log: Path, pid: int) -> str:
    return f"/proc/{pid}/fd/{open_spool(log, rotate_at=MAX_BYTES)}"


@cache
def _handler_at(address: str) -> _SpoolHandler | None:
    # Behind a wrapper with its own PID namespace, the address may be that of any file.
    if not str(Path(address).readlink()).startswith(f"/memfd:{NAME_PREFIX}{PREFIX}"):
        return None
    return _SpoolHandler(os.open(address, os.O_WRONLY | os.O_APPEND))


debug_log: Final = DebugLog()
"""The log of this worker or rank. Agents and controllers may share a process, so each has its own.
"""
