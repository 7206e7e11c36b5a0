"""Writes the files of a run beside the leader's event loop, which never waits for them for long.

Files that can be written have every entry before the leader writes to the store what follows, so
that a successor finds them whole. Files that cannot do not hold the job up: the recorder keeps what
is to be written, the leader tries again every `RETRY_SECONDS`, and its listener is notified once a
minute.

Files have no guard as the store has. So `write` takes the time, of the event loop, until which the
leader surely leads, and begins no line after it.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from everstep.elastic.protocol.journal.job import FilesWrittenLateEntry
from everstep.elastic.protocol.journal.notices import FilesWaitNotice
from everstep.elastic.run_files.journal import Recorder
from everstep.elastic.run_files.threads import Threads

INTERVAL_SECONDS = 0.1
"""Time between two writes of lines that nothing depends on: a thread costs more than a line."""
WRITE_WAIT_SECONDS = 0.5
"""How long the leader waits for a write; one that takes longer goes on without it."""
SLOW_SECONDS = 5.0
"""How long a write may take before it counts as failing."""
RETRY_SECONDS = 1.0
NOTIFY_SECONDS = 60.0
"""Time between two notices that files cannot be written."""
END_SECONDS = 10.0
"""How long the files may take for the rest when the job is over."""


class BackgroundWrites:
    """The writes of one recorder. `now` is the job's clock, for entries."""

    def __init__(self, recorder: Recorder, now: Callable[[], float]) -> None:
        self._recorder = recorder
        self._now = now
        self._loop = asyncio.get_running_loop()
        self._attempt: asyncio.Future[None] | None = None
        self._began_at = -math.inf
        self._failing_since: float | None = None
        self._retry_at = self._notify_at = -math.inf

    async def write(self, leads_until: float, *, at_once: bool = True) -> None:
        """Write what waits, unless the last failure was just now.

        If it need not be `at_once`, it may wait for one of the next calls.
        """
        if self._attempt is None:
            now = self._loop.time()
            early = not at_once and now < self._began_at + INTERVAL_SECONDS
            if early or not self._recorder.waiting or now < self._retry_at:
                return
            self._began_at = now
            self._attempt = self._loop.run_in_executor(
                Threads(), self._recorder.write, lambda: self._loop.time() < leads_until
            )
            if not self._attempt.done():
                await asyncio.wait([self._attempt], timeout=WRITE_WAIT_SECONDS)
        if not self._attempt.done():
            if self._loop.time() - self._began_at >= SLOW_SECONDS:
                self._failed(f"they did not take a line for {SLOW_SECONDS:g} s")
            return
        attempt, self._attempt = self._attempt, None
        try:
            attempt.result()
        except OSError as error:
            self._retry_at = self._loop.time() + RETRY_SECONDS
            self._failed(str(error))
        else:
            self._succeeded()

    async def conclude(self) -> str | None:
        """Write the rest, and the summary; returns why that is not possible, if it is not."""
        if self._attempt is not None:
            await asyncio.wait([self._attempt], timeout=END_SECONDS)
            if not self._attempt.done():
                return f"they did not take what was written for {END_SECONDS:g} s"
            # What it could not write is tried again.
            self._attempt.exception()
        if self._failing_since is not None:
            # The journal says what it lacks, if it can be written now.
            self._succeeded()
        last = self._loop.run_in_executor(Threads(), self._recorder.conclude)
        if not last.done():
            await asyncio.wait([last], timeout=END_SECONDS)
        if not last.done():
            return f"they did not take the end of it within {END_SECONDS:g} s"
        try:
            last.result()
        except OSError as error:
            return str(error)
        return None

    def _failed(self, problem: str) -> None:
        if self._failing_since is None:
            self._failing_since = self._began_at
        if self._loop.time() >= self._notify_at:
            self._notify_at = self._loop.time() + NOTIFY_SECONDS
            notice = FilesWaitNotice(problem=problem, lines=self._recorder.waiting)
            self._recorder.notify(self._now(), notice)

    def _succeeded(self) -> None:
        if self._failing_since is None:
            return
        seconds, self._failing_since = self._loop.time() - self._failing_since, None
        dropped = self._recorder.take_dropped()
        entry = FilesWrittenLateEntry(
            seconds=round(seconds, 3), dropped_steps=dropped.steps, dropped_entries=dropped.entries
        )
        self._recorder.add_entry(self._now(), entry)
