"""What alerts are made of: a rule, thresholds, and quotes of an incident and of advice."""

from __future__ import annotations

from dataclasses import dataclass

from deploy.queries import quoted

_INCIDENT = "everstep_last_incident_timestamp_seconds", "line", "Latest incident"
ADVICE_LABEL = "everstep_attention", "advice", "Action"
INCIDENT, ADVICE = quoted(*_INCIDENT), quoted(*ADVICE_LABEL)
FINAL_INCIDENT, FINAL_ADVICE = quoted(*_INCIDENT, "1d"), quoted(*ADVICE_LABEL, "1d")


@dataclass(frozen=True, slots=True)
class Thresholds:
    """The thresholds at which alerts fire. Times are in seconds."""

    silence: float = 300.0
    """Time without a commit. The alert also waits for at least ten usual steps."""
    start: float = 1800.0
    """Maximum time for which a job waits for its nodes at the start."""
    requeue: float = 3600.0
    """Maximum time until an unfinished job is started again."""
    goodput: float = 0.9
    """Minimum goodput. The alert fires if both the last five minutes and the last hour are below
    it."""
    recovery: float = 300.0
    """Maximum duration of a recovery."""
    degraded: float = 21600.0
    """Maximum time for which a job trains with GPUs missing."""
    device_failures: int = 3
    """Number of failures of one GPU within six hours."""
    checkpoint_age: float = 7200.0
    """Maximum age of the newest checkpoint."""
    snapshot_interval: float = 1.5
    """Maximum number of steps between two snapshots."""
    snapshot_age: float = 900.0
    """Maximum age of the newest snapshot."""
    snapshot_overhead: float = 0.05
    """Maximum fraction that snapshots add to the step time."""
    spike_steps: int = 50
    """Maximum number of steps that a loss spike lasts."""
    store: float = 1.0
    """Maximum round-trip time of the store."""


@dataclass(frozen=True, slots=True)
class Alert:
    """An alerting rule, which fires once `expression` has been true for the duration `lasts`.

    `summary` and `description` are Prometheus templates, which may use labels and the value.
    `remedy` is the Markdown of the alert's section in the runbook.
    """

    name: str
    expression: str
    lasts: str
    severity: str
    summary: str
    description: str
    remedy: str
