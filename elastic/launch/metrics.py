"""A process's Prometheus metrics, if they are enabled. Their package is imported only then."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, closing, contextmanager, nullcontext
from dataclasses import dataclass
from importlib.metadata import version
from importlib.util import find_spec
from typing import TYPE_CHECKING

from everstep.elastic.agent.agent import Agent
from everstep.elastic.config.metrics import MetricsConfig
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.launch.signals import on_stop_signals
from everstep.elastic.linux.threads import Threads, start_thread
from everstep.elastic.metrics.targets import write_target
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.run_files.brief_journal import read_brief_journal
from everstep.elastic.run_files.cached_stats import read_stats
from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.own_errors import ErrorLog, keep_running
from everstep.elastic.run_files.time_breakdown import StepLine
from everstep.elastic.store.port import Store

if TYPE_CHECKING:
    from prometheus_client import Metric

    from everstep.elastic.metrics.job_metrics import JobMetrics

CACHE_SECONDS = 600.0
FIRST_CACHE_SECONDS = 5.0
"""A new leader begins early, because a run of another version has to be read from its start."""


@dataclass(slots=True)
class WaitingPage:
    """The metrics and readiness of a controller that waits for its first agent, as `why` says."""

    why: str
    problem: str = ""
    """What keeps the agents from starting, if that is known."""

    def collect(self) -> Iterator[Metric]:
        """Yield the only series of a job that has not started."""
        from everstep.elastic.metrics.series import gauges

        text = (
            "Served, as 1, by a controller until an agent has read the script. The label says "
            "what keeps the agents from starting, if that is known."
        )
        yield gauges("waiting_for_agents", text, "problem", {self.problem: 1})

    def unready(self) -> str:
        """Return why the controller is not ready."""
        return self.problem or self.why

    @contextmanager
    def served(self, config: MetricsConfig) -> Iterator[None]:
        """Answer probes and scrapes until the end of the block."""
        # The preflight checks report a missing package.
        if not config.port or find_spec("prometheus_client") is None:
            yield
            return
        from everstep.elastic.metrics.server import MetricsServer

        with closing(MetricsServer(config, config.port, self)):
            yield


class ProcessMetrics:
    """The metrics of the process `name`, which are served on `port` unless it is 0."""

    def __init__(self, run: RunSpec, port: int, name: str = "controller0") -> None:
        self.job_is_over = False
        """Whether the job has ended. Callers set this so that Prometheus sees the end."""
        self._run = run
        self._port = port
        self._name = name
        self._errors = ErrorLog(run.logs)
        self._job: JobMetrics | None = None
        if port:
            from everstep.elastic.metrics.job_metrics import JobMetrics

            self._job = JobMetrics(version("everstep"))

    def wrap_listener(self, listener: Listener) -> Listener:
        """Wrap a journal listener so that it also updates the metrics."""
        job = self._job
        if job is None:
            return listener

        def listen(entry: JournalEntry | StepLine) -> None:
            with self._errors.contained("Updating the metrics"):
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
        """Serve the metrics until the end of the block.

        If the job has ended, keep serving until the final metrics are scraped or a signal arrives.
        `leads` returns whether this process is the leader, and is None if it never is. The latency
        of `store` is measured. Raises OSError if the port is in use.
        """
        over = threading.Event()
        if leads is not None and not self._run.is_launched:
            # This thread is never joined, because the file system may hang.
            start_thread("stats-cache", self._cache, now, leads, over)
        try:
            async with (
                self._pages(self._job, now, leads, agents, store) if self._job else nullcontext()
            ):
                yield
        finally:
            over.set()

    def _cache(
        self, now: Callable[[], float], leads: Callable[[], bool], over: threading.Event
    ) -> None:
        """Keep the caches fresh that `everstep status`, the next leader and the summary read."""
        pause = FIRST_CACHE_SECONDS
        while not over.wait(pause):
            if leads():
                pause = CACHE_SECONDS
                with self._errors.contained("Caching the job's statistics"):
                    read_brief_journal(self._run.run_dir)
                    read_stats(self._run.run_dir, now())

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
        run_dir = self._run.run_dir.absolute()
        server = MetricsServer(self._run.metrics, self._port, page, str(run_dir))

        async def list_target() -> None:
            role = "agent" if leads is None else "controller"
            args = run_dir, self._name, role, self._run.metrics.address, self._port
            await asyncio.wrap_future(Threads().submit(write_target, *args))

        side_jobs = [keep_running("Writing the target for Prometheus", list_target, self._run.logs)]
        if probe is not None:
            side_jobs += [keep_running("Measuring the store's latency", probe.run, self._run.logs)]
        tasks = [asyncio.create_task(side_job) for side_job in side_jobs]
        if feed is not None:
            feed.start()
        try:
            yield
        finally:
            if feed is not None:
                await asyncio.to_thread(feed.finish)
            on_stop_signals(lambda _number: server.stop_waiting())
            await asyncio.to_thread(server.close, waits=self.job_is_over)
            for task in tasks:
                task.cancel()
