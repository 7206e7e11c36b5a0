"""The alert for a stored run's failure says what `everstep status` says."""

import json
import subprocess
from pathlib import Path

import yaml

from everstep.elastic.metrics.incident_metrics import incident_families
from everstep.elastic.run_files.attention import attention_for
from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.run_files.run_reader import RunReader
from everstep.elastic.run_files.status import job_status
from everstep.trainer.views.status_rows import status_rows
from tests.e2e.monitoring.conftest import program
from tests.e2e.monitoring.servers import RULES

RUN = Path(__file__).parents[2] / "released/1b928f8/megatron_loop/run"


def as_input(sample, start):
    """A series for promtool, whose clock begins at the time `start`."""
    labels = "".join(f", {name}={json.dumps(text)}" for name, text in sample.labels.items() if text)
    value = sample.value - start if "timestamp" in sample.name else sample.value
    return {"series": f'{sample.name}{{job="gpt"{labels}}}', "values": f"{value:f}x3"}


def test_the_alert_has_the_incident_and_the_action_of_the_status(tmp_path):
    stats = JobStats()
    for entry in RunReader(RUN).read():
        stats.add(entry)
        if any(not incident.is_open for incident in stats.history.incidents):
            break
    status = job_status(stats, now := stats.last_at)
    (incident,), rows = status.incidents, dict(status_rows(status, now))
    advice = attention_for(status, now).advice
    assert advice in rows["action"]
    labels = {
        "job": "gpt",
        "severity": "info",
        "line": rows["incident"],
        "kind": "process_exit",
    }
    labels |= {"host": "node0", "gpu": "node0/0", "iteration": "3"}
    annotations = {
        "summary": "gpt had a failure on node0",
        "description": f"{rows['incident']}\nAction for the job as a whole: {advice}",
        "runbook": "Section EverstepFailure of everstep's docs/runbook.md",
    }
    alerts = [{"exp_labels": labels, "exp_annotations": annotations}]
    samples = (each for family in incident_families(stats, now) for each in family.samples)
    test = {
        "interval": "1m",
        "input_series": [as_input(sample, incident.at) for sample in samples],
        "alert_rule_test": [
            {"alertname": "EverstepFailure", "eval_time": "2m", "exp_alerts": alerts}
        ],
    }
    path = tmp_path / "tests.yml"
    path.write_text(yaml.safe_dump({"rule_files": [str(RULES)], "tests": [test]}))
    subprocess.run([program("promtool"), "test", "rules", path], check=True)
