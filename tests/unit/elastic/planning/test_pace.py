"""The time of a replica, against its pipeline played pass by pass."""

from dataclasses import replace

import pytest
from builders import job_shape
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.cost_of_loss import Job, played_rate
from benchmarks.lib.pipeline_events import played
from everstep.elastic.planning.pace import paces, slot_work
from everstep.ntp.layout.atoms import AtomCounts, AtomSizes
from everstep.ntp.layout.geometry import full_layout, with_active
from everstep.trainer.model.job_shape import cluster_devices
from everstep.trainer.model.job_shape import job_shape as shape_of
from everstep.trainer.own_loop.planning.forecast import absorbing_batch, plans_after
from everstep.trainer.own_loop.planning.pipeline_pace import Pipeline, calibrated
from everstep.trainer.views.random_failures import random_coordinates

WORK = AtomSizes(kv_group=100, mlp_column=10, vocab_row=1, replicated=7)
SHAPE = job_shape(tensor=4, counts=AtomCounts(8, 12, 16), stage_sizes=WORK)


def test_each_axis_takes_as_long_as_its_fullest_slot_in_the_slowest_stage():
    assert paces(SHAPE) == (0, 936, 468, 3 * 100 + 4 * 10 + 6, 234)
    shape = replace(SHAPE, stages=2, works=(WORK, replace(WORK, vocab_row=50)))
    assert paces(shape)[4] == 2 * 100 + 3 * 10 + 4 * 50 + 7
    three = with_active(full_layout(SHAPE.counts, 4, 1).replicas[0], (0, 1, 3)).shards
    assert [slot_work(three, slot, WORK) for slot in range(4)] == [346, 345, 0, 245]


@given(st.integers(2, 6), st.integers(1, 3), st.integers(1, 40))
def test_stages_that_are_alike_take_what_the_played_schedule_does(stages, chunks, samples):
    span = Pipeline(stages - 1, stages, chunks).span(samples)
    assert span == pytest.approx(played((1.0,) * stages, samples, 1, chunks))


@given(st.integers(2, 6), st.integers(1, 4), st.integers(1, 12), st.floats(1, 2))
def test_so_do_microbatches_before_a_slower_last_stage(stages, size, count, slower):
    span = Pipeline((stages - 1) / slower, stages, 1, size).span(size * count)
    assert slower * span == pytest.approx(played((*[1] * (stages - 1), slower), size * count, size))


@given(st.integers(1, 6), st.integers(1, 3), st.integers(1, 4), st.integers(0, 40))
def test_more_samples_take_longer(stages, chunks, most, samples):
    pipeline = Pipeline(0.9 * (stages - 1), stages, chunks, most)
    assert samples <= pipeline.span(samples) < pipeline.span(samples + 1)
    assert pipeline.within(pipeline.span(samples)) == samples


def test_paces_are_learnt_beside_whole_replicas_and_not_from_noise():
    as_expected = [(4, 2.34), (4, 2.34), (4, 9.0), (3, 3.46 * 1.04)]
    assert calibrated(SHAPE, as_expected) is SHAPE
    assert calibrated(SHAPE, [(3, 1.0), (2, 9.0)]) is SHAPE
    learnt = calibrated(SHAPE, [(4, 2.34), (3, 2.6)])
    assert paces(learnt) == pytest.approx((0, 936, 468, 260, 234))
    assert calibrated(learnt, [(4, 2.34), (3, 2.6)]) is learnt
    never_faster = calibrated(SHAPE, as_fast := [(4, 2.34), (2, 1.0)])
    assert paces(never_faster)[2:] == pytest.approx((346, 346, 234))
    assert calibrated(never_faster, as_fast) is never_faster
    assert paces(calibrated(learnt, [(4, 2.34), (2, 4.0)]))[2:4] == pytest.approx((400, 260))


@pytest.mark.parametrize(
    ("settings", "kept"), [((0.0, False), (0.975, 0.95)), ((0.02, True), (0.988, 0.975))]
)
def test_a_large_job_keeps_what_is_forecast(settings, kept):
    config = Job("70B's layers", 8, 8192, 28672, 8, 16, 32).config(*settings)
    shape, devices = shape_of(config), cluster_devices(config)
    for lost, least in zip((1, 4), kept, strict=True):
        before, after, consolidated = plans_after(
            shape, devices, random_coordinates(shape, lost, 1)
        )
        for plan in (after, consolidated):
            true = played_rate(config, plan) / played_rate(config, before)
            assert plan.throughput == pytest.approx(true, rel=0.01)
        assert consolidated.throughput >= least - 1e-4
        smaller = replace(shape, global_batch_size=absorbing_batch(shape, consolidated))
        if lost == 1 and not shape.batch_tolerance:
            assert after.batch_split.count(22) == 1 and smaller.global_batch_size == 15 * 32 + 21
