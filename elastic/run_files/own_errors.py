"""Logs everstep's own unexpected errors, and keeps them from ending more than the part that raised.

A *side job* is work that training can do without for a while, such as metrics and probes.
"""

from __future__ import annotations

import asyncio
import logging
import math
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TypeVar

from everstep.elastic.run_files.output import log_error
from everstep.elastic.run_files.redaction import redacted

FIRST_PAUSE_SECONDS = 1.0
LONGEST_PAUSE_SECONDS = 30.0
QUIET_SECONDS = 600.0
"""The time without an error after which the next one counts as the first again."""
Result = TypeVar("Result")

_log = logging.getLogger(__name__)


class Backoff:
    """The number of `errors` in a row, and the pause in `seconds` that follows the last one."""

    def __init__(self) -> None:
        self.errors = 0
        self.seconds = 0.0
        self._last_at = -math.inf

    def add_error(self, now: float) -> None:
        """Count an error, and double the pause."""
        if now - self._last_at > QUIET_SECONDS:
            self.errors = 0
            self.seconds = 0.0
        self.errors += 1
        self.seconds = min(2 * self.seconds or FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
        self._last_at = now


class ErrorLog:
    """The errors of one part of everstep. Tracebacks also go to the run's `logs`, if given."""

    def __init__(self, logs: Path | None = None) -> None:
        self._logs = logs
        self._counts = Counter[object]()

    def add(self, error: Exception) -> str | None:
        """Write an error's traceback, and return the line that tells the user of it.

        A bug may raise at every step for weeks, so only its 1st, 2nd, 4th, 8th... occurrence is
        written. The result is None for the others.
        """
        frames = traceback.walk_tb(error.__traceback__)
        place = type(error), *((frame.f_code, line) for frame, line in frames)
        self._counts[place] += 1
        if self._counts[place].bit_count() > 1:
            return None
        if self._logs is None:
            return one_line(error)
        return log_error(error, self._logs)

    def contained(self, side_job: str) -> _Contained:
        """Return a context manager that logs an exception in its block, instead of raising it."""
        return _Contained(self, side_job)


class _Contained:
    def __init__(self, errors: ErrorLog, side_job: str) -> None:
        self._errors = errors
        self._side_job = side_job

    def __enter__(self) -> None:
        return

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> bool:
        if not isinstance(error, Exception):
            return False
        if line := self._errors.add(error):
            _log.error("%s failed, but the job continues: %s", self._side_job, line, exc_info=error)
        return True


async def keep_running(
    side_job: str, work: Callable[[], Awaitable[Result]], logs: Path | None = None
) -> Result:
    """Run `work` until it returns, and start it again with growing pauses whenever it raises."""
    errors = ErrorLog(logs)
    backoff = Backoff()
    while True:
        with errors.contained(side_job):
            return await work()
        backoff.add_error(asyncio.get_running_loop().time())
        await asyncio.sleep(backoff.seconds)


def one_line(error: BaseException) -> str:
    """Return an error's type and message."""
    return f"{type(error).__name__}: {redacted(str(error))}"
