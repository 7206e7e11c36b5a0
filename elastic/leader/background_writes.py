"""Background writes of a run's files, for which the leader's event loop never waits long.

While the files are writable, every journal entry is written before the leader's next write to the
store, so a successor finds them complete. Files that cannot be written do not block the job. The
recorder buffers the lines, the leader retries every `RETRY_SECONDS`, and its listener is notified
once a minute.

Unlike the store, files have no guard against an old leader. So `write` takes the event loop's time
until which the leader has claimed them (`election`), and starts no line after that time. The last
writes of a job may take minutes, so `conclude` renews the claim itself.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable

from everstep.elastic.linux.threads import in_thread
from everstep.elastic.protocol.journal.job import FilesWrittenLateEntry
from everstep.elastic.protocol.journal.notices import FilesWaitNotice, LauncherNotice
from everstep.elastic.run_files.journal import Recorder
from everstep.elastic.run_files.own_errors import one_line
from everstep.health.formatting import duration

INTERVAL_SECONDS = 0.1
"""The time between two batched writes of non-urgent lines to the run's files. Handing each line to
a thread would cost more than writing it."""
WRITE_WAIT_SECONDS = 0.5
"""The time that the leading controller waits for a file write. A slower write continues in the
background."""
SLOW_SECONDS = 5.0
"""The time after which a write counts as failing."""
RETRY_SECONDS = 1.0
NOTIFY_SECONDS = 60.0
"""Time between two notices that files cannot be written."""
END_SECONDS = 10.0
"""The least time allowed for the remaining writes when the job has ended."""
SUMMARY_SECONDS = 60.0
"""The time allowed for the summary, which reads all steps if they are not in a cache yet."""

Claim = Callable[[], Awaitable[float]]
"""A function that claims the run's files, and returns the event loop time at which that ends."""

_log = logging.getLogger(__name__)


class BackgroundWrites:
    """A writer that appends to a run's event log (journal) and step log in the background.

    `now` returns the time on the job's clock, for the timestamps of journal entries.
    """

    def __init__(self, recorder: Recorder, now: Callable[[], float]) -> None:
        self._recorder = recorder
        self._now = now
        self._loop = asyncio.get_running_loop()
        self._attempt: asyncio.Future[None] | None = None
        self._began_at = -math.inf
        self._failing_since: float | None = None
        self._retry_at = self._notify_at = -math.inf

    async def write(self, leads_until: float, *, at_once: bool = True) -> None:
        """Write the buffered journal and step lines, unless a write has just failed.

        Without `at_once`, the lines may wait for a later call.
        """
        if self._attempt is None:
            now = self._loop.time()
            early = not at_once and now < self._began_at + INTERVAL_SECONDS
            if early or not self._recorder.waiting or now < self._retry_at:
                return
            self._began_at = now
            self._attempt = in_thread(self._recorder.write, lambda: self._loop.time() < leads_until)
            if not self._attempt.done():
                await asyncio.wait([self._attempt], timeout=WRITE_WAIT_SECONDS)
        if not self._attempt.done():
            if self._loop.time() - self._began_at >= SLOW_SECONDS:
                self._failed(f"a write has been blocked for {SLOW_SECONDS:g} s")
            return
        attempt = self._attempt
        self._attempt = None
        try:
            attempt.result()
        except OSError as error:
            self._retry_at = self._loop.time() + RETRY_SECONDS
            self._failed(str(error))
        else:
            self._succeeded()

    async def conclude(
        self, claim: Claim, patience: Callable[[], float] = lambda: 0.0
    ) -> str | None:
        """Write the remaining lines and the run's summary. Return why lines are unwritten.

        `patience` returns the seconds for which a write may be blocked, which a signal may lower.
        Raises GuardFailed if the leadership is lost, which leaves the rest to the next leader.
        """
        if self._attempt is not None:
            waited = await self._outwait(self._attempt, patience)
            if not self._attempt.done():
                return f"a write did not finish within {waited:.0f} s"
            # The lines that this attempt could not write are retried below.
            self._attempt.exception()
        if self._failing_since is not None:
            # If the journal is writable now, it records which lines were dropped.
            self._succeeded()
        last = asyncio.create_task(self._write_rest(claim))
        try:
            waited = await self._outwait(last, patience)
            if not last.done():
                return f"the final write did not finish within {waited:.0f} s"
            last.result()
        except OSError as error:
            return str(error)
        finally:
            last.cancel()
        # It needs no claim, because it replaces its file at once with what the others say.
        await self._summarize()
        return None

    async def _write_rest(self, claim: Claim) -> None:
        """Write all buffered lines, and keep the files claimed for as long as that takes."""

        def is_claimed() -> bool:
            return self._loop.time() < leads_until

        while True:
            leads_until = await claim()
            attempt = in_thread(self._recorder.write, is_claimed)
            while not (await asyncio.wait([attempt], timeout=INTERVAL_SECONDS))[0]:
                leads_until = await claim()
            attempt.result()
            if not self._recorder.waiting:
                return

    async def _outwait(self, write: asyncio.Future[None], patience: Callable[[], float]) -> float:
        """Wait for one of the last writes, and return the seconds spent."""
        began_at = self._loop.time()
        if not write.done():
            await asyncio.wait([write], timeout=END_SECONDS)
        if not write.done() and patience() > END_SECONDS:
            says = (
                f"The job is over, and waits up to {duration(patience())} for its storage to take "
                "the end of its journal."
            )
            self._recorder.notify(self._now(), LauncherNotice(says=says))
        while not write.done() and self._loop.time() < began_at + patience():
            await asyncio.wait([write], timeout=RETRY_SECONDS)
        return self._loop.time() - began_at

    async def _summarize(self) -> None:
        """Try to write the summary. It only repeats the other files, so the job can do without."""
        writing = in_thread(self._recorder.conclude)
        if not writing.done():
            await asyncio.wait([writing], timeout=SUMMARY_SECONDS)
        if not writing.done():
            problem = f"it took more than {SUMMARY_SECONDS:g} s"
        elif error := writing.exception():
            problem = one_line(error)
        else:
            return
        _log.warning("summary.json was not written (%s). Use `everstep status` instead.", problem)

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
        seconds = self._loop.time() - self._failing_since
        self._failing_since = None
        dropped = self._recorder.take_dropped()
        entry = FilesWrittenLateEntry(
            seconds=round(seconds, 3), dropped_steps=dropped.steps, dropped_entries=dropped.entries
        )
        self._recorder.add_entry(self._now(), entry)
