"""The invariants of every plan of a job with guests, through any losses and returns of GPUs."""

from dataclasses import replace
from itertools import product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from megatron_cluster import Cluster
from megatron_stage import shape_of
from small_model import small_model

from everstep.elastic.planning.costs.guest_costs import guest_size, pace
from everstep.elastic.planning.costs.step import plan_step, running_step
from everstep.elastic.planning.predictions import newcomers
from everstep.elastic.planning.shape.job_shape import GuestRules
from everstep.elastic.protocol.plan import Action, NoPlan
from everstep.elastic.protocol.plan_delta import changed, difference


def is_runnable(stages, chunks, count):
    """Megatron's own conditions for the number of microbatches."""
    # These jobs have the memory to run all their microbatches as one group.
    return count >= (stages if chunks > 1 else 1)


@st.composite
def shapes(draw):
    tensor, stages = draw(st.integers(1, 4)), draw(st.integers(1, 3))
    context = draw(st.sampled_from([1, 1, 2]))
    together = context * draw(st.integers(1, 3))
    replicas = together * draw(st.integers(2, 5))
    group = draw(st.sampled_from([0, stages, stages + 2])) if stages > 1 else 0
    each = draw(st.integers(1, 4)) * (group or 3) if draw(st.booleans()) else group or 1
    degrees = draw(st.sets(st.integers(1, tensor))) | {tensor}
    shape = shape_of(
        tensor,
        stages,
        replicas,
        batch=2 * each * replicas // context,
        across_nodes=draw(st.booleans()),
        replicas_together=together,
        fewest_replicas=together * draw(st.integers(1, 2)),
        context=context,
        adjacent_replicas=draw(st.sampled_from([0, context])),
        microbatch_group=group,
        guests=GuestRules(tuple(sorted(degrees)), always=draw(st.booleans())),
    )
    if draw(st.booleans()):  # With known layers, guests may have fewer stages.
        shape = shape.with_megatron(model=small_model(tensor, layers=12))
    tolerance = draw(st.sampled_from([0.0, 0.0, 0.05, 0.3]))
    return replace(shape, micro_batch_size=2, chunks=2 if group else 1, batch_tolerance=tolerance)


def check_guests(shape, plan):
    rules = shape.megatron
    together, whole = rules.replicas_together, plan.full_tp_replicas
    assert len(whole) >= rules.fewest_replicas
    assert len(whole) == together * len({replica // together for replica in whole})
    assert all(plan.layout.replica(replica).degree == shape.tensor for replica in whole)
    groups = [{replica // together for replica in guest.replicas} for guest in plan.guests]
    assert len(set().union(*groups)) == sum(map(len, groups)) == len(groups)
    for guest in plan.guests:
        (degree,) = {plan.layout.replica(replica).degree for replica in guest.replicas}
        assert degree in rules.guests.degrees
        assert len(guest.replicas) % rules.context == 0
        assert len(guest.replicas) * degree < together * shape.tensor or guest.stages
        assert guest.stages < shape.stages
    ranks = sorted(plan.megatron_rank(place) for place, _ in plan.placement)
    assert ranks == list(range(len(plan.placement)))


def check_batch(shape, plan):
    context, samples = shape.megatron.context, dict(zip(plan.rows, plan.batch_split, strict=True))
    deferred = plan.megatron.deferred * shape.micro_batch_size
    assert sum(plan.batch_split) + deferred == shape.global_batch_size
    for change in deferred, plan.megatron.caught_up * shape.micro_batch_size:
        assert 0 <= change <= shape.batch_tolerance * shape.global_batch_size + 1e-9
        assert bool(change) == bool(deferred)
    assert running_step(shape, plan).throughput == pytest.approx(plan.throughput)
    for guest in plan.guests:
        assert is_runnable(
            guest.stages or shape.stages, guest.chunks or shape.chunks, guest.microbatches
        )
        taken = sum(samples[replica] for replica in guest.replicas)
        assert taken == len(guest.replicas) // context * guest.microbatches * shape.micro_batch_size
    # So each whole replica has a microbatch of its own also in the smaller steps of a ramp-up.
    of_whole = sum(samples[replica] for replica in plan.full_tp_replicas)
    assert of_whole * shape.replicas >= shape.global_batch_size * len(plan.full_tp_replicas)


@settings(max_examples=80, deadline=None)
@given(shapes(), st.integers(1, 2), st.integers(0, 2), st.data())
def test_every_plan_is_sound_and_stays_as_it_is(shape, groups_per_node, spares, data):
    cluster = Cluster(shape, shape.tensor * groups_per_node, spares)
    numbers = st.integers(0, len(cluster.devices) - 1)
    for lost in data.draw(st.lists(st.sets(numbers, max_size=9), min_size=1, max_size=4)):
        base, plan = cluster.plans[len(cluster.plans)], cluster.plan(*lost)
        if isinstance(plan, NoPlan):
            continue
        check_guests(shape, plan)
        check_batch(shape, plan)
        assert lost.isdisjoint(cluster.ranks())
        assert changed(base, difference(base, plan)) == plan
        if not shape.rules.tensor_across_nodes:
            nodes = {(place[:2], member.device.node) for place, member in plan.placement}
            assert len(nodes) == len(dict(nodes))
        if plan.guests and not shape.megatron.keeps_every_guest:
            (dropping,) = (e for e in plan.alternatives if e.action is Action.DROP_REPLICA)
            assert dropping.throughput < plan.throughput <= 1
        assert newcomers(shape, cluster.situation(*lost), plan) == ()
        if plan.throughput < 1 - shape.rules.least_gain:
            assert newcomers(shape, cluster.situation(), plan)
    assert len(cluster.plan().full_tp_replicas) == shape.replicas


@settings(max_examples=60, deadline=None)
@given(shapes(), st.data())
def test_no_other_division_of_the_microbatches_is_faster(shape, data):
    rules, bubble = shape.megatron, (shape.stages - 1) / shape.chunks
    shape = replace(
        shape, megatron=replace(rules, guests=GuestRules((1,)), model=None), batch_tolerance=0.0
    )
    together, total = rules.replicas_together, shape.global_batch_size // shape.micro_batch_size
    size = st.builds(
        guest_size, st.just(shape), st.just(rules.context), st.integers(1, shape.tensor)
    )
    guests = data.draw(st.lists(size, max_size=min(2, shape.replicas // together - 1)))
    whole = shape.replicas - together * len(guests)
    runnable = [
        count for count in range(2 * total) if is_runnable(shape.stages, shape.chunks, count)
    ]

    def time(counts):
        left = total - sum(counts)
        of_whole = next(each for each in runnable if each * whole // rules.context >= left)
        of_guests = (
            pace(shape, s) * (n + bubble) for s, n in zip(guests, counts, strict=True) if n
        )
        return max([of_whole + bubble, *of_guests])

    useful = [0, *(count for count in runnable if count <= total // 2)]
    best = min(map(time, product(useful, repeat=len(guests))))
    assert time(plan_step(shape, whole, guests).microbatches) <= best + 1e-6
