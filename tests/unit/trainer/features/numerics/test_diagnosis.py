"""What the ranks conclude from a rerun, and what the user's policy makes of it."""

import json
import math
from dataclasses import replace
from pathlib import Path

import pytest

from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy, WrongRun
from everstep.elastic.protocol.plan import PendingRerun
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.file import load, load_settings
from everstep.trainer.features.numerics.diagnosis import RerunVerdict, Run, diagnose
from everstep.trainer.features.numerics.judging.loss_curve import Point, Reading, Rise
from everstep.trainer.features.numerics.judging.spike import Bounds
from everstep.trainer.features.numerics.loss_history import read_points
from everstep.trainer.features.numerics.policy import Policy
from everstep.trainer.features.numerics.rerun_hooks.machine import Finding

SPIKE = Reading(Point(50, 9.0, 1.0), AnomalyKind.SPIKE, Bounds(4.0, 2.0), 1, 50)
A = (Member(DeviceId(0, 0), 1),)
B = (Member(DeviceId(0, 1), 1),)
MOVED = PendingRerun(50, AnomalyKind.NAN, A, has_moved=True)
STAYED = replace(MOVED, has_moved=False)
AFTER_TRANSIENT = replace(STAYED, suspects=(), is_explained=True)
NAN = Reading(Point(50, 3.0, math.nan), AnomalyKind.NAN, None, 1, 50)
SECOND_RUN = replace(STAYED, suspects=())
THIRD_RUN = replace(SECOND_RUN, failures=2)


def policy(choice, skips=0, **kwargs):
    skipped = [Range(50 - skips, 50)] if skips else []
    return Policy(RerunConfig(on_correct_result=choice, **kwargs), 3, skipped)


@pytest.mark.parametrize(
    ("chosen", "expected"),
    [
        (policy(None), [None, None, None]),
        (policy(None, on_undecided="exit"), [None, None, None]),
        (policy("continue"), [None, None, None]),
        (policy("halt"), ["halt", None, None]),
        (policy("rollback"), [None, None, "rollback"]),
        (policy("skip_batch", enabled=False), ["skip", None, None]),
        (policy("skip_batch", skips=15), ["skip", None, None]),
        (policy("skip_batch", skips=16), [None, None, None]),
    ],
)
def test_only_a_policy_abandons_a_finite_spike_and_none_reruns_it(chosen, expected):
    huge = SPIKE._replace(rise=Rise(1e6, 1e6))
    readings = (huge._replace(in_a_row=count) for count in (1, 2, 3))
    found = (chosen.at_first_sight(reading, can_repeat=True) for reading in readings)
    assert [each and each.remedy for each in found] == expected


def test_a_policy_reports_what_the_replays_have_found():
    replayed = RerunVerdict(Diagnosis.CORRECT, Remedy.CONTINUE, (), "it repeats")
    found = policy("skip_batch").at_first_sight(SPIKE, can_repeat=True, replayed=replayed)
    assert found == ("correct", "skip", (), "it repeats")


@pytest.mark.parametrize(
    ("chosen", "can_repeat", "loss", "norm", "expected"),
    [
        (policy(None), True, 3.0, math.nan, "redo"),
        (policy(None), True, math.nan, 1.0, None),
        (policy(None), True, 3.0, math.inf, None),
        (policy(None), False, 3.0, math.nan, None),
        (policy(None, enabled=False), True, 3.0, math.nan, None),
        (policy("continue"), True, 3.0, math.inf, "redo"),
        (policy("continue"), False, 3.0, math.nan, "skip"),
    ],
)
def test_a_nan_is_rerun_only_if_the_job_cannot_train_on_it(
    chosen, can_repeat, loss, norm, expected
):
    reading = NAN._replace(point=Point(50, loss, norm))
    found = chosen.at_first_sight(reading, can_repeat=can_repeat)
    assert (found and found.remedy) == expected


@pytest.mark.parametrize(
    ("chosen", "reading", "expected"),
    [
        (policy(None), NAN, "halt"),
        (policy(None), NAN._replace(point=Point(50, math.nan, 1.0)), "continue"),
        (policy("continue"), NAN._replace(point=Point(50, math.nan, 1.0)), "skip"),
        (policy(None), SPIKE, "continue"),
    ],
)
def test_only_a_policy_or_ruined_weights_keep_a_rerun_from_being_trained_on(
    chosen, reading, expected
):
    found = RerunVerdict(Diagnosis.CORRECT, Remedy.HALT, (), "")
    assert chosen.after_rerun(found, reading).remedy == expected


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
    ("broken", "expected"),
    [
        (B, ("undecided", "redo", B)),
        (A + B, ("correct", "halt", ())),
        ((), ("undecided", "redo", A + B)),
    ],
)
def test_a_replica_is_suspect_only_if_it_alone_may_explain_the_nan(broken, expected):
    assert diagnose(Run(NAN.kind, [A, B], NAN, rejecting=broken), THIRD_RUN)[:3] == expected


@pytest.mark.parametrize(
    ("norm", "rerun", "expected"),
    [
        pytest.param(1.0, MOVED, "fence", id="normal"),
        pytest.param(math.nan, MOVED, "continue", id="overflow in float16"),
        pytest.param(
            1.0,
            replace(MOVED, has_same_layout=False, control=(B[0].device,)),
            "redo",
            id="other random numbers",
        ),
        pytest.param(
            1.0,
            replace(MOVED, has_same_layout=False, control=(B[0].device,), is_control=True),
            "continue",
            id="suspects idle in their own run",
        ),
    ],
)
def test_gpus_are_removed_only_if_others_get_a_normal_result_alike(norm, rerun, expected):
    assert diagnose(Run(None, [], Reading(Point(50, 3.0, norm))), rerun).remedy == expected


@pytest.mark.parametrize(
    ("finding", "rerun", "expected"),
    [
        (Finding.PASSED, None, None),
        (Finding.PASSED, AFTER_TRANSIENT, None),
        (Finding.PASSED, MOVED, ("persistent", "fence", A)),
        (Finding.PASSED, STAYED, ("transient", "continue", ())),
        (Finding.TOLERATED, MOVED, ("undecided", "continue", ())),
        (Finding.TRANSIENT, None, ("transient", "redo", B)),
        (Finding.TRANSIENT, AFTER_TRANSIENT, ("undecided", "redo", B)),
        (Finding.TRANSIENT, MOVED, ("undecided", "redo", ())),
        (Finding.TRANSIENT, replace(STAYED, failures=15), ("undecided", "halt", ())),
        (Finding.REPEATED, None, ("undecided", "redo", B)),
        (Finding.REPEATED, AFTER_TRANSIENT, ("undecided", "redo", B)),
        (Finding.REPEATED, MOVED, ("correct", "halt", ())),
        (Finding.REPEATED, replace(MOVED, untested=(B[0].device,)), ("undecided", "redo", B)),
        (Finding.REPEATED, STAYED, ("undecided", "halt", B)),
    ],
)
def test_what_a_finding_of_megatrons_checks_means(finding, rerun, expected):
    kind = AnomalyKind.NAN if finding in (Finding.TRANSIENT, Finding.REPEATED) else None
    found = diagnose(Run(kind, [B], None, finding, B), rerun)
    assert (found and found[:3]) == expected


def test_a_nan_in_all_replicas_that_vanishes_on_a_few_spares_fences_nobody():
    rerun = replace(MOVED, suspects=A + B, seen=WrongRun(sources=()), has_same_layout=False)
    assert diagnose(Run(None, []), rerun)[:3] == ("undecided", "continue", ())


def test_other_gpus_are_tried_only_after_three_wrong_runs():
    run = Run(NAN.kind, [A], NAN)
    reruns = SECOND_RUN, THIRD_RUN
    assert [diagnose(run, rerun)[1:3] for rerun in reruns] == [("redo", ()), ("redo", A)]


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
    released = Path(__file__).parents[4] / "released/1b928f8/megatron_loop/run/config.yaml"
    stored_again = load(released, overrides).model_dump(mode="json")
    assert load_settings(stored_again, "config.yaml").rerun.has_policy == bool(overrides)
