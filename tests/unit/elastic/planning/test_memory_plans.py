"""The planner adds its estimate to a measured peak, and plans only what fits into the GPU."""

import re
from dataclasses import replace

import pytest
from megatron_cluster import Cluster
from megatron_jobs import MegatronJob, llama

from benchmarks.lib.megatron_losses import PublishedJob
from everstep.elastic.planning.costs.memory import (
    STAGING_BYTES,
    allocations,
    guest_bytes,
    guest_peak,
    largest_group,
    largest_guest_group,
    profile_of,
    whole_bytes,
    whole_peak,
)
from everstep.elastic.planning.forecast import outcome_of_loss
from everstep.elastic.planning.shape.job_shape import ReplicaRange
from everstep.elastic.planning.shape.model_sizes import GuestSize
from everstep.elastic.planning.sizes import size_problem
from everstep.elastic.protocol.gpu_memory import MemoryProfile, MemoryReading
from everstep.trainer.model.job_shape import job_shape
from everstep.trainer.views.plan_text import gpu_memory_warning

GB = 10**9
FLEXIBLE = job_shape(MegatronJob("70B", 8, 8, 4, 32, 8192, llama(80, 8192, 28672)).config())
SHAPE = FLEXIBLE.with_megatron(
    why_no_recomputation="it offloads activations",
    guests=replace(FLEXIBLE.megatron.guests, why_same_stages="they are fixed"),
)
STATE = whole_bytes(SHAPE, 4)
INTERLEAVED = replace(SHAPE.with_megatron(microbatch_group=8), chunks=5)


def measured(free, resting=STATE, cached=0):
    reading = MemoryReading(1, 128, 80 * GB, 4 * GB, resting, int((76 - free) * GB), cached * GB)
    plan = Cluster(SHAPE, per_node=8).plans[1]
    return SHAPE.with_megatron(memory=profile_of(SHAPE, plan, reading))


@pytest.mark.parametrize(
    ("free", "words"),
    [
        (30, "runs as a guest at TP7"),
        (8, "is not used: a guest of 1 x TP7 needs"),
        (1.2, "is dropped"),
        (0.9, "cannot run with 3 replicas: with larger optimizer shards"),
    ],
)
def test_the_free_memory_decides_the_layout(free, words):
    assert words in Cluster(measured(free), per_node=8).plan(0).reason


def test_a_guest_must_leave_room_for_what_the_allocator_reserves():
    reason = Cluster(measured(30, cached=25), per_node=8).plan(0).reason
    assert "is not used: a guest of 1 x TP7 needs" in reason


def test_fewer_replicas_recompute_to_leave_room_for_what_the_allocator_reserves():
    def recomputed(cached):
        shape = measured(5, cached=cached).with_megatron(why_no_recomputation="", guests=None)
        return Cluster(shape, per_node=8).plan(0).megatron.recomputed

    assert recomputed(5) and not recomputed(0)


def test_reserved_memory_never_keeps_fewer_replicas_from_trying():
    assert "is dropped" in Cluster(measured(2, cached=2), per_node=8).plan(0).reason


def test_a_job_may_only_scale_down_as_far_as_its_measured_peak_allows():
    shape = replace(measured(2), scaling=ReplicaRange(SHAPE.replicas, 1, 8))
    assert [bool(size_problem(shape, n)) for n in (2, 3, 8)] == [True, False, False]


def test_frozen_weights_have_no_optimizer_shards_that_could_grow():
    assert whole_peak(measured(1, resting=STATE * 2 // 9), 1) == pytest.approx(79 * GB)


def test_fp8_parameter_gather_costs_a_guest_two_more_bytes_per_weight():
    gathered = SHAPE.with_megatron(model=replace(SHAPE.megatron.model, fp8_weights=True))
    size = GuestSize(1, 7, 8)
    weights = (guest_bytes(SHAPE, size) - STAGING_BYTES) / (2 + 4)
    assert guest_peak(gathered, size) - guest_peak(SHAPE, size) == pytest.approx(2 * weights)


def test_a_guest_gets_the_largest_group_that_fits():
    size = GuestSize(1, 7, 8, 5)
    room = guest_peak(INTERLEAVED, size, 11)
    shape = INTERLEAVED.with_megatron(memory=MemoryProfile(room, room))
    assert largest_guest_group(shape, size) == 11


def test_a_larger_group_is_allowed_on_a_full_gpu_if_it_needs_less_than_dummy_microbatches():
    # 9 microbatches keep 45 forward passes, and 16 in groups of 8 would keep 47.
    shape = replace(INTERLEAVED, replicas=16).with_megatron(memory=MemoryProfile(1, 1))
    assert largest_group(shape, 15) >= 9 > largest_group(shape, 13)


@pytest.mark.parametrize(
    ("free", "words"),
    [
        (8, r"a guest at TP7 with \d+ microbatches \(recomputing SwiGLU( and 1 layer per GPU)?\)"),
        (0.9, r"per (full )?replica \(recomputing SwiGLU( and \d layers? per GPU)?\)"),
    ],
)
def test_recomputation_makes_room_for_what_would_not_fit(free, words):
    shape = measured(free).with_megatron(why_no_recomputation="")
    cluster = Cluster(shape, per_node=8)
    plan = cluster.plan(0)
    assert re.search(words, plan.reason)
    allocatable, *peaks = allocations(shape, plan)
    assert max(peaks) <= allocatable
    assert not cluster.plan().megatron.recomputed


@pytest.mark.parametrize(
    ("stages", "chunks", "group", "replicas", "batch", "layers", "room", "lost"),
    [(8, 5, 8, 2, 32, 160, 1.06, (21, 46)), (4, 3, 8, 7, 448, 24, 1.0, (25, 30, 51, 58, 65))],
)
def test_full_replicas_fit_although_guests_change_their_groups(
    stages, chunks, group, replicas, batch, layers, room, lost
):
    shape, _ = PublishedJob("llama-3.1-70b", 256).on_cluster()
    model = replace(shape.megatron.model, layers=layers, keeps_swiglu=True)
    shape = replace(shape, stages=stages, chunks=chunks, replicas=replicas, global_batch_size=batch)
    shape = shape.with_megatron(model=model, microbatch_group=group, memory=None)
    total = room * whole_peak(shape, replicas)
    shape = shape.with_megatron(memory=MemoryProfile(total, total, replicas=replicas))
    allocatable, peak, _ = allocations(shape, Cluster(shape, per_node=8).plan(*lost))
    assert peak <= allocatable


def test_a_reading_with_recomputation_does_not_show_that_the_job_fits_without():
    shape = measured(0.9).with_megatron(why_no_recomputation="", guests=None)
    plan = Cluster(shape, per_node=8).plan(0)
    peak = allocations(shape, plan)[1]
    reading = MemoryReading(2, 128, 80 * GB, 4 * GB, whole_bytes(shape, 3), peak)
    again = Cluster(shape.with_megatron(memory=profile_of(shape, plan, reading)), per_node=8).plan(
        0
    )
    assert again.megatron.recomputed == plan.megatron.recomputed == (True, 0)


def after_losing(count, spares=0):
    devices = Cluster(SHAPE, per_node=8, spares=spares).devices
    return outcome_of_loss(SHAPE, devices, devices[:count])


def test_the_warning_about_gpu_memory_names_the_outcome_that_needs_the_most():
    outcomes = [after_losing(1), after_losing(2), after_losing(1, spares=8)]
    warnings = [gpu_memory_warning(SHAPE, [outcome]) for outcome in outcomes]
    assert warnings[0] != warnings[1] == gpu_memory_warning(SHAPE, outcomes)


def test_the_dry_run_warns_unless_spares_keep_the_layout():
    warning = gpu_memory_warning(SHAPE, [after_losing(1)])
    assert "GB in a guest" in warning and "may fall to 78%" in warning
    assert not gpu_memory_warning(SHAPE, [after_losing(1, spares=8)])
