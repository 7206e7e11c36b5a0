"""A job whose launcher was killed can be started again, or ended, in an etcd that outlived it."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from everstep.elastic.store.private_etcd import PrivateEtcd
from tests.support.launcher import ONE_PIECE, SMALL_JOB, launch, wait_until_gone


@pytest.fixture
def config(tmp_path: Path) -> Iterator[Path]:
    etcd = PrivateEtcd(tmp_path / "etcd.log")
    try:
        asyncio.run(etcd.start())
        path = tmp_path / "job.yaml"
        store = {"kind": "etcd", "endpoints": [etcd.endpoint], "controllers": 1}
        path.write_text(yaml.safe_dump(SMALL_JOB | {"store": store}))
        yield path
    finally:
        asyncio.run(etcd.stop())


def run(config: Path, name: str, *overrides: str) -> list[str]:
    settings = [part for each in (*ONE_PIECE, *overrides) for part in ("--set", each)]
    return ["run", str(config), *settings, "--run-dir", str(config.parent / name)]


@pytest.mark.chaos
def test_a_killed_job_starts_again_and_ends(config: Path) -> None:
    with launch(run(config, "first", "train.steps=100000")) as first:
        first.wait_for_line("Starting 1 worker")
        others = first.descendants()
        os.kill(first.process.pid, signal.SIGKILL)
        assert wait_until_gone(others, timeout_seconds=30) == []
    with launch(run(config, "second", "train.steps=100000")) as second:
        second.wait_for_line("An earlier run of job chaos was killed")
        second.wait_for_line("Generation 1 is running")
        with launch(run(config, "third")) as third:
            assert "Job chaos is running" in third.output.read()
            assert third.process.wait() == 2
        assert not (config.parent / "third").exists()
        with launch(["stop", str(config)]) as stop:
            told = stop.output.read()
            assert stop.process.wait() == 0, told
        assert second.process.wait() == 130
        assert second.left_over() == ()
    assert "leader: controller0" in told
    assert "Job chaos is over (interrupted" in told
    with launch(["stop", str(config)]) as stop:
        assert "The store has no job chaos" in stop.output.read()
        assert stop.process.wait() == 2
