"""The controller corrects the guests' time per sample with measured step times."""

from dataclasses import replace

import pytest
from builders import STEP_METRICS, step_done
from megatron_stage import MegatronStage, shape_of
from msgspec import structs

from everstep.elastic.controller.changes.guest_calibration import (
    COLD_STEPS,
    MEASURED_SECONDS,
    MEASURED_STEPS,
)
from everstep.elastic.planning.shape.job_shape import GuestRules
from everstep.elastic.protocol.messages import Quiesce
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId

BATCH, ENOUGH = 66, COLD_STEPS + MEASURED_STEPS
SHAPE = shape_of(tensor=4, batch=BATCH, guests=GuestRules(degrees=(1, 2, 3, 4)))
LOST = DeviceId(0, 0)


class Timed(MegatronStage):
    """A microbatch takes a whole replica a second, so a step takes 22 s at full strength, 24 s with
    a guest at TP3 that is as fast as estimated, and 33 s without that replica."""

    step = -1

    def seconds(self, guests=1.0, whole=1.0):
        """The time of a step if guests and whole replicas take so many times their estimate."""
        plan = self.plan
        return max(
            samples * (guests * 4 / each.degree if plan.guest_of(each.replica) else whole)
            for each, samples in zip(plan.layout.replicas, plan.batch_split, strict=True)
        )

    def train(self, seconds, steps=ENOUGH, samples=BATCH, waits=MEASURED_SECONDS, **fields):
        """So many steps pass; returns whether the controller then asks for a restart."""
        generation, first = self.plan.generation, self.ranks[0]
        step_metrics = structs.replace(STEP_METRICS, samples=samples)
        fields |= {"step_metrics": step_metrics, "compute_seconds": seconds, "awaited": True}
        for _ in range(steps):
            self.step += 1
            done = step_done(generation, first, self.step, self.now, **fields)
            self.report(first.device.node, done)
        self.memory.clear()
        self.snapshot(self.step)
        self.wait(waits)
        return self.controller.generation > generation

    def restart(self):
        self.answer()
        self.run()

    def lose(self, device=LOST):
        self.kill(device)
        self.restart()

    @property
    def microbatches(self):
        return [guest.microbatches for guest in self.plan.guests]


def with_guest(shape=SHAPE, **reference):
    stage = Timed(shape)
    stage.train(22.0, **reference)
    stage.lose()
    assert stage.microbatches == [18]
    return stage


def restarts(stage, **slowness):
    """How often the job restarts until it has settled."""
    for count in range(8):
        if not stage.train(stage.seconds(**slowness)):
            assert not stage.train(stage.seconds(**slowness), steps=2 * ENOUGH)
            return count
        stage.restart()
    raise AssertionError("the job does not settle")


@pytest.mark.parametrize("guests", [0.5, 1.0, 1.04])
def test_guests_that_keep_up_are_left_alone(guests):
    stage = with_guest()
    assert (restarts(stage, guests=guests), stage.entries("calibrated")) == (0, [])


def test_a_slow_guest_gets_fewer_microbatches_and_the_reasons_have_the_figures():
    stage = with_guest()
    assert restarts(stage, guests=1.5) == 1
    assert (stage.microbatches, stage.seconds(guests=1.5)) == ([12], 27)
    finding = (
        "a step with guests took 36 s instead of the expected 24 s, so guests take 1.50 times "
        "their estimated time"
    )
    step_metrics = {"step_seconds": 36.0, "expected_seconds": 24.0, "reason": finding}
    assert stage.entries("calibrated") == [
        {"generation": 2, "paces": {"guests": 1.5}} | step_metrics
    ]
    pause = stage.sent(Quiesce)[-1]
    assert not pause.urgent
    assert pause.reason.startswith(f"{finding}; another plan gains 33.3%")
    assert stage.plan.reason.endswith(finding)
    assert stage.entries("plan")[-1]["lost_steps"] == 0


def test_a_guest_of_no_use_is_dropped_and_a_new_leader_does_not_bring_it_back():
    stage = with_guest()
    assert restarts(stage, guests=20) == 1
    stage.succeed()
    assert (restarts(stage), stage.microbatches, len(stage.plan.rows)) == (0, [], 2)


def test_a_new_leader_has_the_reference_of_the_one_before():
    stage = with_guest()
    stage.succeed()
    assert (restarts(stage, guests=1.5), stage.microbatches) == (1, [12])


def test_a_generation_without_the_damaged_replica_is_a_reference_too():
    stage = Timed(SHAPE)
    stage.train(22.0, steps=1)
    stage.lose_node(0)
    stage.restart()
    stage.train(33.0)
    stage.node_returns(0)
    stage.kill(LOST)
    stage.restart()
    assert (restarts(stage, guests=1.5), stage.microbatches) == (1, [12])


@pytest.mark.parametrize("reference", [{"steps": ENOUGH - 1}, {"samples": BATCH // 2}])
def test_nothing_happens_without_a_reference(reference):
    stage = with_guest(**reference)
    assert (restarts(stage, guests=3), stage.entries("calibrated")) == (0, [])


def test_nothing_happens_if_the_job_keeps_every_guest():
    rules = replace(SHAPE.megatron, guests=GuestRules((3, 4), always=True))
    stage = with_guest(replace(SHAPE, megatron=rules))
    assert (restarts(stage, guests=3), stage.entries("calibrated")) == (0, [])


def test_cold_steps_small_batches_outliers_evaluations_and_saves_do_not_count():
    stage = with_guest()
    assert not stage.train(99.0, steps=COLD_STEPS + MEASURED_STEPS // 2 - 1)
    assert not stage.train(99.0, steps=2 * ENOUGH, samples=BATCH // 2)
    assert not stage.train(24.0, steps=MEASURED_STEPS // 2 + 1, valid_seconds=9, save_seconds=9)
    assert stage.entries("calibrated") == []


def test_short_steps_are_measured_for_a_minute():
    stage = with_guest()
    assert not stage.train(36.0, waits=MEASURED_SECONDS - 1)
    assert stage.train(36.0, steps=1, waits=1.0)


def test_steps_with_a_known_straggler_do_not_count():
    stage = with_guest()
    slow = stage.controller._job.slow
    slow._found.slow[DeviceId(1, 1)], slow._since[DeviceId(1, 1)] = 1.5, stage.now
    assert (restarts(stage, whole=1.5), stage.entries("calibrated")) == (0, [])


@pytest.mark.parametrize(
    "shape",
    [replace(SHAPE, rules=replace(SHAPE.rules, least_gain=0.4)), replace(SHAPE, steps=55)],
    ids=["small gain", "few steps left"],
)
def test_the_pace_is_corrected_without_a_restart_that_does_not_pay(shape):
    stage = with_guest(shape)
    assert not stage.train(stage.seconds(guests=1.2))
    assert [each["paces"] for each in stage.entries("calibrated")] == [{"guests": 1.2}]


def test_a_returning_gpu_is_compared_with_the_corrected_throughput():
    stage = Timed(replace(SHAPE, rules=replace(SHAPE.rules, least_gain=0.25)))
    stage.train(22.0)
    stage.lose()
    stage.lose(DeviceId(0, 1))
    assert not stage.train(stage.seconds(guests=1.3))
    stage.replace(Member(LOST, 1))
    assert stage.controller.generation > stage.plan.generation
    stage.restart()
    assert stage.plan.layout.replica(0).degree == 3
    assert stage.plan.reason.endswith(
        "guests were measured to take 1.30 times their estimated time"
    )


def test_slow_whole_replicas_get_their_guest_back_after_one_generation():
    stage = with_guest()
    assert (restarts(stage, whole=1.5), stage.microbatches) == (2, [18])
    assert [each["paces"]["guests"] for each in stage.entries("calibrated")] == [1.5, 1.0]
    assert "a step took 36 s, and 40.5 s with less work for guests" in stage.plan.reason
    # The slower steps are the reference now, so the next failure does not repeat all that.
    stage.replace(stage.kill(DeviceId(1, 0), starting=True))
    stage.restart()
    assert restarts(stage, whole=1.5) == 0


def test_if_both_are_slow_only_the_correction_that_helped_stays():
    stage = with_guest()
    assert (restarts(stage, guests=2, whole=1.2), stage.microbatches) == (3, [10])
    assert stage.plan.megatron.guest_slowdown == pytest.approx(2.0)


def test_data_that_limits_every_plan_costs_one_restart():
    stage = with_guest()
    assert stage.train(36.0)
    stage.restart()
    assert not stage.train(36.0, steps=3 * ENOUGH)
    assert stage.entries("calibrated")[-1]["paces"] == {"guests": 1.0}


def test_a_job_that_keeps_slowing_down_does_not_keep_restarting():
    stage, asked = with_guest(), []
    for whole in (1.5, 2, 3, 4, 5):
        asked.append(stage.train(stage.seconds(whole=whole)))
        if asked[-1]:
            stage.restart()
    assert asked == [True, True, False, False, False]


def test_a_guest_with_slow_transfers_is_corrected_until_it_is_dropped():
    stage, times = with_guest(), []
    while stage.microbatches:
        times.append(36.0 + stage.microbatches[0] * 4 / 3)
        assert stage.train(times[-1])
        stage.restart()
    assert times == sorted(set(times), reverse=True)
    assert restarts(stage) == 0


def test_the_correction_ends_when_the_job_is_whole_again():
    stage = with_guest()
    restarts(stage, guests=20)
    stage.replace(Member(LOST, 1))
    stage.restart()
    stage.train(22.0)
    stage.lose()
    assert stage.microbatches == [18]
