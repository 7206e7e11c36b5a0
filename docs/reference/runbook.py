"""The alert runbook, from the alerts' definitions."""

from inspect import cleandoc

from deploy.alert_parts import Thresholds
from deploy.alerts import alerts
from deploy.queries import Jobs
from docs.reference.text import blocks

INTRODUCTION = """
# Alert runbook

A `critical` [alert](on-call.md#prometheus-and-grafana) needs you now, while a `warning` or an
`info` can wait for working hours. Begin with [the job's status](on-call.md#read-the-status), whose
`action` row is newer than the alert.
"""


def page() -> str:
    """Return the Markdown of runbook.md."""
    sections = (
        blocks(f"## {alert.name}", f"Severity: `{alert.severity}`.", cleandoc(alert.remedy))
        for alert in alerts(Jobs(""), Thresholds())
    )
    return blocks(INTRODUCTION, *sections)
