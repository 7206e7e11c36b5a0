"""promtool evaluates the rules that a release installs."""

import subprocess

import yaml
from charts import example, find, objects

from tests.e2e.monitoring.conftest import program

RUNBOOK = "https://wiki.example.com/everstep/runbook"
OWN = {"namespace": "prod", "job": "run1", "severity": "critical"}


def not_starting(cause=""):
    annotations = {
        "summary": "run1 does not start",
        "description": f"The job has not begun to train in over 30 minutes.{cause}",
        "runbook": "Section EverstepNotStarting of everstep's docs/runbook.md",
        "runbook_url": f"{RUNBOOK}#everstepnotstarting",
    }
    return [{"exp_labels": OWN, "exp_annotations": annotations}]


def after_an_hour(series, **alerts):
    return {
        "interval": "1m",
        "input_series": [{"series": each, "values": "1x60"} for each in series],
        "alert_rule_test": [
            {"alertname": name, "eval_time": "1h", "exp_alerts": expected}
            for name, expected in alerts.items()
        ],
    }


def check_rules(tmp_path, tests, **monitoring):
    monitoring |= {"operator": "always", "runbookUrl": RUNBOOK}
    found = objects(example("values-megatron") | {"monitoring": monitoring})
    (tmp_path / "rules.yml").write_text(yaml.safe_dump(find(found, "PrometheusRule", "")["spec"]))
    path = tmp_path / "tests.yml"
    path.write_text(yaml.safe_dump({"rule_files": ["rules.yml"], "tests": tests}))
    subprocess.run([program("promtool"), "test", "rules", path], check=True)


def test_a_release_alerts_only_for_itself_even_before_it_has_any_series(tmp_path):
    others = [
        'everstep_leader{namespace="prod", job="run2"}',
        'everstep_phase{namespace="prod", job="run2", phase="halted"}',
        'everstep:phase{namespace="test", job="run1", phase="halted"}',
    ]
    refused = 'everstep_waiting_for_agents{namespace="prod", job="run1", problem="A typo."}'
    tests = [
        after_an_hour(others, EverstepHalted=[], EverstepNotStarting=not_starting()),
        after_an_hour([refused], EverstepNotStarting=not_starting("\nCause: A typo.")),
        after_an_hour(['everstep_leader{namespace="prod", job="run1"}'], EverstepNotStarting=[]),
    ]
    check_rules(tmp_path, tests)


def test_a_release_without_the_pod_monitor_alerts_whatever_labels_its_series_get(tmp_path):
    scraped = ['everstep_leader{job="pods"}', 'everstep_phase{job="pods", phase="halted"}']
    halted = {"labels": '{alertname="EverstepHalted", job="pods"}', "value": 1}
    fired = {
        "expr": "count by (alertname, job) (ALERTS)",
        "eval_time": "1h",
        "exp_samples": [halted],
    }
    check_rules(
        tmp_path, [after_an_hour(scraped) | {"promql_expr_test": [fired]}], podMonitor=False
    )
