"""Real jobs with devices that compute wrong results, and with bad data."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from everstep.trainer.views.compare import compare_runs
from tests.own_loop.jobs.checks import check_comparison
from tests.own_loop.jobs.test_kills import first_replica_is_slow
from tests.support.launcher import Run, run_job

STEPS = 12
SMALL = (
    f"train.steps={STEPS}",
    "model.hidden_size=32",
    "model.ffn_hidden_size=44",
    "train.seq_length=16",
    "train.warmup_steps=2",
)
BAD_DATA = {"at_step": 5, "target": {"samples": [2]}, "kind": "nan_loss"}


def wrong(step: int, place: tuple[int, int, int], kind: str = "nan_loss", **args: Any) -> Any:
    """A device computes wrongly from that step on, or once."""
    target = dict(zip(("replica", "stage", "slot"), place, strict=True))
    return {"at_step": step, "target": target, "kind": kind, "args": args or None}


@pytest.fixture(scope="module")
def calm(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """The job without faults."""
    run = run_job(tmp_path_factory.mktemp("calm") / "job", overrides=SMALL)
    assert run.exit_code == 0, run.output
    return run


def check_anomalies(run: Run, *expected: tuple[int, str, str, str | None]) -> None:
    """Assert that exactly these were found: step, diagnosis, action, device."""
    names = ("step", "diagnosis", "action", "device")
    found = [tuple(each[name] for name in names) for each in run.summary["anomalies"]]
    assert found == list(expected), run.output


LAYOUTS = {
    "full": ((), (), (1, 0, 1), (0, 0, 2), "node1/1", "node0/2"),
    "uneven": (
        ({"at_step": 1, "target": {"replica": 1, "slot": 3}, "kind": "sigkill"},),
        (),
        (1, 0, 1),
        (0, 0, 2),
        "node1/1",
        "node0/2",
    ),
    "stages": (
        (),
        ("parallel.tensor=2", "parallel.pipeline=2"),
        (1, 1, 0),
        (0, 1, 1),
        "node1/2",
        "node0/3",
    ),
}


@pytest.mark.chaos
@pytest.mark.parametrize("layout", ["uneven", "full", "stages"])
def test_a_wrong_device_is_found_in_the_same_step(layout: str, tmp_path: Path, calm: Run) -> None:
    before, shape, once, always, erred, guilty = LAYOUTS[layout]
    faults = [*before, wrong(4, once), wrong(8, always, persistent=True)]
    run = run_job(tmp_path / "job", faults, [*SMALL, *shape])
    assert run.exit_code == 0, run.output
    check_anomalies(run, (4, "transient", "redo", erred), (8, "persistent", "fence", guilty))
    check_comparison(run.directory, calm.directory, 1e-9)
    summary = run.summary
    assert summary["lost_steps"] == summary["skipped_updates"] == 0
    assert summary["replicas_bitwise_equal"] is True
    *others, failure = summary["failures"]
    assert len(others) == len(before)
    assert (failure["kind"], failure["device"], failure["at_step"]) == ("sdc", guilty, 8)
    assert run.left_over == ()
    if layout == "full":
        # Up to the failure nothing at all is different.
        pairs = zip(run.steps[:8], calm.steps[:8], strict=True)
        step_metrics = ("loss", "grad_norm", "weights_digest")
        assert all(mine[name] == theirs[name] for mine, theirs in pairs for name in step_metrics)


@pytest.mark.chaos
@pytest.mark.parametrize("tolerance", [0.0, 0.001])
def test_what_a_spike_comes_from_is_found_without_any_nan(tolerance: float, tmp_path: Path) -> None:
    # So short a window knows hardly anything, but the factor is large.
    spiky = ("spike.window=8", f"train.steps={STEPS + 18}", f"train.decay_steps={STEPS}")
    factor = {"factor": 10_000}
    faults = [
        wrong(22, (1, 0, 2), "spike", **factor),
        wrong(26, (0, 0, 1), "spike", persistent=True, **factor),
    ]
    run = run_job(tmp_path / "job", faults, [*SMALL, *spiky, f"rerun.tolerance={tolerance}"])
    assert run.exit_code == 0, run.output
    found = [each for each in run.summary["anomalies"] if each["diagnosis"] != "correct"]
    assert [(each["step"], each["device"]) for each in found] == [(22, "node1/2"), (26, "node0/1")]
    assert {each["kind"] for each in found} <= {"spike", "grad_norm"}
    assert run.summary["lost_steps"] == 0


@pytest.mark.chaos
@pytest.mark.parametrize("policy", ["continue", "skip_batch"])
def test_bad_data_cost_their_own_update(policy: str, tmp_path: Path, calm: Run) -> None:
    run = run_job(tmp_path / "job", [BAD_DATA], [*SMALL, f"rerun.on_correct_result={policy}"])
    assert run.exit_code == 0, run.output
    check_anomalies(run, (5, "correct", "skip", None))
    assert run.summary["skipped_updates"] == 1
    digests = [step["weights_digest"] for step in run.steps]
    assert [one == other for one, other in pairwise(digests)].index(True) == 4
    same = [a["loss"] == b["loss"] for a, b in zip(run.steps, calm.steps, strict=True)]
    assert same[:5] == [True] * 5


@pytest.mark.chaos
def test_all_agree_on_a_step_that_some_did_not_compute_anew(tmp_path: Path) -> None:
    # One replica still computes when it hears of the kill, and keeps its gradients; the other has
    # none, and gets the bad sample.
    killed = {"at_step": 5, "target": {"replica": 1, "slot": 2}, "kind": "sigkill"}
    faults = [
        {**killed, "phase": "forward"},
        *first_replica_is_slow(5),
        {**BAD_DATA, "target": {"samples": [6]}},
    ]
    run = run_job(tmp_path / "job", faults, SMALL)
    assert run.exit_code == 0, run.output
    check_anomalies(run, (5, "correct", "skip", None))
    (recovery,) = [plan for plan in run.journal if plan["event"] == "plan" and plan["redone"]]
    assert recovery["kept_samples"] > 0
    assert run.summary["lost_steps"] == 0


@pytest.mark.chaos
def test_after_a_rollback_the_job_is_as_if_it_never_had_the_data(tmp_path: Path) -> None:
    going_back = [*SMALL, "rerun.on_correct_result=rollback", "checkpoint.every_steps=2"]
    run = run_job(tmp_path / "job", [BAD_DATA], going_back)
    assert run.exit_code == 0, run.output
    check_anomalies(run, (5, "correct", "rollback", None))
    first, last = next(e["data"] for e in run.journal if e["event"] == "rollback")
    assert last == 5
    assert run.summary["lost_steps"] == 5 - first
    left_out = ", ".join(map(str, range(first, last + 1)))
    without = run_job(tmp_path / "without", (), [*SMALL, f"data.leave_out=[{left_out}]"])
    assert compare_runs(run.directory, without.directory, 0.0).equal


@pytest.mark.chaos
def test_a_job_that_is_to_end_then_goes_on_with_the_same_command(tmp_path: Path) -> None:
    run = run_job(tmp_path / "job", [BAD_DATA], [*SMALL, "rerun.on_correct_result=halt"])
    assert run.exit_code == 17, run.output
    assert run.summary["outcome"] == "failed_on_result_validation"
    assert run.summary["committed_steps"] == 5
    saved = [entry["step"] for entry in run.journal if entry["event"] == "checkpoint"]
    assert saved == [4]


@pytest.mark.chaos
def test_each_step_may_run_twice_to_report_how_far_runs_differ(tmp_path: Path, calm: Run) -> None:
    run = run_job(tmp_path / "job", (), [*SMALL, "rerun.mode=report_determinism_stats"])
    assert run.exit_code == 0, run.output
    # Gloo on CPUs adds in one order.
    determinism = run.summary["determinism"]
    assert (determinism["steps"], determinism["identical"]) == (STEPS, STEPS)
    assert determinism["largest"] == 0.0
    assert compare_runs(run.directory, calm.directory, 0.0).equal


ALONE = (*SMALL, "parallel.replicas=1", "cluster.nodes=1")


@pytest.mark.chaos
def test_without_another_replica_other_devices_repeat_the_step(tmp_path: Path, calm: Run) -> None:
    faults = [wrong(4, (0, 0, 1), persistent=True)]
    run = run_job(
        tmp_path / "job", faults, [*ALONE, "cluster.spare_devices=1", "cluster.devices_per_node=5"]
    )
    assert run.exit_code == 0, run.output
    check_anomalies(run, (4, "undecided", "redo", "node0/1"), (4, "persistent", "fence", "node0/1"))
    check_comparison(run.directory, calm.directory, 1e-9)
    assert run.summary["lost_steps"] == run.summary["skipped_updates"] == 0


@pytest.mark.chaos
def test_what_nobody_can_repeat_stays_undecided(tmp_path: Path) -> None:
    one = [*ALONE, "parallel.tensor=1", "cluster.devices_per_node=1", "train.max_skipped_updates=4"]
    faults = [wrong(4, (0, 0, 0), persistent=True)]
    run = run_job(tmp_path / "job", faults, one)
    # All that the device computes is wrong, so no update follows any more.
    assert run.exit_code == 3, run.output
    assert {each["diagnosis"] for each in run.summary["anomalies"]} == {"undecided"}
    leaving = run_job(tmp_path / "leaving", faults, [*one, "rerun.on_undecided=exit"])
    assert leaving.exit_code == 16, leaving.output
    assert leaving.summary["outcome"] == "resume_to_disambiguate"
    # Another device takes the place, so it can be told what was wrong.
    spare = ("cluster.spare_devices=1", "cluster.devices_per_node=2")
    resumed = run_job(tmp_path / "leaving", faults, [*one, "rerun.on_undecided=exit", *spare])
    assert resumed.exit_code == 0, resumed.output
    last = resumed.summary["anomalies"][-1]
    found = (last["step"], last["diagnosis"], last["action"], last["device"])
    assert found == (4, "persistent", "fence", "node0/0")
    assert resumed.summary["committed_steps"] == STEPS


@pytest.mark.chaos
@pytest.mark.parametrize("moment", ["2 forward", "2 grad_sync", "2 vote", "3 forward", "3 vote"])
def test_a_worker_may_die_in_every_run_of_a_step(moment: str, tmp_path: Path, calm: Run) -> None:
    run, phase = moment.split()
    dies = {"kind": "sigkill", "phase": phase, "heal_at_step": 0, "args": {"run": int(run)}}
    faults = [
        wrong(5, (1, 0, 1), persistent=True),
        {"at_step": 5, "target": {"replica": 0, "slot": 3}, **dies},
    ]
    job = run_job(tmp_path / "job", faults, SMALL)
    assert job.exit_code == 0, job.output
    # The machine began anew with the next generation, and came to its end.
    check_anomalies(job, (5, "persistent", "fence", "node1/1"))
    check_comparison(job.directory, calm.directory, 1e-9)
    assert job.summary["lost_steps"] == 0
    assert sorted(each["kind"] for each in job.summary["failures"]) == ["process_exit", "sdc"]
