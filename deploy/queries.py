"""The PromQL from which the recording rules and the alerts are built."""

from __future__ import annotations

import re
from dataclasses import dataclass

JOB = "cluster, namespace, job"
"""The labels that identify a job. A Prometheus server need not have all of them."""
ONE_INCIDENT = f"{JOB}, host, gpu, iteration, kind"
"""The labels that identify an incident. Its `line` grows until the job has recovered."""
BAD_ENDS = "halted|failed|resume_to_disambiguate|failed_on_result_validation"
ENDS = f"completed|saved|interrupted|{BAD_ENDS}"
_MATCHER = re.compile(r"""(\w+)\s*[=!~]+\s*(["'`])(?:\\.|(?!\2).)*\2""")


@dataclass(frozen=True, slots=True)
class Jobs:
    """Queries about the jobs whose series match `selector`."""

    selector: str = ""
    is_release: bool = False
    """Whether this is one Helm release, whose controllers run for as long as its rules exist."""

    def series(self, name: str, *matchers: str) -> str:
        """Select the jobs' series. Recorded ones have kept only the labels of `JOB`."""
        own = [self.selector]
        if ":" in name:
            own = [it[0] for it in _MATCHER.finditer(self.selector) if it[1] in JOB.split(", ")]
        return f"{name}{{{', '.join(filter(None, (*own, *matchers)))}}}"

    def value(self, name: str, *matchers: str, window: str = "") -> str:
        """Query each job's maximum. With `window`, recently ended series are included."""
        series = self.series(name, *matchers)
        return f"max by ({JOB}) ({f'last_over_time({series}[{window}])' if window else series})"

    def highest(self, name: str) -> str:
        """Query the highest value of the last day."""
        return f"max by ({JOB}) (max_over_time({self.series(name)}[1d]))"

    def increase(self, name: str, window: str, *matchers: str) -> str:
        """Query how much a counter has grown."""
        return f"sum by ({JOB}) (increase({self.series(name, *matchers)}[{window}]))"

    def phase(self, phases: str, window: str = "") -> str:
        """Query the jobs that are in one of these phases."""
        return self.value("everstep_phase", f'phase=~"{phases}"', window=window) + " == 1"

    def ended(self, outcomes: str) -> str:
        """Query the jobs whose last known phase, within a day, is one of these outcomes."""
        last = self.value("everstep:phase", f'phase=~"{outcomes}"', window="1d")
        return f"({last} == 1\n    unless {self.alive})"

    @property
    def alive(self) -> str:
        """The jobs that have a leader, and have not ended."""
        return self.value("everstep_phase", f'phase!~"{ENDS}"') + " == 1"

    @property
    def over(self) -> str:
        """The jobs that have ended in any way."""
        return self.ended(ENDS)

    @property
    def done(self) -> str:
        """The jobs that nobody expects to train: those that completed, or that a user stopped."""
        stopped = self.value("everstep:stopped_by_user", window="1d")
        return f"({self.ended('completed')}\n    or {stopped} == 1)"

    @property
    def silence(self) -> str:
        """The seconds since a job's last step, or its start."""
        return f"time() - {self.value('everstep_trained_timestamp_seconds')}"


def quoted(series: str, label: str, title: str, window: str = "5m") -> str:
    """Return a template that adds a label of the job's newest `series` to an alert's text.

    As a label of the alert itself, a changing text would restart its `for` and notify again. The
    query looks back over `window`, because a job's series end with its processes.
    """
    newest = f"topk(1, %[1]s or on () max_over_time((0 * %[1]s + time())[{window}:10s]))"
    text = f"{{{{ with .Labels.{label} }}}}\n{title}: {{{{ . }}}}{{{{ end }}}}"
    return looked_up(series, JOB, newest, text)


def looked_up(series: str, labels: str, query: str, text: str) -> str:
    """Return a template that expands `text` for each result of `query`.

    In the query, %[1]s stands for the `series` that have the same `labels` as the alert.
    """
    names = labels.split(", ")
    selected = f"{series}{{{', '.join(f'{name}=%q' for name in names)}}}"
    values = " ".join(f"$labels.{name}" for name in names)
    results = f'printf "{selected}" {values} | printf "{query}" | query'
    return f"{{{{ range {results} }}}}{text}{{{{ end }}}}"
