"""Jobs roll back to a checkpoint when no worker holds a shard, and skip corrupted checkpoints."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.own_loop.jobs.checks import check_comparison
from tests.support.launcher import ONE_PIECE, Run, run_job

pytestmark = pytest.mark.chaos

STEPS, LOST_IN = 30, 25


def lost(replica: int, slot: int) -> dict[str, Any]:
    """A worker is killed in the middle of its backward pass, and its device is lost."""
    target = {"replica": replica, "slot": slot}
    return {"at_step": LOST_IN, "phase": "backward", "kind": "sigkill", "target": target}


def test_a_job_that_lost_all_copies_of_a_shard_rolls_back_in_its_living_processes(
    tmp_path: Path,
) -> None:
    calm = run_job(tmp_path / "calm", overrides=ONE_PIECE)
    faults = [lost(replica, 2) for replica in (0, 1)]
    run = run_job(tmp_path / "job", faults, ["checkpoint.every_steps=5"])
    assert run.exit_code == 0, run.output
    summary = run.summary
    assert summary["outcome"] == "completed" and summary["replicas_bitwise_equal"] is True
    check_comparison(run.directory, calm.directory, 1e-9)
    assert [line["step"] for line in run.steps] == list(range(STEPS))

    # What it cost. Which checkpoint was complete by then, is up to the disk.
    (restore,) = summary["restores"]
    restored = summary["restored_steps"]
    assert (restore["step"], restore["tier"]) == (restored - 1, "shared")
    assert restored in range(5, LOST_IN + 1, 5) and summary["lost_steps"] == LOST_IN - restored
    assert restore["seconds"] > 0 and "no surviving worker holds" in restore["reason"]

    # No process was started for it.
    ready = [entry["ready"] for entry in run.journal if entry["event"] == "workers_ready"]
    assert len({member for members in ready for member in members}) == 8
    assert run.left_over == ()


def test_a_damaged_checkpoint_is_refused_and_an_older_one_serves(tmp_path: Path) -> None:
    settings = (
        "cluster.nodes=1",
        "cluster.devices_per_node=2",
        "parallel.tensor=1",
        "checkpoint.every_steps=4",
        "train.decay_steps=12",
    )

    def run(steps: int) -> Run:
        return run_job(tmp_path, overrides=[*settings, f"train.steps={steps}"])

    first = run(8)
    assert first.exit_code == 0, first.output
    for share in (tmp_path / "run" / "checkpoints" / "step-000000007-g1").glob("*.distcp"):
        content = bytearray(share.read_bytes())
        content[len(content) // 2] ^= 1
        share.write_bytes(content)
    second = run(12)
    assert second.exit_code == 0, second.output
    refused = [entry for entry in second.journal if entry["event"] == "checkpoint_refused"]
    assert [(entry["step"], entry["generation"]) for entry in refused] == [(7, 1)]
    assert "distcp: chunk " in refused[0]["reason"] and "checksum" in refused[0]["reason"]
    assert [restore["step"] for restore in second.summary["restores"]] == [3]
    assert second.summary["failures"] == [] and second.summary["lost_steps"] == 4
    assert [line["step"] for line in second.steps] == list(range(12))
    assert [line["loss"] for line in second.steps[:4]] == [line["loss"] for line in first.steps[:4]]
