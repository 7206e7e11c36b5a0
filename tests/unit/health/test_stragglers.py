"""Seconds with noise in, names out."""

from random import Random

import pytest
from builders import job_shape, step_done
from megatron_cluster import Cluster

from everstep.elastic.controller.workers.slow_devices import SlowDevices
from everstep.health.events import DeviceId
from everstep.health.signals import Reading
from everstep.health.stragglers import Stragglers
from everstep.health.throttle_reasons import ThrottleReasons

DEVICES = [DeviceId(node, index) for node in range(2) for index in range(4)]
ONE = DEVICES[5]


def changes(seed, factor, steps=200, noise=0.03, work=lambda device: 1, lengths=0.0):
    """Step, device and slowness of each change; `factor` is that of ONE in a step."""
    rng, found, works = Random(seed), Stragglers(), {each: work(each) for each in DEVICES}
    for step in range(steps):
        whole = 5 if step % 50 > 40 else 1
        data = [whole * rng.lognormvariate(0, lengths) for _ in range(2)]
        seconds = {d: works[d] * data[d.node] * rng.lognormvariate(0, noise) for d in DEVICES}
        seconds[ONE] *= factor(step)
        yield from ((step, d, found.slow.get(d, 1.0)) for d in found.observe(seconds, works))


@pytest.mark.parametrize("work", [lambda d: 1, DEVICES.index], ids=["peers", "its own past"])
@pytest.mark.parametrize(("factor", "within"), [(1.3, 20), (3.0, 5)])
def test_a_slow_device_is_named_and_so_is_its_return(factor, within, work):
    for seed in range(20):
        slow = range(60, 120)
        found = changes(
            seed, lambda n, slow=slow: factor ** (n in slow), work=lambda d: 1 + work(d)
        )
        (began, who, slowness), (ended, again, well) = found
        assert who == again == ONE and began < 60 + within and 120 <= ended < 120 + within
        assert (slowness, well) == (pytest.approx(factor, rel=0.15), 1.0)


def test_one_that_was_always_a_fifth_slower_is_found_and_one_at_the_limit_does_not_flap():
    for seed in range(10):
        assert [who for _, who, _ in changes(seed, lambda _: 1.2, noise=0.01)] == [ONE]
        assert len([*changes(seed, lambda n: 1.11 ** (n > 50), 600, noise=0.01)]) <= 1


@pytest.mark.parametrize(
    "kind",
    [
        {"noise": 0.2},
        {"lengths": 0.3},
        {"work": lambda device: 1 + (device == ONE)},
        {"factor": lambda step: 10 if step % 20 < 2 else 1},
        {"factor": lambda step: 1.08 ** (step > 50), "noise": 0.005},
    ],
)
def test_noise_lengths_uneven_work_and_what_is_short_or_small_are_no_cause(kind):
    for seed in range(5):
        assert not [*changes(seed, **{"factor": lambda _: 1, "steps": 1000} | kind)]


def test_readings_say_why_while_it_lasts():
    throttle_reasons = ThrottleReasons()
    for capped, clock, why in (
        (7, 1, None),
        (9, 0.5, "at its power cap, its clock is at 50% of the maximum"),
        (9, 1, None),
    ):
        throttle_reasons.observe(
            [Reading("power_cap", ONE, capped), Reading("clock_share", ONE, clock)]
        )
        assert dict(throttle_reasons.by_device()).get(ONE) == why


def test_one_that_loses_its_place_for_another_reason_is_slow_no_more():
    cluster = Cluster(job_shape(tensor=1, replicas=3, global_batch_size=12))
    found, without = (
        SlowDevices(cluster.shape, 60.0),
        cluster.plan(1),
    )
    for step in range(1, 21):
        assert step < 20 or found.overdue() == {DeviceId(1, 0)}
        plan = cluster.plans[1] if step < 20 else without
        for place, member in plan.placement:
            own = 3.0 if place.replica == 1 and step > 10 else 1.0
            found.add(
                step_done(plan.generation, member, step, 60.0 * step, own_seconds=own), plan, 0.0
            )
    assert not found.slowness and not found.overdue()


@pytest.mark.parametrize(("step_seconds", "is_overdue"), [(1.0, False), (20.0, True)])
def test_a_gpu_is_slow_for_as_long_as_its_steps_show_however_late_they_are_committed(
    step_seconds, is_overdue
):
    cluster = Cluster(job_shape(tensor=1, replicas=3, global_batch_size=12))
    found = SlowDevices(cluster.shape, 60.0)
    plan = cluster.plans[1]
    for step in range(1, 30):
        for place, member in plan.placement:
            own = 3.0 if place.replica == 1 and step > 10 else 1.0
            done = step_done(plan.generation, member, step, step * step_seconds, own_seconds=own)
            found.add(done, plan, 600.0)
    assert found.slowness and bool(found.overdue()) == is_overdue
