"""The exported metrics, and queries in the form that Prometheus accepts."""

from __future__ import annotations

from docs.reference.metrics import families

VARIABLES = {
    '"$cluster"': '".*"',
    '"$job"': '".*"',
    "$__rate_interval": "10m",
    "$__interval": "15s",
    "$__range": "10m",
}
"""Those of Grafana."""


def exported() -> dict[str, set[str]]:
    """The names of all series, each with those of its labels."""
    return {
        sample.name: {name for each in family.samples for name in each.labels}
        for family in families()
        for sample in family.samples
    }


def filled(expression: str) -> str:
    """An expression with values for its variables."""
    for name, value in VARIABLES.items():
        expression = expression.replace(name, value)
    return expression
