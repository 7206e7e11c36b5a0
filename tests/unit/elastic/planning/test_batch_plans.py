"""The microbatches of a job that lacks replicas: interleaved pipelines and the batch tolerance."""

from dataclasses import replace
from itertools import groupby

import pytest
from builders import devices_of
from megatron_cluster import Cluster
from megatron_stage import shape_of

from everstep.elastic.planning.costs.step import plan_step, running_step
from everstep.elastic.planning.shape.model_sizes import GuestSize
from everstep.elastic.protocol.interleaving import Interleaving, forward_order
from everstep.trainer.views.plan_formatting import after_a_loss

LLAMA_405B = replace(shape_of(8, 16, 128, batch=2048, microbatch_group=16), chunks=8)


@pytest.mark.parametrize(
    ("interleaving", "needed", "count", "group"),
    [
        (Interleaving(8, 8, 99), 24, 24, 8),
        (Interleaving(8, 8, 99), 25, 25, 9),
        (Interleaving(8, 8, 9), 33, 33, 9),
        (Interleaving(8, 8, 9), 28, 32, 8),
        (Interleaving(8, 8, 0), 25, 32, 8),
        (Interleaving(8, 8, 99), 3, 8, 8),
        (Interleaving(4, 8, 99), 11, 11, 6),
        (Interleaving(8), 3, 3, 0),
    ],
)
def test_a_count_is_padded_only_if_no_group_that_fits_runs_it(interleaving, needed, count, group):
    assert (interleaving.padded(needed), interleaving.group_for(count)) == (count, group)


def test_groups_differ_only_where_megatrons_last_would_be_too_short():
    def groups(count, group):
        chunks = [chunk for _, chunk in forward_order(count, 2, 8, group)]
        return [len(list(passes)) for chunk, passes in groupby(chunks) if chunk == 0]

    assert groups(33, 9) == [9, 8, 8, 8]
    assert groups(27, 10) == [10, 9, 8]
    assert groups(40, 16) == [16, 16, 8]


def test_an_interleaved_job_that_lost_a_replica_runs_one_more_microbatch():
    step = plan_step(LLAMA_405B, 127)
    assert (step.whole.microbatches, step.whole.group, step.deferred) == (17, 17, 0)
    assert step.throughput == pytest.approx((16 + 15 / 8) / (17 + 15 / 8))


@pytest.mark.parametrize(
    ("replicas", "each", "deferred"),
    [(128, 16, 0), (127, 16, 16), (126, 16, 32), (125, 17, 0), (120, 17, 8)],
)
def test_a_tolerance_defers_samples_only_if_that_saves_a_microbatch(replicas, each, deferred):
    step = plan_step(replace(LLAMA_405B, batch_tolerance=0.02), replicas)
    assert (step.whole.microbatches, step.deferred) == (each, deferred)


def test_a_guest_brings_the_missing_samples_within_the_tolerance():
    shape = replace(shape_of(4, 1, 10, batch=80), batch_tolerance=0.03)
    assert plan_step(shape, 9).deferred == 0
    step = plan_step(shape, 9, [GuestSize(1, 3, 1)])
    assert (step.whole.microbatches, step.microbatches, step.deferred) == (8, (6,), 2)


def test_the_tolerance_that_a_plan_suggests_gives_the_promised_throughput():
    shape = shape_of(replicas=16, batch=64)
    hint = "train.batch_tolerance=0.18 would raise the throughput from 80.0% to 93.8%"
    exact = Cluster(shape, 2).plan(0)
    assert sum(exact.batch_split) == 64
    assert hint in exact.reason and hint in after_a_loss(shape, devices_of(shape))

    shape = replace(shape, batch_tolerance=0.18)
    plan = Cluster(shape, 2).plan(0)
    assert (plan.batch_split, plan.megatron.deferred) == ((4,) * 15, 4)
    assert plan.throughput == running_step(shape, plan).throughput == pytest.approx(15 / 16)
    assert plan.reason.endswith("or 5 to catch up, for steps of 60 or 75 samples instead of 64")
    assert "steps of 60 or 75 samples instead of 64, at 94%" in after_a_loss(
        shape, devices_of(shape)
    )


@pytest.mark.parametrize(
    ("graphs", "batch", "tolerance", "throughput", "why"),
    [
        ("full_iteration", 240, 0, 15 / 16, ""),
        ("full_size_only", 240, 0, 15 / 16 / 1.1, "the script's flags"),
        ("local", 64, 0, 4 / 5 / 1.1, "a graph cannot tell a dummy"),
        ("local", 64, 0.18, 15 / 16 / 1.1, "the steps differ in size"),
    ],
)
def test_forecast_counts_the_loss_of_cuda_graphs(graphs, batch, tolerance, throughput, why):
    shape = replace(
        shape_of(replicas=16, batch=batch, cuda_graphs=graphs), batch_tolerance=tolerance
    )
    plan = Cluster(shape, 2).plan(0)
    assert plan.throughput == running_step(shape, plan).throughput == pytest.approx(throughput)
    assert (f"CUDA graphs are off, because {why}" in plan.reason) == bool(why)
    assert plan_step(shape, 16).throughput == 1


def test_a_step_that_catches_up_stays_within_the_tolerance_too():
    step = plan_step(replace(shape_of(replicas=16, batch=64), batch_tolerance=0.07), 15)
    assert (step.deferred, step.caught_up, step.catch_up.dummies) == (4, 4, 7)
    assert step.throughput == pytest.approx(4 / 4.5)


def test_a_script_that_needs_the_exact_batch_gets_it_and_no_suggestion():
    shape = shape_of(replicas=16, batch=64, why_exact_batch="its sampler is cyclic")
    plan = Cluster(replace(shape, batch_tolerance=0.1), 2).plan(0)
    assert sum(plan.batch_split) == 64 and "tolerance" not in plan.reason
