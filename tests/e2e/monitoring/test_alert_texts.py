"""The alert and the overview for a stored run's failure say what `everstep status` says."""

import json
import subprocess
from collections import defaultdict
from pathlib import Path

import pytest
import yaml

from everstep.elastic.metrics.job_metrics import JobMetrics
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.run_files.attention import attention_for
from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.run_files.run_reader import RunReader
from everstep.elastic.run_files.status import job_status
from everstep.trainer.views.status_rows import status_rows
from tests.e2e.monitoring.conftest import program
from tests.e2e.monitoring.panels import query_of
from tests.e2e.monitoring.servers import RULES

RUN = Path(__file__).parents[2] / "released/1b928f8/megatron_loop/run"
INCIDENT = {"host": "node0", "gpu": "node0/0", "iteration": "3"}
NEEDED = "incident", "failure_timestamp", "attention", "everstep_phase", "training", "state_sec"


def moment(has_come):
    """The run's status, its samples and the time, once `has_come` is true of its incidents."""
    stats = JobStats()
    metrics = JobMetrics("1")
    for entry in RunReader(RUN).read():
        stats.add(entry)
        metrics.add(entry)
        if has_come(stats.history.incidents):
            break
    now = stats.last_at
    samples = [each for family in metrics.collect(now) for each in family.samples]
    return job_status(stats, now), samples, now


def recovered():
    return moment(lambda incidents: incidents and not incidents[0].is_open)


def braced(**labels):
    pairs = "".join(f", {name}={json.dumps(text)}" for name, text in labels.items() if text)
    return f'{{job="gpt"{pairs}}}'


def scraped(scrapes, start):
    """Series for promtool from a host and its samples every 30 s, beginning at the time `start`."""
    values = defaultdict(lambda: ["stale"] * (len(scrapes) + 1))
    for index, (host, samples) in enumerate(scrapes):
        for sample in samples:
            if any(part in sample.name for part in NEEDED):
                value = sample.value - start if "timestamp" in sample.name else sample.value
                values[sample.name + braced(instance=host, **sample.labels)][index] = f"{value:f}"
    return [{"series": series, "values": " ".join(each)} for series, each in values.items()]


def gives(query, at, value, **labels):
    samples = [{"labels": braced(**labels), "value": value}]
    return {"expr": query, "eval_time": at, "exp_samples": samples}


def check(folder, series, *queries, alerts=()):
    test = {"interval": "30s", "input_series": series}
    test |= {"promql_expr_test": queries, "alert_rule_test": alerts}
    path = folder / "tests.yml"
    order = ["everstep.recording", "everstep.alerts"]
    path.write_text(
        yaml.safe_dump({"rule_files": [str(RULES)], "group_eval_order": order, "tests": [test]})
    )
    subprocess.run([program("promtool"), "test", "rules", path], check=True)


def test_the_alert_and_the_overview_have_the_incident_and_the_action_of_the_status(tmp_path):
    status, samples, now = recovered()
    rows = dict(status_rows(status, now))
    attention = attention_for(status, now)
    assert attention.advice in rows["action"]
    labels = {"job": "gpt", "severity": "info", "kind": "process_exit", **INCIDENT}
    annotations = {
        "summary": "gpt had a failure on node0",
        "description": f"{rows['incident']}\nAction for the job as a whole: {attention.advice}",
        "runbook": "Section EverstepFailure of everstep's docs/runbook.md",
    }
    alerts = [{"exp_labels": labels, "exp_annotations": annotations}]
    no_metrics = "Prometheus gets no metrics from the job. Run `everstep status`."
    check(
        tmp_path,
        scraped([("a", samples)] * 6, status.incidents[0].at),
        gives(query_of("Training"), "2m", 1, condition=status.condition),
        gives(query_of("What to do"), "2m", 1, urgency=attention.urgency, advice=attention.advice),
        gives(query_of("Incidents"), "2m", 0, line=rows["incident"], **INCIDENT),
        # The job has vanished.
        gives(query_of("Training"), "15m", -1, condition="no metrics"),
        gives(query_of("What to do"), "15m", 1, urgency="unknown", advice=no_metrics),
        gives(query_of("Incidents"), "15m", 0, line=rows["incident"], **INCIDENT),
        alerts=[{"alertname": "EverstepFailure", "eval_time": "2m", "exp_alerts": alerts}],
    )


def test_an_incident_fires_once_through_a_long_recovery_a_new_leader_and_a_requeue(tmp_path):
    _, detected, _ = moment(bool)
    _, planned, _ = moment(lambda incidents: incidents and incidents[0].response)
    status, resumed, _ = recovered()
    nothing = [("", [])]
    scrapes = [("a", detected)] * 3 + nothing * 2 + [("b", planned)] * 4
    scrapes += nothing * 7 + [("c", resumed)] * 12
    minutes = 'count_over_time(ALERTS{alertname="EverstepFailure", alertstate="firing"}[1h])'
    check(
        tmp_path,
        scraped(scrapes, status.incidents[0].at),
        gives(f"count by (job) ({minutes})", "13m", 1),
        gives(f"sum by (job) ({minutes})", "13m", 9),
        *(gives(f"count by (job) ({query_of('Incidents')})", f"{at}m", 1) for at in range(13)),
    )


def test_the_overview_keeps_an_outcome_that_was_scraped_once_between_two_evaluations(tmp_path):
    _, training, _ = recovered()
    status, ended, now = moment(lambda _: False)
    attention = attention_for(status, now)
    check(
        tmp_path,
        scraped([("a", training)] * 3 + [("a", ended)], now),
        gives(query_of("Training"), "15m", 0, condition=status.condition),
        gives(query_of("What to do"), "15m", 1, urgency=attention.urgency, advice=attention.advice),
    )


@pytest.mark.chaos
def test_the_goodput_alert_lasts_as_long_as_a_slowdown_through_a_change_of_leader(tmp_path):
    """The job takes 15 s per step, except for 30 s from the end of hour 1 to that of hour 5."""
    entries = list(RunReader(RUN).read())
    first = next(it for it in entries if not isinstance(it, JournalEntry))
    metrics = JobMetrics("1")
    for entry in entries[: entries.index(first)]:
        metrics.add(entry)
    now = first["at"]
    scrapes = []
    for step, seconds in enumerate([15] * 240 + [30] * 480 + [15] * 80):
        now += seconds
        metrics.add({**first, "step": step, "at": now, "seconds": seconds})
        if seconds == 30 or step % 2:
            samples = [each for family in metrics.collect(now) for each in family.samples]
            scrapes.append(("a" if step < 480 else "b", samples))
    scrapes[360:362] = [("", [])] * 2
    minutes = 'sum by (job) (count_over_time(ALERTS{alertname="EverstepGoodputLow"}[209m30s]))'
    quiet = [{"alertname": "EverstepGoodputLow", "eval_time": at} for at in ("65m", "310m")]
    check(tmp_path, scraped(scrapes, first["at"]), gives(minutes, "5h", 210), alerts=quiet)
