"""A job saves checkpoints while it trains and fails, and torch reads them."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as torch_checkpoints
import yaml

from everstep.elastic.checkpoint.folder import Checkpoint, folders, list_checkpoints
from everstep.elastic.checkpoint.manifest import StateKind
from everstep.elastic.checkpoint.verify import verify
from everstep.ntp.layout.geometry import full_layout
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.model.metadata import model_metadata
from everstep.trainer.own_loop.step.shard_state import ShardState
from everstep.trainer.own_loop.step.weights_digest import WeightsDigest
from tests.own_loop.jobs.checks import check_survived
from tests.support.launcher import SMALL_JOB, Run, launch, run_job

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")

EVERY_5 = "checkpoint={every_steps: 5}"


def digest_as_torch_reads_it(checkpoint: Checkpoint) -> str:
    """The digest of a checkpoint's weights, loaded by torch's own reader."""
    shape = model_metadata(RunConfig.model_validate(SMALL_JOB))
    specs, whole = shape.tensors, full_layout(shape.counts, 1, 1).replicas[0]
    state = ShardState(specs, whole, 0, torch.float64, torch.device("cpu"))
    master = {
        StateKind.MASTER.of(placement.spec.name): state.shards.tensor(state.master, placement)
        for placement in state.shards.placements
    }
    torch_checkpoints.load(master, checkpoint_id=checkpoint.folder, no_dist=True)
    return f"{sum(WeightsDigest(state).parts()) % 2**64:016x}"


def check_checkpoints(run: Run) -> list[Checkpoint]:
    """Every folder is a sound checkpoint, with the weights that its step had; returns them."""
    location = str(run.directory / "checkpoints")
    found = list_checkpoints(location)
    assert [each.manifest.id for each in found] == folders(location)
    digests = {step["step"]: step["weights_digest"] for step in run.steps}
    for checkpoint in found:
        manifest = checkpoint.manifest
        assert verify(location, manifest.id) == ()
        assert manifest.weights_digest == digests[manifest.step]
        assert digest_as_torch_reads_it(checkpoint) == digests[manifest.step]
    return list(found)


@pytest.mark.chaos
def test_a_job_that_loses_a_worker_saves_at_both_layouts(
    tmp_path: Path, calm_run: Callable[[str], Run]
) -> None:
    kill: dict[str, Any] = {
        "at_step": 22,
        "phase": "backward",
        "target": {"replica": 1, "slot": 2},
        "kind": "sigkill",
    }
    run = run_job(tmp_path / "killed", [kill], [EVERY_5, "checkpoint.keep=100"])
    check_survived(run, calm_run("float64"), tolerance=1e-9, failures=1)
    found = check_checkpoints(run)
    assert found[0].manifest.step == 29
    degrees = {tuple(len(r.active) for r in each.manifest.layout.replicas) for each in found}
    assert degrees == {(4, 4), (4, 3)}


@pytest.mark.chaos
def test_a_killed_writer_costs_its_save_and_no_step(
    tmp_path: Path, calm_run: Callable[[str], Run]
) -> None:
    config = tmp_path / "job.yaml"
    config.write_text(yaml.safe_dump(SMALL_JOB))
    arguments = ["run", str(config), "--run-dir", str(tmp_path / "run"), "--set", EVERY_5]
    with launch(arguments) as started:
        started.wait_for_line("Generation 1 is running")
        worker = started.worker(node=1, index=2)
        (writer,) = [p for p in started.descendants() if os.getpgid(p) == worker and p != worker]
        # So that it is in the middle of a save when it dies.
        os.kill(writer, signal.SIGSTOP)
        started.wait_for_line("step 10/")
        os.kill(writer, signal.SIGKILL)
        output = started.output.read()
        run = Run(tmp_path / "run", started.process.wait(), output, started.left_over())
    check_survived(run, calm_run("float64"), tolerance=1e-9, failures=0)
    assert run.summary["failures"] == [] and run.summary["redone_steps"] == 0
    given_up = [entry for entry in run.journal if entry["event"] == "checkpoint_given_up"]
    assert "killed by SIGKILL" in given_up[0]["reason"]
    assert check_checkpoints(run)[0].manifest.step == 29
