"""The gauges whose labels tell alerts what has happened, and what to do about it.

Their label values change, but each has only a few series at a time.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from prometheus_client import Metric
from prometheus_client.core import GaugeMetricFamily

from everstep.elastic.metrics.series import PREFIX, gauge, gauge_table, gauges
from everstep.elastic.run_files.attention import attention_for, was_stopped_by_user
from everstep.elastic.run_files.incident import Incident
from everstep.elastic.run_files.incident_history import KEPT
from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.run_files.status import job_status

NAMED = 8


def incident_families(stats: JobStats, now: float) -> Iterator[Metric]:
    """Yield the gauges of the latest incidents, and of what the job needs at the time `now`."""
    incidents = stats.history.incidents
    text = (
        "Unix time of each of the job's last eight incidents: failures, hangs, errors of the "
        "script, corrected NaNs, failed saves and kills of the whole job. The label `line` tells "
        "it as `everstep status` does."
    )
    yield _described("incident_timestamp_seconds", text, incidents[-NAMED:])
    text = "Unix time of the job's latest incident, with the same labels."
    yield _described("last_incident_timestamp_seconds", text, incidents[-1:])

    failures = [(str(it), it.failed_at) for it in incidents[-KEPT:] if it.failed_at is not None]
    text = "Unix time of the job's latest failure. The label describes the failure."
    yield gauges("last_failure_timestamp_seconds", text, "line", dict(failures[-1:]))
    text = "Unix time of each of the job's last eight failures, which the label describes."
    yield gauges("recent_failure_timestamp_seconds", text, "line", dict(failures[-NAMED:]))

    status = job_status(stats, max(now, stats.last_at))
    text = "Whether `everstep stop` or Ctrl-C has ended the job (1) or not (0)."
    yield gauge("stopped_by_user", text, was_stopped_by_user(status))
    attention = attention_for(status, now)
    text = "Whether the job trains (1) or not (0), with the condition that `everstep status` shows."
    yield gauges("training", text, "condition", {status.condition: attention.is_training})
    text = (
        "Always 1. The labels say whether somebody must act (none, soon or now), and what "
        "`everstep status` advises."
    )
    labels = attention.urgency, attention.advice
    yield gauge_table("attention", text, ("urgency", "advice"), {labels: 1})


def _described(name: str, text: str, incidents: Sequence[Incident]) -> Metric:
    labels = ["host", "gpu", "iteration", "kind", "line"]
    family = GaugeMetricFamily(PREFIX + name, text, labels=labels)
    # Prometheus rejects two series with the same labels.
    for line, it in {str(incident): incident for incident in incidents}.items():
        iteration = "" if it.step is None else str(it.step + 1)
        family.add_metric([it.host or "", it.device or "", iteration, it.kind, line], it.at)
    return family
