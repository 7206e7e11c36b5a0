"""Write everstep's recording rules and alerts for Prometheus.

    python -m deploy.rules > deploy/prometheus/rules.yml
    python -m deploy.rules --selector 'team="a"' --checkpoint-age 14400 > rules.yml

The rules aggregate by job, and ignore the other labels that Prometheus adds to a scrape. Only the
leading controller exports a job's counters, and a new leader continues them. So each counter is
first recorded as one series, and `increase` is applied to that series. Events that coincide with a
change of leader are then not missed.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator
from dataclasses import fields
from typing import Any

import yaml

from deploy.alert_parts import Alert, Thresholds
from deploy.alerts import WAITING, alerts
from deploy.queries import JOB, ONE_INCIDENT, Jobs
from everstep.elastic.snapshots.pace import COSTLY_SECONDS_AT_RISK

COUNTERS = {
    "batches_skipped_total": "",
    "failures_total": "kind, severity",
    "gpus_proven_faulty_total": "",
    "journal_write_errors_total": "",
    "leader_changes_total": "",
    "loss_spikes_total": "",
    "plans_total": "action",
    "proofs_total": "",
    "recovery_phase_seconds_sum": "phase",
    "recovery_seconds_bucket": "kind, le",
    "recovery_seconds_count": "kind",
    "recovery_seconds_sum": "kind",
    "rollbacks_total": "",
    "samples_redone_total": "",
    "state_seconds_total": "state",
    "steps_lost_total": "reason",
    "steps_redone_total": "",
    "transient_errors_total": "",
    "updates_skipped_total": "",
}
"""Counters of a job, with their labels. ``everstep_x`` is recorded as ``everstep:x``."""


def recording_rules(jobs: Jobs) -> Iterator[tuple[str, str]]:
    """Yield each recording rule's name and expression."""
    yield "everstep:phase", _latest(jobs.series("everstep_phase"), f"{JOB}, phase")
    # A stopped job stays stopped if its idle controllers are replaced, and then wait for agents.
    before = jobs.value("everstep:stopped_by_user", window="1d")
    stopped = _latest(jobs.series("everstep_stopped_by_user"), JOB)
    yield "everstep:stopped_by_user", f"{stopped}\n  or ({before} and {jobs.value(WAITING)})"
    yield _kept(jobs, "incident_timestamp_seconds", f"{ONE_INCIDENT}, line")
    yield _kept(jobs, "attention", f"{JOB}, urgency, advice")
    for name, labels in COUNTERS.items():
        by, series = f"{JOB}, {labels}" if labels else JOB, jobs.series(f"everstep_{name}")
        # The old leader's last value is kept for five minutes, in case the new one starts lower.
        yield f"everstep:{name}", f"max by ({by}) (last_over_time({series}[5m]))"
    # The counters grow only with commits, so the time of a stall is not in them yet.
    stall = f"{jobs.silence} > 60"
    for window, length in (("5m", 300), ("1h", 3600), ("1d", 86400)):
        useful = jobs.increase("everstep:state_seconds_total", window, 'state="productive"')
        counted = jobs.increase("everstep:state_seconds_total", window)
        yield (
            f"everstep:goodput:ratio_rate{window}",
            f"{useful}\n  / ((clamp_max({counted} + ({stall}), {length})\n"
            # The window's first commit brings work that was done before it.
            f"    or clamp_max({counted}, {length + COSTLY_SECONDS_AT_RISK:g})) > 0)",
        )
    seconds, number = (
        jobs.increase(f"everstep:recovery_seconds_{part}", "1d", 'kind!="return"')
        for part in ("sum", "count")
    )
    yield "everstep:mttr_seconds:1d", f"{seconds} / ({number} > 0)"
    failures = jobs.series("everstep:failures_total")
    yield "everstep:failures:rate1h", f"sum by ({JOB}, kind) (rate({failures}[1h]))"


def _latest(series: str, by: str) -> str:
    """Query a gauge on any host, including a final value that came and went between evaluations."""
    return f"max by ({by}) ({series}) or max by ({by}) (last_over_time({series}[5m]))"


def _kept(jobs: Jobs, name: str, by: str) -> tuple[str, str]:
    """Return a rule that keeps the series of a job's last scrape for a day.

    That bridges a change of leader or a requeue. `last_over_time` alone would also bring back every
    earlier text in their labels.
    """
    series = jobs.series(f"everstep_{name}")
    # The final scrape may have come and gone between two evaluations.
    seen_at = f"max by ({by}) (max_over_time(timestamp({series})[2m:5s]))"
    newest = f"{seen_at} == on ({JOB}) group_left max by ({JOB}) ({seen_at})"
    return f"everstep:{name}", (
        f"(max by ({by}) (last_over_time({series}[2m])) and ({newest}))\n"
        f"  or on ({JOB}) (max by ({by}) ({jobs.series(f'everstep:{name}')})\n"
        f"    and on ({JOB}) {jobs.value('everstep:phase', window='1d')}\n"
        f"    unless on ({JOB}) {jobs.series('everstep_attention')})"
    )


def rule_file(jobs: Jobs, limits: Thresholds, runbook_url: str = "") -> str:
    """Return the text of a Prometheus rule file."""
    recording = [{"record": name, "expr": expression} for name, expression in recording_rules(jobs)]
    alerting = [_alerting_rule(alert, runbook_url) for alert in alerts(jobs, limits)]
    groups = [
        {"name": "everstep.recording", "rules": recording},
        {"name": "everstep.alerts", "rules": alerting},
    ]
    return yaml.safe_dump({"groups": groups}, sort_keys=False, width=100)


def _alerting_rule(alert: Alert, runbook_url: str) -> dict[str, Any]:
    annotations = {
        "summary": alert.summary,
        "description": alert.description,
        "runbook": f"Section {alert.name} of everstep's docs/runbook.md",
    }
    # Pagers turn this annotation into a link, so it needs a real address.
    if runbook_url:
        annotations["runbook_url"] = f"{runbook_url}#{alert.name.lower()}"
    return {
        "alert": alert.name,
        "expr": alert.expression,
        "for": alert.lasts,
        "labels": {"severity": alert.severity},
        "annotations": annotations,
    }


def main() -> None:
    """Write the rules to standard output."""
    parser = argparse.ArgumentParser(description="Write everstep's Prometheus rules and alerts.")
    parser.add_argument(
        "--selector", default="", help='Label matchers to add to all series, such as team="a".'
    )
    parser.add_argument(
        "--runbook", default="", help="URL of docs/runbook.md, to which each alert then links."
    )
    for field in fields(Thresholds):
        name = f"--{field.name.replace('_', '-')}"
        kind = int if field.type == "int" else float
        parser.add_argument(
            name, type=kind, default=field.default, help="Alert threshold (default: %(default)g)."
        )
    options = vars(parser.parse_args())
    selector, runbook = options.pop("selector"), options.pop("runbook")
    sys.stdout.write("# Generated by deploy/rules.py, whose --help lists the options.\n")
    sys.stdout.write(rule_file(Jobs(selector), Thresholds(**options), runbook))


if __name__ == "__main__":
    main()
