"""The metrics and readiness of one process: a controller, an agent, or a single-machine run.

The job's metrics come from the run's files, which a thread reads for each scrape. A standby
controller reads them now and then, so that its counters are ready as soon as it leads. Only the
leader serves them, so Prometheus sees one job however many controllers it has.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from prometheus_client import Metric

from everstep.elastic.agent.agent import Agent, AgentStats
from everstep.elastic.agent.devices import DeviceState
from everstep.elastic.metrics.agent_metrics import WORKING, StoreProbe, agent_families
from everstep.elastic.metrics.job_metrics import JobMetrics
from everstep.elastic.metrics.series import gauge
from everstep.elastic.run_files.own_errors import ErrorLog, one_line

READ_SECONDS = 60.0
"""The longest time between two reads of the run's files."""
RETRY_SECONDS = 1.0
SCRAPE_SECONDS = 0.5
"""The time after which a scrape gets the results of an earlier read."""
END_SECONDS = 10.0
"""The time limit of the last read, because a file system may hang."""
STORE_SECONDS = 10.0
"""The time without an answer after which the store counts as unreachable."""


class JobFeed(threading.Thread):
    """A thread that feeds the run's files into the job's metrics until `finish` is called.

    `has_read` becomes true once the existing content has been read. Until then the counters are too
    low, and Prometheus would mistake their rise for new events. `problem` says why reading has
    failed, until another line has been read.
    """

    def __init__(self, run_dir: Path, metrics: JobMetrics) -> None:
        super().__init__(name="run-files", daemon=True)
        self.metrics = metrics
        self.has_read = False
        self.problem: str | None = None
        self._run_dir = run_dir
        self._is_over = threading.Event()
        self._is_wanted = threading.Event()
        self._is_fresh = threading.Event()

    def run(self) -> None:
        """Read the new journal and step lines whenever they are wanted, also after an error."""
        errors = ErrorLog()
        while True:
            self._is_wanted.clear()
            is_last = self._is_over.is_set()
            with errors.contained("Reading the run's files for the metrics"):
                self._read()
            self._is_fresh.set()
            if is_last:
                return
            self._is_wanted.wait(RETRY_SECONDS if self.problem else READ_SECONDS)

    def refresh(self) -> None:
        """Have the new lines read. This waits briefly, unless an earlier read is still running."""
        is_idle = self._is_fresh.is_set()
        self._is_fresh.clear()
        self._is_wanted.set()
        if is_idle and self.is_alive():
            self._is_fresh.wait(SCRAPE_SECONDS)

    def _read(self) -> None:
        try:
            for entry in self.metrics.unread(self._run_dir):
                self.metrics.add(entry)
                self.problem = None
        except Exception as error:
            self.problem = f"The run's files cannot be read: {one_line(error)}"
            raise
        self.has_read |= self.problem is None

    def finish(self) -> None:
        """Read the remaining journal and step lines, and stop the thread."""
        self._is_over.set()
        self._is_wanted.set()
        self.join(END_SECONDS)


class ProcessPage:
    """The Prometheus metrics and the readiness status that one process serves over HTTP.

    `now` is the job's clock, and `is_over` says whether the job has ended. `feed` reads the job's
    metrics from the run directory. `leads` says whether this process is the active controller.
    """

    def __init__(
        self,
        now: Callable[[], float],
        is_over: Callable[[], bool],
        feed: JobFeed | None = None,
        leads: Callable[[], bool] = lambda: False,
        agents: Sequence[Agent] = (),
        store: StoreProbe | None = None,
    ) -> None:
        self._now = now
        self._is_over = is_over
        self._feed = feed
        self._leads = leads
        self._agents = agents
        self._store = store
        self._has_been_ready = False

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics of the process."""
        feed = self._feed
        if feed is not None:
            leads = self._leads()
            text = "Whether this controller leads the job (1) or is on standby (0)."
            yield gauge("leader", text, leads)
            if leads:
                feed.refresh()
            if leads and feed.has_read and feed.problem is None:
                yield from feed.metrics.collect(self._now())
            elif leads:
                yield from feed.metrics.hung_storage()
        if self._agents:
            yield from agent_families([agent.stats() for agent in self._agents])
        if self._store is not None:
            yield self._store.collect()

    def unready(self) -> str | None:
        """Return why the process is not ready, or None if it is."""
        if self._is_over():
            return "The job has ended."
        if self._feed is None and self._agents:
            (agent,) = self._agents
            return self._agent_unready(agent.stats())
        if self._feed is not None and self._feed.problem is not None:
            return self._feed.problem
        if self._store is not None and self._store.waits > STORE_SECONDS:
            return f"The store has not answered for {self._store.waits:.0f} s."
        for stats in map(Agent.stats, self._agents):
            if stats.state is None:
                return f"The agent of node {stats.node} is not registered."
        return None

    def _agent_unready(self, stats: AgentStats) -> str | None:
        """Return why an agent in a process of its own is not ready, or None if it is.

        A disruption budget admits the next eviction once a new pod is ready, and protects no pod
        that is not. So an agent stays ready through recoveries and outages of the store.
        """
        if stats.outage is not None:
            return f"Node {stats.node} has no usable GPU, because {stats.outage}."
        if self._has_been_ready:
            return None
        if stats.state is None:
            return f"The agent of node {stats.node} is not registered."
        states = set(stats.devices.values())
        if DeviceState.STARTING in states or states.isdisjoint(WORKING):
            return f"The workers of node {stats.node} are starting."
        self._has_been_ready = True
        return None

    def unhealthy(self) -> str | None:
        """Return why the process should be replaced, or None if it should not."""
        if any(agent.awaits_replacement for agent in self._agents):
            return "The agent has left the job, because it has no usable GPU."
        return None
