"""What a process of a job shows: a controller, an agent, or both and more in a run on one machine.

The figures of the job come from the files of its run, which a thread reads as they grow. A
controller that stands by reads them too, so that its counters are there as soon as it leads. Only
the leader shows them: there is one job, however many controllers it has.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from prometheus_client import Metric

from everstep.elastic.agent.agent import Agent
from everstep.elastic.metrics.agent_metrics import StoreProbe, agent_families
from everstep.elastic.metrics.job_metrics import JobMetrics
from everstep.elastic.metrics.series import gauge
from everstep.elastic.run_files.run_reader import RunReader

READ_SECONDS = 1.0
"""Time between two looks at the run's files."""
END_SECONDS = 10.0
"""How long the last look may take: a file system may not answer."""
STORE_SECONDS = 10.0
"""A store that takes longer to answer is out of reach."""

_log = logging.getLogger(__name__)


class JobFeed(threading.Thread):
    """Gives what the files of a run have to its metrics, until `finish`.

    `has_read`: all that was there at the beginning has been read. Until then counters are too low,
    and Prometheus would take their rise for news. `problem`: why nothing is read any more.
    """

    def __init__(self, run_dir: Path, metrics: JobMetrics) -> None:
        super().__init__(name="run-files", daemon=True)
        self.metrics = metrics
        self.has_read = False
        self.problem: str | None = None
        self._reader = RunReader(run_dir)
        self._is_over = threading.Event()

    def run(self) -> None:
        """Read what is new, once a second."""
        try:
            while True:
                is_last = self._is_over.is_set()
                for entry in self._reader.read():
                    self.metrics.add(entry)
                self.has_read = True
                if is_last:
                    return
                self._is_over.wait(READ_SECONDS)
        except Exception as error:
            self.problem = f"the run's files cannot be read: {type(error).__name__}: {error}"
            _log.exception("the metrics of the job stand still")

    def finish(self) -> None:
        """Read the rest, and end."""
        self._is_over.set()
        self.join(END_SECONDS)


class ProcessPage:
    """The page of a process. `now` is the job's clock, and `is_over` says whether the job has
    ended. `leads` says whether this process leads the job whose files `feed` reads."""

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

    def collect(self) -> Iterator[Metric]:
        """All series."""
        feed = self._feed
        if feed is not None:
            leads = self._leads()
            yield gauge("leader", "1: this controller leads the job; 0: it stands by.", leads)
            if leads and feed.has_read and feed.problem is None:
                yield from feed.metrics.collect(self._now())
        if self._agents:
            yield from agent_families([agent.figures() for agent in self._agents])
        if self._store is not None:
            yield self._store.collect()

    def unready(self) -> str | None:
        """Why the process does not do its work; None: it does."""
        if self._is_over():
            return "the job is over"
        if self._feed is not None and self._feed.problem is not None:
            return self._feed.problem
        if self._store is not None and self._store.waits > STORE_SECONDS:
            return f"the store has not answered for {self._store.waits:.0f} s"
        missing = [each.node for each in map(Agent.figures, self._agents) if each.state is None]
        return f"the agent of node {missing[0]} is not registered" if missing else None
