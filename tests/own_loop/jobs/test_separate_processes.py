"""Controllers and agents start as under a cluster manager: at any time, and twice."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from everstep.elastic.checkpoint.folder import list_checkpoints
from everstep.elastic.store.private_etcd import PrivateEtcd
from tests.support.launcher import (
    ONE_PIECE,
    SMALL_JOB,
    Run,
    launch,
    launch_forked,
    wait_until_gone,
)

pytestmark = pytest.mark.chaos

TWO_NODES = (
    *ONE_PIECE,
    "cluster.nodes=2",
    "parallel.replicas=2",
    "train.steps=100000",
    "train.micro_batch_size=4",
)
"""Two replicas of one worker each, on two nodes."""


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[PrivateEtcd]:
    """An etcd that does not run yet."""
    found = PrivateEtcd(tmp_path / "etcd.log")
    yield found
    asyncio.run(found.stop())


def part(tmp_path: Path, etcd: PrivateEtcd, settings: tuple[str, ...], *command: str) -> list[str]:
    """The command line of a part of a job, or of a command for it."""
    config = tmp_path / "job.yaml"
    config.write_text(yaml.safe_dump(SMALL_JOB))
    name, *options = command
    sets = [word for each in settings for word in ("--set", each)]
    where = ["--set", f"store.endpoints=[{etcd.endpoint}]"]
    if name in {"controller", "agent"}:
        where += ["--run-dir", str(tmp_path / "run")]
    return [name, str(config), *sets, *where, *options]


def test_parts_wait_for_each_other_and_stay_if_they_are_to(
    tmp_path: Path, etcd: PrivateEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("EVERSTEP_NODE", "0")
    short = (*ONE_PIECE, "train.steps=3")
    agent = part(tmp_path, etcd, short, "agent", "--node", "auto", "--linger")
    with (
        launch_forked(agent) as node,
        launch_forked(part(tmp_path, etcd, short, "controller", "--linger")) as own,
    ):
        node.wait_for_line("Still waiting for etcd")
        asyncio.run(etcd.start())
        for each in (node, own):
            each.wait_for_line("stays until SIGTERM")
        # They hold nothing any more, so the job can be started anew.
        with launch_forked(part(tmp_path, etcd, short, "stop")) as stopping:
            assert "The name chaos is free" in stopping.output.read()
        for each in (node, own):
            os.kill(each.process.pid, signal.SIGTERM)
            each.output.read()
            assert each.process.wait() == 0


def test_of_two_agents_for_a_node_the_newer_one_serves_it(
    tmp_path: Path, etcd: PrivateEtcd
) -> None:
    asyncio.run(etcd.start())
    steps = tmp_path / "run" / "steps.jsonl"

    def agent(node: int) -> list[str]:
        return part(tmp_path, etcd, TWO_NODES, "agent", "--node", str(node))

    with ExitStack() as held:
        own = held.enter_context(launch_forked(part(tmp_path, etcd, TWO_NODES, "controller")))
        held.enter_context(launch_forked(agent(0)))
        old = held.enter_context(launch(agent(1)))
        own.wait_for_lines(steps, 5)
        worker = old.worker(1, 0)
        # It is cut off, as its pod's host would be: the agent does nothing, its workers hang.
        for pid in (old.process.pid, worker):
            os.kill(pid, signal.SIGSTOP)
        new = held.enter_context(launch(agent(1)))
        journal = tmp_path / "run" / "journal.jsonl"
        own.wait_for(journal, lambda: journal.read_text().count('"event":"running"') >= 3)
        assert new.worker(1, 0) != worker
        for pid in (worker, old.process.pid):
            os.kill(pid, signal.SIGCONT)
        assert wait_until_gone([worker], timeout_seconds=20) == []
        own.wait_for_lines(steps, steps.read_bytes().count(b"\n") + 5)
        assert journal.read_text().count('"event":"running"') == 3, "nobody was disturbed by that"


def test_a_node_hands_its_work_over_when_a_user_wants_it(tmp_path: Path, etcd: PrivateEtcd) -> None:
    asyncio.run(etcd.start())
    journal = tmp_path / "run" / "journal.jsonl"

    def degrees() -> list[list[list[int]]]:
        entries = map(json.loads, journal.read_text().splitlines()) if journal.exists() else ()
        return [each["degrees"] for each in entries if each["event"] == "plan"]

    with ExitStack() as held:
        own = held.enter_context(launch_forked(part(tmp_path, etcd, TWO_NODES, "controller")))
        for node in range(2):
            agent = part(tmp_path, etcd, TWO_NODES, "agent", "--node", str(node))
            held.enter_context(launch_forked(agent))
        own.wait_for_lines(tmp_path / "run" / "steps.jsonl", 5)
        requests = ((), "drain node1", [[1]]), (("--undo",), "return node1 to service", [[1], [1]])
        for undo, request, expected in requests:
            command = part(tmp_path, etcd, TWO_NODES, "drain", "1", *undo)
            with launch_forked(command) as asked:
                assert f"Asked job chaos to {request}" in asked.output.read()
            own.wait_for(journal, lambda expected=expected: degrees()[-1] == expected)
        assert degrees() == [[[1], [1]], [[1]], [[1], [1]]]


def test_sigterm_to_all_processes_on_all_hosts_saves_the_job(
    tmp_path: Path, etcd: PrivateEtcd
) -> None:
    """These are new interpreters, since `make test-vendor` checks their imports with this test."""
    asyncio.run(etcd.start())
    commands = ("controller",), ("agent", "--node", "0"), ("agent", "--node", "1")
    with ExitStack() as held:
        parts = [
            held.enter_context(launch(part(tmp_path, etcd, TWO_NODES, *each))) for each in commands
        ]
        parts[0].wait_for_lines(tmp_path / "run" / "steps.jsonl", 5)
        for each in parts:
            for pid in (each.process.pid, *each.descendants()):
                os.kill(pid, signal.SIGTERM)
        assert parts[0].process.wait() == 18, parts[0].output.read()
    summary = Run(tmp_path / "run", 18, "", ()).summary
    newest = list_checkpoints(str(tmp_path / "run" / "checkpoints"))[0]
    assert newest.manifest.step + 1 == summary["committed_steps"] and not summary["failures"]
    assert not [*tmp_path.rglob("*.owner")]
