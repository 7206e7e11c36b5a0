"""Steps that leave samples to the next one."""

from collections import Counter

from builders import job_shape
from clusters import start
from hypothesis import given
from hypothesis import strategies as st

from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.protocol.data_order import data_parts
from everstep.elastic.protocol.plan_delta import changed, difference
from everstep.health.events import DeviceId
from everstep.ntp.layout.atoms import AtomCounts
from everstep.ntp.layout.ranges import Range
from everstep.trainer.own_loop.planning.batch_split import apportion, best_step, step_of
from everstep.trainer.own_loop.planning.pipeline_pace import Pipeline
from everstep.trainer.own_loop.planning.planner import plan_generation


def running(**changes):
    sizes = {"counts": AtomCounts(4, 4, 4), "global_batch_size": 32, "batch_tolerance": 0.1}
    return start(job_shape(replicas=8, **sizes | changes), per_node=2)


@given(st.lists(st.integers(1, 9), min_size=1, max_size=6), st.integers(0, 30), st.integers(0, 9))
def test_no_size_has_a_higher_rate_and_no_split_is_faster(costs, extra, tolerance):
    pipeline, most = Pipeline(2.0, 3), len(costs) + extra
    shares, steps = [1] * len(costs), []
    for samples in range(len(costs), most + 1):
        assert apportion(samples, costs, 1, pipeline) == tuple(shares)
        steps += [step_of(shares, costs, pipeline)] * (samples >= most - tolerance)
        shares[min(range(len(costs)), key=lambda n: costs[n] * pipeline.span(shares[n] + 1))] += 1
    best = max(steps, key=lambda step: (step.rate, step.samples))
    assert best_step(most - tolerance, most, Counter(costs), pipeline) == best


def test_the_step_in_flight_keeps_its_samples_and_later_ones_follow_it():
    full = running()
    assert full.plan.first_sample is None
    reduced = full.without_places((3, 0, 1)).advance()
    plan = reduced.plan
    assert plan.batch_split == (4, 4, 4, 2, 4, 4, 4, 4) and plan.throughput == 30 / 32
    assert plan.reason.endswith("each step defers 2 of 32 samples")
    assert [(plan.first_of(n), plan.size_of(n)) for n in (6, 7, 8)] == [
        (192, 32),
        (224, 30),
        (254, 30),
    ]
    assert changed(full.plan, difference(full.plan, plan)) == plan
    healed = reduced.back(DeviceId(3, 1))
    plan = plan_generation(healed.shape, healed.situation(step=7))
    assert [(plan.first_of(n), plan.size_of(n)) for n in (8, 9, 10)] == [
        (254, 30),
        (284, 32),
        (316, 32),
    ]


def test_batches_are_exact_at_full_strength_during_a_ramp_and_beyond_the_tolerance():
    assert sum(running(global_batch_size=33).plan.batch_split) == 33
    for changes in ({"ramp": (7, 50)}, {"batch_tolerance": 0.06}, {"batch_tolerance": 0.0}):
        plan = running(**changes).without_places((3, 0, 1)).next_plan()
        assert plan.first_sample is None and sum(plan.batch_split) == 32
    assert running(ramp=(5, 50)).without_places((3, 0, 1)).next_plan().first_sample == 82


def test_a_job_rolls_back_to_the_sample_behind_its_checkpoint():
    lost = running(batch_tolerance=0.0).without([DeviceId(node, 0) for node in range(8)])
    plan = lost.with_settings(checkpoint=CheckpointId(3, 1), checkpoint_sample=120).next_plan()
    assert (plan.resume_step, plan.first_of(4), plan.first_of(5)) == (4, 120, 152)


def test_a_step_that_lags_has_parts_of_two_data_steps():
    assert data_parts(5, 0, [1, 2], 4, ()) == {5: {1: 1, 2: 2}}
    assert data_parts(5, 1, range(3), 4, [Range(5, 7)]) == {4: {0: 3}, 7: {1: 0, 2: 1}}


def test_a_spare_is_taken_although_the_job_could_round_its_batch_off_without_it():
    shape = job_shape(replicas=8, global_batch_size=33, batch_tolerance=0.1)
    plan = start(shape, per_node=2, spares=1).without_places((3, 0, 1)).next_plan()
    assert len(plan.placement) == 16 and sum(plan.batch_split) == 33
