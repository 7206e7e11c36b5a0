"""Jobs with `train.stages`: failures, rollbacks and resumes at the borders change no loss."""

import json

import numpy as np
import pytest
from data_sets import write_set

from everstep.trainer.views.compare import compare_runs
from tests.own_loop.jobs.checks import check_comparison, check_like_calm
from tests.support.launcher import ONE_PIECE, run_job

pytestmark = pytest.mark.chaos

FOUR_WORKERS = ("cluster.devices_per_node=2", "parallel.tensor=2")


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    """Fourteen steps. The second stage begins with step 4, and the third with step 8."""
    folder, random = tmp_path_factory.mktemp("data"), np.random.default_rng(0)
    web, code, math = (
        write_set(folder / name, [random.integers(ids, size=n) for n in random.integers(3, 60, 50)])
        for name, ids in (("web", 257), ("code", 100), ("math", 20))
    )

    def blend(**weights):
        paths = {"web": web, "code": code, "math": math}
        return [{"path": paths[name], "weight": weight} for name, weight in weights.items()]

    stages = [
        {"from_step": 4, "blend": blend(web=1, math=1), "global_batch_size": 10},
        {"from_tokens": (4 * 6 + 4 * 10) * 16, "blend": blend(code=1, math=2, web=1)}
        | {"seq_length": 27, "global_batch_size": 3, "rotary_base": 50}
        | {"lr_decay_style": "linear", "min_learning_rate": 0},
    ]
    return (
        f"data={json.dumps({'blend': blend(web=3, code=1), 'split': '9,1'})}",
        f"train.stages={json.dumps(stages)}",
        *("train.steps=14", "train.global_batch_size=6", "train.seq_length=16"),
        *("train.warmup_steps=2", "train.learning_rate=0.01", "train.lr_decay_style=constant"),
        *("train.valid_every=5", "train.valid_samples=4", "model.hidden_size=32"),
        *("checkpoint.every_steps=100", "checkpoint.keep=9"),
    )


@pytest.fixture(scope="module")
def calm(job, tmp_path_factory):
    run = run_job(tmp_path_factory.mktemp("calm"), overrides=[*job, *ONE_PIECE])
    assert run.exit_code == 0, run.output
    return run


def kill(step, phase, replica, slot):
    target = {"replica": replica, "slot": slot}
    return {"at_step": step, "phase": phase, "kind": "sigkill", "target": target}


def test_a_job_passes_from_stage_to_stage_without_a_restart(calm):
    assert [step["tokens"] for step in calm.steps] == [96] * 4 + [160] * 4 + [81] * 6
    rates = [0.005, *[0.01] * 7, *(0.01 * n / 6 for n in reversed(range(6)))]
    assert [step["learning_rate"] for step in calm.steps] == pytest.approx(rates)
    assert {step["generation"] for step in calm.steps} == {1}


def test_kills_at_both_borders_a_rollback_across_one_and_another_layout(job, calm, tmp_path):
    # The only checkpoint before the end is the one with which the job stops after step 6.
    faults = [kill(4, "vote", 1, 1)]
    first = run_job(tmp_path, faults, [*job, *FOUR_WORKERS, "train.steps=7"])
    assert first.exit_code == 0 and len(first.summary["failures"]) == 1, first.output
    faults += [
        kill(8, "backward", 0, 1),
        kill(9, "optimizer", 0, 0),
        # No other worker has this shard, so the job goes back to the checkpoint of step 6.
        kill(11, "forward", 1, 0),
    ]
    run = run_job(tmp_path, faults, [*job, *FOUR_WORKERS])
    assert run.exit_code == 0, run.output
    assert run.summary["lost_steps"] == 4 and run.summary["replicas_bitwise_equal"]
    check_comparison(run.directory, calm.directory, 1e-9)

    other = ["cluster.devices_per_node=2", "parallel.tensor=1", "parallel.pipeline=2"]
    other += ["parallel.context=2", "checkpoint.from_step=6"]
    again = run_job(tmp_path, overrides=[*job, *other])
    assert again.exit_code == 0, again.output
    assert again.steps[7]["degrees"] == [[1, 1], [1, 1]]
    check_comparison(again.directory, calm.directory, 1e-9)
    for step in 0, 5, 10, 13:
        expected = pytest.approx(calm.steps[step]["valid_loss"], abs=1e-9)
        assert again.steps[step]["valid_loss"] == expected


@pytest.mark.parametrize("phase", ["forward", "grad_sync", "vote", "optimizer"])
def test_kills_in_the_first_step_of_each_stage(job, calm, tmp_path, phase):
    faults = [kill(4, phase, 1, 3), kill(8, phase, 0, 0)]
    run = run_job(tmp_path, faults, [*job, "parallel.sequence_parallel=true"])
    check_like_calm(run, calm, tolerance=1e-9, failures=2)


def test_batches_that_a_rollback_leaves_out_move_no_border(job, tmp_path):
    bad = {"at_step": 5, "target": {"samples": [2]}, "kind": "nan_loss"}
    job = [*job, *FOUR_WORKERS, "checkpoint.every_steps=2", "rerun.on_correct_result=rollback"]
    run = run_job(tmp_path / "job", [bad], [*job, "rerun.rollback_steps=2"])
    assert run.exit_code == 0, run.output
    first, last = next(each["data"] for each in run.journal if each["event"] == "rollback")
    assert first < 4 <= last
    assert [step["tokens"] for step in run.steps] == [96] * 4 + [160] * 4 + [81] * 6
    left_out = f"data.leave_out={[*range(first, last + 1)]}"
    without = run_job(tmp_path / "without", (), [*job, left_out])
    assert compare_runs(run.directory, without.directory, 0.0).equal
