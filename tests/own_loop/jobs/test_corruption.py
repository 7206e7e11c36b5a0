"""Real jobs in which bits flip in a device's memory."""

from __future__ import annotations

import os
import random
from pathlib import Path
from typing import Any

import pytest

from everstep.trainer.views.compare import compare_runs
from tests.support.launcher import Run, run_job

pytestmark = pytest.mark.chaos

EVERY, STEPS = 4, 16
SMALL = (
    "cluster.nodes=1",
    "cluster.devices_per_node=6",
    "parallel.tensor=2",
    "parallel.replicas=3",
    f"train.steps={STEPS}",
    "train.global_batch_size=6",
    "train.micro_batch_size=2",
    "train.seq_length=16",
    "model.hidden_size=32",
    "model.ffn_hidden_size=44",
    f"sdc.every_steps={EVERY}",
)
SEEDS = int(os.environ.get("EVERSTEP_CORRUPTION_SEEDS", "20"))


def flip(step: int, replica: int, slot: int, **args: Any) -> dict[str, Any]:
    """A bit flips before the update of a step."""
    target = {"replica": replica, "slot": slot}
    return {"at_step": step, "kind": "bitflip", "target": target, "args": args}


@pytest.fixture(scope="module")
def clean(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """The job without faults."""
    run = run_job(tmp_path_factory.mktemp("clean") / "job", overrides=SMALL)
    assert run.exit_code == 0, run.output
    assert run.summary["anomalies"] == []
    return run


TWO_REPLICAS = (*SMALL, "parallel.replicas=2", "cluster.devices_per_node=4")


def check_found(run: Run, step: int, replica: int, slot: int) -> None:
    """Assert that the right device was found in time, and repaired without a lost step."""
    assert run.exit_code == 0, run.output
    (found,) = run.summary["anomalies"]
    assert (found["kind"], found["action"]) == ("weights", "repair")
    assert found["device"] == f"node0/{2 * replica + slot}"
    assert step <= found["step"] <= step + 2 * EVERY
    assert run.summary["lost_steps"] == 0
    assert run.summary["failures"] == []


@pytest.mark.parametrize(
    "state",
    [
        "master",
        *(f"{it}_moment" for it in ("first", "second")),
    ],
)
def test_a_bit_that_flips_at_rest_changes_nothing(state: str, tmp_path: Path, clean: Run) -> None:
    run = run_job(tmp_path / "job", [flip(EVERY, 1, 0, state=state)], SMALL)
    check_found(run, EVERY, 1, 0)
    assert run.summary["replicas_bitwise_equal"] is True
    assert compare_runs(run.directory, clean.directory, 0.0).equal


def test_a_wrong_sum_of_gradients_is_never_applied(tmp_path: Path, clean: Run) -> None:
    flips = [flip(5, 1, 0, state="gradient")]
    run = run_job(tmp_path / "job", flips, [*SMALL, "sdc.check_reduced=true"])
    assert run.exit_code == 0, run.output
    (found,) = run.summary["anomalies"]
    assert (found["step"], found["kind"], found["diagnosis"]) == (5, "grad_sum", "transient")
    assert found["device"] == "node0/2"
    assert compare_runs(run.directory, clean.directory, 0.0).equal


def test_two_replicas_settle_it_where_it_happens_at_rest(tmp_path: Path) -> None:
    run = run_job(tmp_path / "job", [flip(2 * EVERY, 1, 1)], TWO_REPLICAS)
    check_found(run, 2 * EVERY, 1, 1)


def test_a_tie_rolls_back_to_a_checkpoint_of_before(tmp_path: Path) -> None:
    tied = [*TWO_REPLICAS, "checkpoint.every_steps=2", "checkpoint.keep=5"]
    run = run_job(tmp_path / "job", [flip(EVERY + 1, 1, 1)], tied)
    assert run.exit_code == 0, run.output
    (found,) = run.summary["anomalies"]
    assert (found["diagnosis"], found["action"]) == ("undecided", "rollback")
    assert found["step"] == 2 * EVERY
    (restore,) = run.summary["restores"]
    assert restore["step"] < EVERY


@pytest.mark.parametrize("seed", range(SEEDS))
def test_the_right_device_is_found_whatever_flips(seed: int, tmp_path: Path, clean: Run) -> None:
    rng = random.Random(seed)
    step, replica, slot = rng.randrange(1, STEPS - EVERY), rng.randrange(3), rng.randrange(2)
    state = rng.choice(["master", "first_moment", "second_moment", "gradient"])
    run = run_job(tmp_path / "job", [flip(step, replica, slot, state=state)], SMALL)
    check_found(run, step, replica, slot)
    # The others computed with what was wrong until then, which is one bit of one tensor.
    assert compare_runs(run.directory, clean.directory, 1e-2).first_sample_step is None
