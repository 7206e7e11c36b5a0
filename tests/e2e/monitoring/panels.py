"""Compares what the dashboards show of a running job with `everstep status`."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from deploy.dashboards import BOARDS, JOB, expressions
from everstep.elastic.planning.protection import Level
from tests.e2e.monitoring.observe_queries import filled
from tests.e2e.monitoring.servers import Prometheus

Status = dict[str, Any]
Values = dict[str, float | None]
PANELS = {panel.title: panel for board in BOARDS for panel in board.panels}
LAG_SECONDS = 3.0
"""The controller reads the run's files once a second, and Prometheus scrapes it as often."""
AGES = "Checkpoint age", "Snapshot age", "Since the last iteration"


def check_panels(
    prometheus: Prometheus, status: Callable[[], Status], seconds: float = 90.0
) -> Values:
    """Assert that the panels agree with the status within `seconds`, and return their values.

    `status` returns the output of `everstep status RUN_DIR --json`. The job trains meanwhile, so a
    panel must lie between an earlier status and a later one.
    """
    deadline = time.monotonic() + seconds
    seen = [_expected(status())]
    while True:
        now = _now()
        shown = {title: _shown(prometheus, title, now) for title in seen[0]}
        seen.append(_expected(status()))
        # What the command has read keeps aging until it exits.
        tolerances = dict.fromkeys(AGES, LAG_SECONDS + _now() - now) | {"Goodput, last hour": 0.02}
        wrong = {
            title: {"panel": value, "status": seen[-1].get(title)}
            for title, value in shown.items()
            if not _agrees(value, [each.get(title) for each in seen], tolerances.get(title, 0.0))
        }
        if not wrong:
            break
        assert time.monotonic() < deadline, wrong
    assert _shown(prometheus, "Checkpoint age", now) is not None
    for expression in expressions():
        prometheus.query(filled(expression), now)
    return shown


def _now() -> float:
    return time.time()  # noqa: TID251 (Prometheus uses the wall clock.)


def _expected(status: Status) -> Values:
    """Return each panel's value according to the status, or None if it should be empty."""
    assert status["ledger"] and status["last_commit_at"], "needs a run directory with steps"
    silence, protection = _now() - status["last_commit_at"], status["protection"]
    newest = status["trained"] or {"step": status["step"], "at": status["last_commit_at"]}
    values = {
        "Training": status["attention"]["is_training"],
        "Iteration": newest["step"] + 1,
        "Goodput, last hour": status["goodput_last_hour"],
        "Since the last iteration": _now() - newest["at"],
        "Tokens per second": status["progress"]["tokens_per_second"],
        "GPUs missing": len(status["vacant"]),
        "Level of protection": protection and list(Level).index(protection["level"]) + 1,
        "Snapshot copies": status["snapshot_copies"],
        "Snapshot cost": status["snapshot_overhead"],
    }
    if status["checkpoint"] is not None:
        values["Checkpoint age"] = status["checkpoint_age_seconds"]
    if status["snapshot_copies"]:
        values["Snapshot age"] = silence
        values["Iterations between snapshots"] = status["snapshot_interval"]
    return values


def query_of(title: str) -> str:
    """Return a panel's first query, for all jobs."""
    query, *_ = PANELS[title].queries.values()
    return filled(query.replace("JOB", JOB))


def _shown(prometheus: Prometheus, title: str, at: float) -> float | None:
    """Return the sum of the series of a panel's first query, or None if it has none."""
    series = prometheus.query(query_of(title), at)
    return sum(float(each["value"][1]) for each in series) if series else None


def _agrees(shown: float | None, expected: list[float | None], tolerance: float) -> bool:
    numbers = [each for each in expected if each is not None]
    if shown is None or not numbers:
        return shown == expected[-1]
    return min(numbers) - tolerance <= shown <= max(numbers) + tolerance
