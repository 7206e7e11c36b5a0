"""A job on etcd under a real Prometheus, which loses a worker and then its leader."""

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
import yaml
from observe_queries import filled

from deploy.alerts import Thresholds, alerts
from deploy.dashboards import expressions
from deploy.queries import Jobs
from deploy.rules import recording_rules
from everstep.elastic.run_files.lines import read_lines, read_summary
from everstep.elastic.store.private_etcd import PrivateEtcd
from tests.e2e.monitoring.panels import check_panels
from tests.e2e.monitoring.servers import HERE, free_ports, monitoring
from tests.own_loop.jobs.paced import PACED
from tests.support.launcher import EVERSTEP, FOUR_WORKERS, Launch, launch, pause

FAULTS = [
    {"at_step": 40, "kind": "sigkill", "target": {"replica": 1, "slot": 1}, "heal_at_step": 70},
    # Devices are missing for longer than the alert waits, however fast the machine is.
    pause(50, seconds=3),
]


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
    assert (shown.returncode, found["condition"]) == (0, "stepping"), shown.stdout
    return found


def lines(path: Path) -> list[dict[str, Any]]:
    return [line for _, line in read_lines(path, dict)]


@pytest.mark.chaos
def test_prometheus_sees_one_job_whatever_is_lost(tmp_path: Path, endpoint: str) -> None:
    run_dir, config = tmp_path / "run", tmp_path / "job.yaml"
    peak = {"model": {**FOUR_WORKERS["model"], "peak_flops": 1e11}}
    config.write_text(yaml.safe_dump(FOUR_WORKERS | peak))
    (tmp_path / "faults.yaml").write_text(yaml.safe_dump(FAULTS))
    rules = tmp_path / "rules.yml"
    # Devices that are missing for two seconds are worth an alert here.
    quick = ("--degraded", "2")
    written = subprocess.run(
        [sys.executable, "-m", "deploy.rules", *quick], check=True, capture_output=True
    )
    rules.write_bytes(written.stdout)
    ports = free_ports(4)
    leaders, agents = ports[:2], ports[2:]

    def part(command: str, port: str, *arguments: str) -> list[str]:
        settings = (
            f"store.endpoints=[{endpoint}]",
            "faults.allowed=true",
            "train.steps=100000",
            "checkpoint.every_steps=30",
            f"metrics.address={HERE}",
            port,
        )
        sets = [word for each in settings for word in ("--set", each)]
        files = ["--run-dir", str(run_dir), "--faults", str(tmp_path / "faults.yaml")]
        return [command, str(config), *sets, *files, *arguments]

    with ExitStack() as held:
        prometheus, received = held.enter_context(monitoring(tmp_path, [*leaders, *agents], rules))
        controllers: dict[int, Launch] = {
            port: held.enter_context(
                launch(part("controller", f"metrics.port={port}", "--name", f"c{port}"))
            )
            for port in leaders
        }
        nodes = [
            held.enter_context(
                launch(part("agent", f"metrics.agent_port={port}", "--node", str(node)), PACED)
            )
            for node, port in enumerate(agents)
        ]
        received.wait_for(("EverstepDegradedLong", "observed", "resolved"), SECONDS)
        (leader,) = [port for port in leaders if "everstep_leader 1.0" in page(port)]
        (other,) = set(leaders) - {leader}
        standby = page(other)
        assert "everstep_leader 0.0" in standby and "everstep_failures" not in standby
        stored = ["--set", f"store.endpoints=[{endpoint}]"]
        found = status(str(config), *stored)
        assert (found["leader"], found["standbys"]) == (f"c{leader}", [f"c{other}"])
        assert status(str(run_dir))["step"] >= 70
        check_panels(prometheus, lambda: status(str(run_dir)))

        os.kill(controllers[leader].process.pid, signal.SIGKILL)
        journal_file, steps_file = run_dir / "journal.jsonl", run_dir / "steps.jsonl"
        nodes[0].wait_for(journal_file, lambda: '"took_over"' in journal_file.read_text())
        nodes[0].wait_for_lines(steps_file, steps_file.read_bytes().count(b"\n") + 30)
        last_commit = lines(steps_file)[-1]["at"]
        subprocess.run([EVERSTEP, "stop", str(config), "--save", *stored], check=True)
        for each in (*nodes, controllers[other]):
            each.output.read()
            assert each.process.wait() == 18

        journal, summary = lines(journal_file), read_summary(run_dir)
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

        asked = [*(expression for _, expression in recording_rules(Jobs())), *expressions()]
        empty = [each for each in asked if not prometheus.query(filled(each), last_commit)]
        for alert in alerts(Jobs(), Thresholds()):
            prometheus.query(alert.expression, last_commit)
        print(f"{len(asked)} expressions run, {len(empty)} empty: {empty}")
        # Only Megatron's loop has these.
        absent = "snapshot", "protection"
        assert [each for each in empty if not any(name in each for name in absent)] == []
        # That one fires if the job lasts another minute.
        alerted = {each for each in received.alerts if each[0] != "EverstepFailure"}
    assert alerted == {
        ("EverstepDegradedLong", "observed", "firing"),
        ("EverstepDegradedLong", "observed", "resolved"),
    }
