"""What the ranks conclude from a spike, and what the user's policy makes of it."""

import json
import math
from dataclasses import replace
from pathlib import Path

import pytest

from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.planning.verdicts import TOLERANCES
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, KnownStep, Remedy, WrongRun
from everstep.elastic.protocol.plan import PendingRerun
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.file import load, load_settings
from everstep.trainer.megatron_loop.adapter.reruns.machine import Finding
from everstep.trainer.megatron_loop.metrics.loss_history import read_points
from everstep.trainer.megatron_loop.reruns.control import Control
from everstep.trainer.megatron_loop.reruns.diagnosis import RerunVerdict, Run, diagnose
from everstep.trainer.megatron_loop.reruns.policy import Policy
from everstep.trainer.megatron_loop.reruns.replica_results import ReplicaResult
from everstep.trainer.numerics.backoff import Rise
from everstep.trainer.numerics.loss_curve import Point, Reading
from everstep.trainer.numerics.spike import Bounds

SPIKE = Reading(Point(50, 9.0, 1.0), AnomalyKind.SPIKE, Bounds(4.0, 2.0), 1, 50)
A = (Member(DeviceId(0, 0), 1),)
B = (Member(DeviceId(0, 1), 1),)
MOVED = PendingRerun(50, AnomalyKind.NAN, A, has_moved=True)
STAYED = replace(MOVED, has_moved=False)
AFTER_TRANSIENT = replace(STAYED, suspects=(), is_counted=True)
PASSED = Control(passed_before=True)


def policy(choice, skips=0, **kwargs):
    skipped = [Range(50 - skips, 50)] if skips else []
    return Policy(RerunConfig(on_correct_result=choice, **kwargs), 3, skipped)


@pytest.mark.parametrize(
    ("chosen", "can_repeat", "expected"),
    [
        (policy(None), True, [None, None, None]),
        (policy("continue"), True, ["redo", None, None]),
        (policy("rollback"), True, ["redo", None, "rollback"]),
        (policy("rollback"), False, [None, None, "rollback"]),
        (policy("rollback", skips=30), True, [None, None, "rollback"]),
        (policy("skip_batch", skips=15), True, ["skip", None, None]),
        (policy("skip_batch", skips=16), True, [None, None, None]),
    ],
)
def test_only_the_first_step_of_a_lasting_spike_is_repeated(chosen, can_repeat, expected):
    readings = (SPIKE._replace(in_a_row=count) for count in (1, 2, 3))
    found = (chosen.at_first_sight(reading, can_repeat=can_repeat) for reading in readings)
    assert [each and each.remedy for each in found] == expected


@pytest.mark.parametrize(
    ("chosen", "expected"),
    [
        (policy(None), "halt"),
        (policy("continue"), "skip"),
        (policy("continue", skips=16), "halt"),
        (policy("rollback"), "rollback"),
        (policy("rollback", on_undecided="exit"), "halt"),
    ],
)
def test_a_nan_is_never_applied(chosen, expected):
    found = RerunVerdict(Diagnosis.UNDECIDED, Remedy.HALT, (), "")
    assert chosen.applied_to(found, 50, may_apply=False).remedy == expected


@pytest.mark.parametrize(
    ("kind", "first", "second", "expected"),
    [
        ("spike", (3, 1), (15, 1), ("undecided", "redo", B)),
        ("spike", (8, 1), (10, 1), ("correct", "halt", ())),
        ("grad_norm", (3, 9), (4, 1), ("undecided", "redo", A)),
        ("grad_norm", (3, 9), (3, 8), ("correct", "halt", ())),
        ("grad_norm", (3, 0), (3, 0), ("undecided", "redo", A + B)),
        ("nan", (3, math.nan), (3, 1), ("undecided", "redo", A)),
    ],
)
def test_a_replica_is_suspect_only_if_it_alone_explains_the_result(kind, first, second, expected):
    replicas = [ReplicaResult(A, *first), ReplicaResult(B, *second)]
    reading = SPIKE._replace(kind=AnomalyKind(kind))
    rerun = PendingRerun(50, reading.kind, (), has_moved=False)
    assert diagnose(Run(reading.kind, replicas, reading, control=PASSED), rerun)[:3] == expected


@pytest.mark.parametrize(
    ("reading", "expected"),
    [
        (Reading(Point(50, 3.0, 1.0)), "fence"),
        (Reading(Point(50, 3.9, 1.0), is_borderline=True), "continue"),
        (Reading(Point(50, 9.0, math.nan)), "continue"),
    ],
)
def test_gpus_are_removed_only_if_others_get_a_clearly_normal_result(reading, expected):
    rerun = PendingRerun(50, AnomalyKind.SPIKE, A, has_moved=True)
    assert diagnose(Run(None, [], reading), rerun).remedy == expected


@pytest.mark.parametrize(
    ("finding", "rerun", "expected"),
    [
        (Finding.PASSED, None, None),
        (Finding.PASSED, AFTER_TRANSIENT, None),
        (Finding.PASSED, MOVED, ("persistent", "fence", A)),
        (Finding.PASSED, STAYED, ("transient", "continue", A)),
        (Finding.TOLERATED, MOVED, ("undecided", "continue", ())),
        (Finding.TRANSIENT, None, ("transient", "redo", B)),
        (Finding.TRANSIENT, AFTER_TRANSIENT, ("undecided", "redo", B)),
        (Finding.TRANSIENT, MOVED, ("undecided", "redo", ())),
        (Finding.TRANSIENT, replace(STAYED, failures=15), ("undecided", "halt", ())),
        (Finding.REPEATED, None, ("undecided", "redo", B)),
        (Finding.REPEATED, AFTER_TRANSIENT, ("undecided", "redo", B)),
        (Finding.REPEATED, MOVED, ("correct", "halt", ())),
        (Finding.REPEATED, replace(MOVED, untested=(B[0].device,)), ("undecided", "redo", B)),
        (Finding.REPEATED, replace(MOVED, kind=AnomalyKind.SPIKE), ("undecided", "redo", B)),
        (Finding.REPEATED, STAYED, ("undecided", "halt", B)),
    ],
)
def test_what_a_finding_of_megatrons_checks_means(finding, rerun, expected):
    kind = AnomalyKind.NAN if finding in (Finding.TRANSIENT, Finding.REPEATED) else None
    found = diagnose(Run(kind, [ReplicaResult(B, 0, 0)], None, finding, B, PASSED), rerun)
    assert (found and found[:3]) == expected


@pytest.mark.parametrize(("kind", "loss"), [("spike", 30.0), ("nan", math.nan)])
def test_one_replicas_odd_loss_does_not_hide_the_gradients_of_another(kind, loss):
    reading = SPIKE._replace(point=Point(50, loss, 5e11), kind=AnomalyKind(kind))
    reading = reading._replace(rise=Rise(10, 5e11))
    replicas = [ReplicaResult(A, loss, 1.0), ReplicaResult(B, 3.0, 1e12)]
    assert Run(reading.kind, replicas, reading).sources == B


def test_a_rerun_that_may_have_had_other_samples_names_no_suspects():
    run = Run(None, [], control=PASSED, may_vary=True)
    assert diagnose(run, STAYED)[:3] == ("transient", "continue", ())


def test_a_nan_in_all_replicas_that_vanishes_on_a_few_spares_fences_nobody():
    rerun = replace(MOVED, suspects=A + B, seen=WrongRun(sources=()), has_same_layout=False)
    assert diagnose(Run(None, [], control=PASSED), rerun)[:3] == ("undecided", "continue", ())


def control_with(loss, before=None, has_same_layout=True):
    control = Control(before, KnownStep(49, 3.0, 1.0))
    return control.after(
        KnownStep(49, loss, 1.0), TOLERANCES["tf32"], has_same_layout=has_same_layout
    )


@pytest.mark.parametrize(
    ("control", "expected"),
    [
        pytest.param(control_with(3.0), ("transient", A), id="same bits"),
        pytest.param(control_with(3.0001, before=False), ("transient", ()), id="other rounding"),
        pytest.param(control_with(3.1, before=True), ("undecided", ()), id="other result"),
        pytest.param(control_with(math.nan), ("undecided", ()), id="NaN"),
        pytest.param(Control(), ("undecided", ()), id="none"),
    ],
)
def test_a_vanished_spike_counts_only_after_a_control(control, expected):
    found = diagnose(Run(None, [], control=control), replace(STAYED, has_same_weights=False))
    assert (found.diagnosis, found.suspects) == expected


def test_an_ordinary_spike_after_a_failed_control_is_left_to_the_policy():
    run = Run(SPIKE.kind, [ReplicaResult(A, 9.0, 1.0)], SPIKE, control=control_with(3.1))
    assert diagnose(run, PendingRerun(50, SPIKE.kind, (), False))[:3] == ("undecided", "halt", ())


def test_another_result_in_another_layout_casts_no_doubt_on_the_script():
    assert control_with(3.1, before=True, has_same_layout=False).is_repeatable


@pytest.mark.parametrize("doubt", [{}, {"control": PASSED, "has_doubtful_data": True}])
def test_a_job_that_may_not_repeat_its_samples_tries_other_gpus_after_three_wrong_runs(doubt):
    run = Run(SPIKE.kind, [ReplicaResult(A, 9.0, 1.0)], SPIKE, **doubt)
    reruns = (PendingRerun(50, SPIKE.kind, (), False, failures=count) for count in (1, 2))
    assert [diagnose(run, rerun).suspects for rerun in reruns] == [(), A]


def test_a_spike_that_cannot_be_seen_again_fences_nobody():
    run = Run(None, [], knows_history=False)
    assert diagnose(run, replace(MOVED, kind=AnomalyKind.SPIKE))[1:3] == ("continue", ())
    assert diagnose(run, MOVED)[1:3] == ("fence", A)


@pytest.mark.parametrize(
    "steps", [range(5), range(1, 9), range(40, 60), range(98, 200), range(150, 160)]
)
def test_earlier_losses_are_found_in_a_damaged_steps_file(tmp_path, steps):
    path = tmp_path / "steps.jsonl"
    assert read_points(path, steps) == []
    lines = [json.dumps({"step": step, "loss": 3.0, "grad_norm": 1.0}) for step in range(100)]
    lines[50] = "damaged"
    path.write_text("\n".join([*lines, '{"step": 1']))
    assert [it.step for it in read_points(path, steps)] == [n for n in steps if 50 != n < 100]


@pytest.mark.parametrize("overrides", [[], ["rerun.on_correct_result=continue"]])
def test_a_stored_job_has_a_policy_only_if_the_user_set_one(overrides):
    released = Path(__file__).parents[3] / "released/1b928f8/megatron_loop/run/config.yaml"
    stored_again = load(released, overrides).model_dump(mode="json")
    assert load_settings(stored_again, "config.yaml").rerun.has_policy == bool(overrides)
