"""The metrics of a process of a run, and its curves, if its configuration asks for them.

Their packages are imported only then. Who lacks one for curves is told so once.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, nullcontext
from importlib.metadata import version
from importlib.util import find_spec
from typing import TYPE_CHECKING

from everstep.elastic.agent.agent import Agent
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.launch.signals import stop_signals
from everstep.elastic.metrics.scalar_log import ScalarLog
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.notices import LauncherNotice
from everstep.elastic.run_files.cached_stats import CachedStats
from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.time_breakdown import StepLine
from everstep.elastic.store.port import Store

if TYPE_CHECKING:
    from everstep.elastic.metrics.job_metrics import JobMetrics

CACHE_SECONDS = 600.0


class ProcessMetrics:
    """The metrics of this process, which are served on `port`; none for 0."""

    def __init__(self, run: RunSpec, port: int) -> None:
        self.job_is_over = False
        """To be set when the job has ended: Prometheus is to see that."""
        self._run = run
        self._port = port
        self._job: JobMetrics | None = None
        if port:
            from everstep.elastic.metrics.job_metrics import JobMetrics

            self._job = JobMetrics(version("everstep"))

    def beside(self, listener: Listener) -> Listener:
        """A listener of the leader's recorder that also tells the metrics."""
        for tool in self._run.curves:
            if find_spec(tool) is None:
                says = f"train.{tool}: there are no curves without pip install 'everstep[{tool}]'"
                listener(LauncherNotice(says=says))
        job = self._job
        if job is None:
            return listener

        def listen(entry: JournalEntry | StepLine) -> None:
            job.note(entry)
            listener(entry)

        return listen

    @asynccontextmanager
    async def served(
        self,
        now: Callable[[], float],
        leads: Callable[[], bool] | None = None,
        agents: Sequence[Agent] = (),
        store: Store | None = None,
    ) -> AsyncIterator[None]:
        """Serve them until the end of the block; the end of a job, until it was read or a signal
        comes.

        `leads` says whether this process leads the job; None: it never does. It is measured how
        soon `store` answers. Raises OSError if the port is taken.
        """
        run = self._run
        curves = [
            ScalarLog(tool, run.run_dir, leads)
            for tool in run.curves
            if leads is not None and find_spec(tool) is not None
        ]
        for each in curves:
            each.start()
        over = threading.Event()
        if leads is not None and not run.is_launched:
            # Nothing waits for it, as a file system may not answer.
            threading.Thread(target=self._cache, args=(now, leads, over), daemon=True).start()
        try:
            async with (
                self._pages(self._job, now, leads, agents, store) if self._job else nullcontext()
            ):
                yield
        finally:
            over.set()
            for each in curves:
                await asyncio.to_thread(each.finish)

    def _cache(
        self, now: Callable[[], float], leads: Callable[[], bool], over: threading.Event
    ) -> None:
        """Keep `everstep status` quick."""
        while not over.wait(CACHE_SECONDS):
            if leads():
                CachedStats(self._run.run_dir).read(now())

    @asynccontextmanager
    async def _pages(
        self,
        job: JobMetrics,
        now: Callable[[], float],
        leads: Callable[[], bool] | None,
        agents: Sequence[Agent],
        store: Store | None,
    ) -> AsyncIterator[None]:
        from everstep.elastic.metrics.agent_metrics import StoreProbe
        from everstep.elastic.metrics.page import JobFeed, ProcessPage
        from everstep.elastic.metrics.server import MetricsServer

        feed = JobFeed(self._run.run_dir, job) if leads is not None else None
        probe = StoreProbe(store, self._run.job) if store is not None else None
        page = ProcessPage(
            now, lambda: self.job_is_over, feed, leads or (lambda: False), agents, probe
        )
        server = MetricsServer(self._run.metrics, self._port, page)
        asking = asyncio.create_task(probe.run()) if probe is not None else None
        if feed is not None:
            feed.start()
        try:
            yield
        finally:
            if feed is not None:
                await asyncio.to_thread(feed.finish)
            for number in stop_signals():
                asyncio.get_running_loop().add_signal_handler(number, server.stop_waiting)
            await asyncio.to_thread(server.close, waits=self.job_is_over)
            if asking is not None:
                asking.cancel()
