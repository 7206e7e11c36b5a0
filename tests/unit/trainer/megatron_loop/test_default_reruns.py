"""Which steps a job reruns without being asked, and what spiky data then costs."""

import math
from random import Random

import pytest

from everstep.elastic.config.numerics import RerunConfig, SpikeConfig
from everstep.elastic.protocol.anomalies import Diagnosis, Remedy, WrongRun
from everstep.trainer.megatron_loop.reruns.diagnosis import RerunVerdict
from everstep.trainer.megatron_loop.reruns.policy import Policy
from everstep.trainer.numerics.backoff import Backoff, Rise
from everstep.trainer.numerics.loss_curve import LONGEST_SPIKE, LossCurve, Point


class Job:
    """Steps of a second with a loss of about 3 and a norm of about 1. A rerun takes ten."""

    def __init__(self, threshold=6.0, **settings):
        self.curve = LossCurve(SpikeConfig(window=32, threshold=threshold))
        self.policy = Policy(RerunConfig(**settings), patience=3)
        self.step = 0
        self.calm(100)

    def calm(self, steps):
        assert not any(self.reruns(3 + math.sin(self.step) / 100) for _ in range(steps))

    def read(self, loss=3.0, norm=1.0):
        self.step += 1
        point = Point(self.step, loss, norm)
        is_finite = math.isfinite(loss + norm)
        return self.curve.add(*point) if is_finite else self.curve.not_finite(point)

    def reruns(self, loss=3.0, norm=1.0):
        """Train on a result of the data, and return whether the step was rerun first."""
        reading = self.read(loss, norm)
        found = self.policy.at_first_sight(reading, can_repeat=True)
        assert found is None or found.remedy is Remedy.REDO
        self.curve.backoff = self.curve.backoff.after(reading.rise, 1.0, 10.0 if found else 0.0)
        return found is not None


@pytest.mark.parametrize("threshold", [6.0, 1e9])
@pytest.mark.parametrize(
    ("loss", "norm", "expected"),
    [
        (2900, 999, False),
        (3100, 1, True),
        (3, 1000, True),
        (math.nan, 1, True),
        (3, math.inf, True),
    ],
)
def test_only_a_nan_or_a_thousandfold_rise_is_rerun(loss, norm, expected, threshold):
    assert Job(threshold).reruns(loss, norm) == expected
    assert not Job(threshold, enabled=False).reruns(loss, norm)


def test_a_fivefold_rise_is_rerun_if_a_policy_or_megatrons_own_check_asks_for_it():
    assert Job(1e9, on_correct_result="continue").reruns(norm=5)
    job = Job()
    assert job.policy.at_first_sight(job.read(norm=5), can_repeat=True, is_suspect=True)


def test_nothing_is_rerun_without_a_snapshot():
    job = Job()
    for norm in (5e11, math.nan):
        assert job.policy.at_first_sight(job.read(norm=norm), can_repeat=False) is None


def test_a_policy_applies_at_once_if_reruns_are_off():
    job = Job(enabled=False, on_correct_result="skip_batch")
    assert job.policy.at_first_sight(job.read(30), can_repeat=True).remedy is Remedy.SKIP


@pytest.mark.parametrize("choice", [None, "continue", "rollback"])
def test_a_huge_norm_is_rerun_during_a_smaller_spike(choice):
    job = Job(on_correct_result=choice)
    job.reruns(4.0)
    job.reruns(4.0)
    reading = job.read(4.0, 5e11)
    assert reading.kind == "grad_norm"
    assert job.policy.at_first_sight(reading, can_repeat=True).remedy is Remedy.REDO


def test_huge_norms_keep_the_spike_open_and_do_not_raise_the_level():
    job = Job()
    assert all(job.read(norm=5e11).unexplained_rise == 5e11 for _ in range(300))
    assert job.read(norm=6).unexplained_rise == 6
    assert job.curve.spike_since == 101
    job.read()
    assert job.curve.spike_since is None


def test_a_norm_that_never_comes_down_is_rerun_once_and_becomes_the_level():
    job = Job()
    assert sum(job.reruns(norm=1e4) for _ in range(LONGEST_SPIKE + 200)) == 1
    assert (job.read(norm=1e4).rise.grad_norm, job.curve.spike_since) == (1, None)


def test_a_loss_around_zero_and_a_missing_norm_have_no_level():
    curve, random = LossCurve(SpikeConfig(window=32)), Random(0)
    assert not any(curve.add(step, random.gauss(0.1, 1), 0).unexplained_rise for step in range(500))


def test_the_backoff_hides_neither_a_nan_nor_a_far_larger_result():
    job = Job()
    assert job.reruns(norm=2000)
    assert not job.reruns(norm=6000)
    assert job.reruns(norm=5e11)
    assert job.reruns(norm=math.inf)
    assert job.reruns(norm=math.nan) and job.reruns(norm=math.nan)


def test_a_nan_that_is_only_logged_is_rerun_once_and_hides_no_huge_norm():
    job = Job()
    assert sum(job.reruns(math.nan) for _ in range(50)) == 1
    assert job.reruns(math.nan, 5e11)


def test_an_infinite_norm_of_the_data_hides_no_huge_one():
    job = Job()
    assert [job.reruns(norm=it) for it in (math.inf, math.inf, 5e11)] == [True, False, True]


@pytest.mark.parametrize(("earlier", "is_borderline"), [(2.05, True), (5.0, False)])
def test_a_rerun_is_clearly_normal_only_if_it_halves_the_earlier_result(earlier, is_borderline):
    job = Job()
    reading = job.read(norm=1.9)
    seen = WrongRun(loss=reading.point.loss, grad_norm=earlier)
    assert job.policy.in_rerun(reading, seen).is_borderline == is_borderline


def test_a_rerun_that_finds_a_fault_hides_no_later_one():
    assert Backoff().after(Rise(1.0, 1.2), 1.0, rerun_seconds=60.0).unexplained(Rise(1.0, 5.0))


def test_a_policy_reruns_small_spikes_and_does_not_back_off():
    job = Job(on_correct_result="continue")
    for loss in (30, 30, 4):
        assert job.reruns(loss)
        job.calm(5)


@pytest.mark.parametrize("rerun_seconds", [5.0, 60.0, 600.0])
@pytest.mark.parametrize("share_of_spikes", [0.001, 0.3])
def test_spiky_data_costs_at_most_a_fifth_of_a_percent(rerun_seconds, share_of_spikes):
    backoff, random, steps, step_seconds, lost = Backoff(), Random(1), 200_000, 20.0, 0.0
    for _ in range(steps):
        rise = Rise(1.0, 5 * random.paretovariate(1) if random.random() < share_of_spikes else 1.0)
        cost = rerun_seconds * bool(backoff.unexplained(rise))
        backoff = backoff.after(rise, step_seconds, cost)
        lost += cost
    assert 2 * rerun_seconds <= lost <= 0.002 * steps * step_seconds


@pytest.mark.parametrize("diagnosis", [Diagnosis.CORRECT, Diagnosis.UNDECIDED])
@pytest.mark.parametrize(
    ("settings", "loss", "norm", "expected"),
    [
        ({}, 30, 5e11, "continue"),
        ({}, math.nan, 1, "continue"),
        ({}, 3, math.inf, "continue"),
        ({}, math.nan, math.nan, "halt"),
        ({"on_correct_result": "halt"}, 30, 1, "halt"),
        ({"on_correct_result": "halt", "threshold": 1e9}, 30, 1, "continue"),
        ({"on_correct_result": "continue"}, math.nan, 1, "skip"),
    ],
)
def test_only_a_policy_or_ruined_weights_keep_data_from_being_trained_on(
    diagnosis, settings, loss, norm, expected
):
    job, found = Job(**settings), RerunVerdict(diagnosis, Remedy.HALT, (), "")
    assert job.policy.after_rerun(found, job.read(loss, norm)).remedy == expected


@pytest.mark.parametrize(
    ("settings", "norm", "expected"),
    [
        ({}, 1.5, (None, False)),
        ({}, 4.9, ("grad_norm", False)),
        ({"threshold": 1e9}, 4.9, (None, True)),
        ({"on_correct_result": "continue"}, 1.5, ("grad_norm", False)),
    ],
)
def test_a_rerun_is_judged_by_the_threshold_that_caused_it(settings, norm, expected):
    job = Job(**settings)
    reading = job.policy.in_rerun(job.read(norm=norm), WrongRun(grad_norm=50.0))
    assert (reading.kind, reading.is_borderline) == expected
