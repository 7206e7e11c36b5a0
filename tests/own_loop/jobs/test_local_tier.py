"""Two-node jobs with node-local checkpoints lose a node's disk or the shared location."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
import yaml

from everstep.elastic.run_files.tail import Tail
from tests.own_loop.jobs.checks import check_comparison
from tests.own_loop.jobs.test_whole_job import check_whole, go_on, kill_all
from tests.support.launcher import SMALL_JOB, Run, launch, run_job

pytestmark = pytest.mark.chaos

STEPS = 16
TWO_NODES = (
    "cluster.nodes=2",
    "cluster.devices_per_node=1",
    "parallel.tensor=1",
    f"train.steps={STEPS}",
)


@pytest.fixture(scope="module")
def calm(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """The job, left alone."""
    run = run_job(tmp_path_factory.mktemp("local") / "calm", overrides=TWO_NODES)
    assert run.exit_code == 0, run.output
    return run


def start_and_kill(directory: Path, tiers: set[str], **checkpoint: Any) -> list[str]:
    """Kill all processes of a job once `tiers` have a checkpoint; returns the command."""
    local = {"directory": str(directory / "disks"), "every_steps": 2}
    config = directory / "job.yaml"
    config.write_text(yaml.safe_dump({**SMALL_JOB, "checkpoint": {**checkpoint, "local": local}}))
    settings = [part for each in TWO_NODES for part in ("--set", each)]
    arguments = ["run", str(config), "--run-dir", str(directory / "run"), *settings]
    journal = directory / "run" / "journal.jsonl"

    def saved() -> bool:
        entries = [each for each in Tail(journal).read() if each["event"] == "checkpoint"]
        return tiers <= {each["tier"] for each in entries}

    with launch(arguments) as started:
        started.wait_for(journal, saved)
        kill_all(started)
    return arguments


def disks(directory: Path) -> dict[str, Path]:
    """What each node has on its disk."""
    return {path.name: path for path in (directory / "disks").glob("*/node*")}


def check_it_goes_on(arguments: list[str], run_dir: Path, calm: Run, tier: str) -> None:
    """The same command goes on from a checkpoint of this tier, and ends as the calm run did."""
    run = go_on(arguments, run_dir)
    check_whole(run)
    (restore,) = run.summary["restores"]
    assert restore["tier"] == tier and restore["step"] > 0
    check_comparison(run.directory, calm.directory, tolerance=0.0)


def test_without_the_common_location_it_goes_on_from_the_disks_of_the_nodes(
    tmp_path: Path, calm: Run
) -> None:
    arguments = start_and_kill(tmp_path, {"local"}, every_steps=1000)
    assert disks(tmp_path).keys() == {"node0", "node1"}
    shutil.rmtree(tmp_path / "run" / "checkpoints", ignore_errors=True)
    check_it_goes_on(arguments, tmp_path / "run", calm, "local")


def test_if_a_node_lost_its_disk_it_goes_on_from_the_common_location(
    tmp_path: Path, calm: Run
) -> None:
    arguments = start_and_kill(tmp_path, {"local", "shared"}, every_steps=4)
    shutil.rmtree(disks(tmp_path)["node1"])
    check_it_goes_on(arguments, tmp_path / "run", calm, "shared")


def test_a_share_that_a_disk_has_damaged_is_read_from_the_common_location(
    tmp_path: Path, calm: Run
) -> None:
    arguments = start_and_kill(tmp_path, {"local", "shared"}, every_steps=2)
    for share in disks(tmp_path)["node1"].glob("*/*.distcp"):
        content = bytearray(share.read_bytes())
        content[len(content) // 2] ^= 1
        share.write_bytes(content)
    run = go_on(arguments, tmp_path / "run")
    check_whole(run)
    refused = [entry for entry in run.journal if entry["event"] == "checkpoint_refused"]
    assert refused and {entry["tier"] for entry in refused} == {"local"}
    assert all("checksum" in entry["reason"] for entry in refused)
    assert run.summary["restores"][-1]["tier"] == "shared"
    check_comparison(run.directory, calm.directory, tolerance=0.0)
