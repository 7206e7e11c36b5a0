"""A job on etcd under a real Prometheus, which loses a GPU and then its leader."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest
from observe_queries import filled

from deploy.alert_parts import Thresholds
from deploy.alerts import alerts
from deploy.dashboards import expressions
from deploy.queries import Jobs
from deploy.rules import recording_rules
from everstep.elastic.run_files.lines import read_lines, read_summary
from everstep.elastic.store.job_clock import HostClocks
from everstep.elastic.store.private_etcd import PrivateEtcd
from tests.e2e.monitoring.panels import check_panels
from tests.e2e.monitoring.servers import HERE, free_ports, monitoring
from tests.e2e.torchrun.conftest import job
from tests.e2e.torchrun.jobs import until
from tests.emulator import ROOT
from tests.support.launcher import EVERSTEP

__all__ = ["job"]

SECONDS = 240.0
"""For the job to lose a device and get it back; spent only by a test that fails."""


@pytest.fixture
def endpoint(tmp_path: Path) -> Iterator[str]:
    etcd = PrivateEtcd(tmp_path / "etcd.log")
    try:
        asyncio.run(etcd.start())
        yield etcd.endpoint
    finally:
        asyncio.run(etcd.stop())


def page(port: int) -> str:
    with urlopen(f"http://{HERE}:{port}/metrics") as answer:
        text: str = answer.read().decode()
        return text


def status(*arguments: str) -> dict[str, Any]:
    """What `everstep status` says of a job that trains."""
    command = [EVERSTEP, "status", *arguments, "--json"]
    shown = subprocess.run(command, capture_output=True, text=True)
    found: dict[str, Any] = json.loads(shown.stdout)
    # On a busy machine, the job may have slowed down, which needs attention soon.
    assert shown.returncode in (0, 1) and found["condition"] == "stepping", shown.stdout
    return found


def empty_queries(prometheus) -> list[str]:
    """The recording rules and panels without a value. This job does not measure snapshots' cost."""
    asked = [*(expression for _, expression in recording_rules(Jobs())), *expressions()]
    now = HostClocks("").wall()
    empty = (each for each in asked if not prometheus.query(filled(each), now))
    return [each for each in empty if "snapshot_overhead_ratio" not in each]


@pytest.mark.chaos
def test_prometheus_sees_one_job_whatever_is_lost(job, tmp_path: Path, endpoint: str) -> None:
    job.write("--save-interval 10", store={"kind": "etcd", "endpoints": [endpoint]})
    run_dir = job.run_dir
    rules = tmp_path / "rules.yml"
    # Devices that are missing for two seconds are worth an alert here.
    quick = ("--degraded", "2")
    written = subprocess.run(
        [sys.executable, "-m", "deploy.rules", *quick], cwd=ROOT, check=True, capture_output=True
    )
    rules.write_bytes(written.stdout)
    ports = free_ports(4)
    leaders, agents = ports[:2], ports[2:]

    def start(name: str, command: str, port: str, *arguments: str):
        settings = "faults.allowed=true", "model.peak_flops=1e11", f"metrics.address={HERE}", port
        line = EVERSTEP, command, *job.words, *arguments, *(f"--set={each}" for each in settings)
        return held.enter_context(job.launch(name, *line))

    with ExitStack() as held:
        prometheus, received = held.enter_context(monitoring(tmp_path, [*leaders, *agents], rules))
        controllers = {
            port: start(f"c{port}", "controller", f"metrics.port={port}", f"--name=c{port}")
            for port in leaders
        }
        nodes = [
            start(f"node{node}", "agent", f"metrics.agent_port={port}", f"--node={node}")
            for node, port in enumerate(agents)
        ]
        job.trains_on(0, 1)
        subprocess.run([EVERSTEP, "inject", run_dir, "sigkill", "--slot=1.0", "--yes"], check=True)
        received.wait_for(("EverstepDegradedLong", "observed", "firing"), SECONDS)
        subprocess.run([EVERSTEP, "inject", run_dir, "heal"], check=True)
        received.wait_for(("EverstepDegradedLong", "observed", "resolved"), SECONDS)
        job.trains_on(0, 1)
        (leader,) = [port for port in leaders if "everstep_leader 1.0" in page(port)]
        (other,) = set(leaders) - {leader}
        standby = page(other)
        assert "everstep_leader 0.0" in standby and "everstep_failures" not in standby
        found = status(str(job.config))
        assert (found["leader"], found["standbys"]) == (f"c{leader}", [f"c{other}"])
        check_panels(prometheus, lambda: status(str(run_dir)))

        os.kill(controllers[leader].process.pid, signal.SIGKILL)
        until(lambda: job.entries("took_over"), job.logs)
        until(lambda: not empty_queries(prometheus), lambda: empty_queries(prometheus))
        for alert in alerts(Jobs(), Thresholds()):
            prometheus.query(alert.expression, HostClocks("").wall())
        subprocess.run([EVERSTEP, "stop", job.config, "--save"], check=True)
        for each in (*nodes, controllers[other]):
            assert each.process.wait(SECONDS) == 18, job.logs()

        journal = [line for _, line in read_lines(run_dir / "journal.jsonl", dict)]
        summary = read_summary(run_dir)
        after = journal[-1]["at"] + 3
        counted = {
            "failures_total": len(summary["failures"]),
            "steps_redone_total": summary["redone_steps"],
            "samples_redone_total": summary["redone_samples"],
            "steps_lost_total": summary["lost_steps"],
            "leader_changes_total": 1,
        }
        # Each counter began at 0, and went on with the second leader.
        grown = {
            name: prometheus.number(
                f"sum(max_over_time(everstep:{name}[10m]) - min_over_time(everstep:{name}[10m]))",
                after,
            )
            for name in counted
        }
        assert grown == counted and summary["failures"]
        assert prometheus.number("sum(resets(everstep:failures_total[10m]))", after) == 0
        # As it was read: the rules may not have seen the last reading yet.
        last_read = f'last_over_time(everstep_state_seconds_total{{instance="{HERE}:{other}"}}[5m])'
        seconds = prometheus.number(f"sum({last_read})", after + 60)
        assert seconds == pytest.approx(journal[-1]["at"] - journal[0]["at"], rel=0.01)

        # That one fires if the job lasts another minute.
        alerted = {each for each in received.alerts if each[0] != "EverstepFailure"}
    assert alerted == {
        ("EverstepDegradedLong", "observed", "firing"),
        ("EverstepDegradedLong", "observed", "resolved"),
    }
