"""A comparison of the simulator's layouts with the real planner's, after random failures. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from math import isclose
from typing import NamedTuple

from numpy.random import Generator, default_rng

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.situation import Answers, PlannerInput
from everstep.elastic.protocol.plan import NoPlan
from everstep.trainer.own_loop.planning.forecast import stopped
from everstep.trainer.own_loop.planning.planner import (
    OwnLoopPlanner,
    gain_of_consolidation,
    plan_generation,
)
from everstep.trainer.simulation.layouts import (
    Cluster,
    Layout,
    megatron_cluster,
    own_loop_cluster,
    own_loop_layout,
)
from everstep.trainer.simulation.policies import layout_after, why_not
from everstep.trainer.simulation.scenario import Policy, Scenario

MAX_DAMAGED = 0.03
"""The largest fraction of nodes with failures in a randomly drawn check. The mean in the
InfiniteHBD trace is 2.3%."""


class Check(NamedTuple):
    """The TP degrees and throughput of a job without the `lost` GPUs, computed in three ways.

    `planned` is what the real planner would do under the policy `loop`. `simulated` is the
    simulator's result, and `estimated` is its result when it uses only its fast approximation.
    """

    loop: Policy
    lost: frozenset[int]
    planned: Layout
    simulated: Layout
    estimated: Layout


def agree(one: Layout, other: Layout) -> bool:
    """Return whether two layouts have the same TP degrees, guests and throughput."""
    is_alike = (one.degrees, one.guests) == (other.degrees, other.guests)
    return is_alike and isclose(one.throughput, other.throughput)


def verify(scenario: Scenario, seeds: Iterable[int]) -> Iterator[Check]:
    """Compare the simulator with the planner after random failures.

    Yields a `Check` for each seed and each of everstep's policies that can run the job.
    """
    planners: dict[Policy, Callable[[frozenset[int]], Layout]] = {}
    if (shape := scenario.on_everstep) and not why_not(scenario, Policy.EVERSTEP):
        cluster = own_loop_cluster(scenario, shape)
        planners[Policy.EVERSTEP] = partial(_last_plan, replace(shape, ramp=(0, 0)), cluster)
    for policy in Policy.MEGATRON, Policy.TOLERANT:
        if not why_not(scenario, policy):
            cluster = megatron_cluster(scenario, scenario.shape_for(policy))
            planners[policy] = partial(_only_plan, cluster)
    for lost in (_random_state(scenario, default_rng(seed)) for seed in seeds):
        for loop, plan_without in planners.items():
            planned = plan_without(lost)
            estimated = layout_after(replace(scenario, planner=False), loop, lost)
            yield Check(loop, lost, planned, layout_after(scenario, loop, lost), estimated)


def _random_state(scenario: Scenario, random: Generator) -> frozenset[int]:
    """Return the GPUs lost to some random failures. With live repairs, most take one GPU."""
    lost = set[int]()
    single = 2 / 3 if scenario.trains_during_repairs else 0.0
    for _ in range(1 + random.integers(max(3, round(MAX_DAMAGED * scenario.nodes)))):
        gpu = int(random.integers(scenario.gpus))
        first = gpu - gpu % scenario.node
        node = range(first, min(scenario.gpus, first + scenario.node))
        lost.update([gpu] if random.random() < single else node)
    return frozenset(lost)


def _only_plan(cluster: Cluster, lost: frozenset[int]) -> Layout:
    return cluster.without(lost).final


def _last_plan(shape: JobShape, cluster: Cluster, lost: frozenset[int]) -> Layout:
    """Return the layout that a job on everstep's loop settles on after losing the `lost` GPUs.

    The controller makes up to three plans. The first handles the failures, the second uses the
    workers that are then idle, and the third concentrates the missing GPUs in fewer replicas.
    """
    everyone = cluster.workers()
    workers = cluster.workers(lost)
    preferred = cluster.preferred
    full = plan_generation(shape, PlannerInput(1, everyone, Answers(), {}, "", preferred))
    assert not isinstance(full, NoPlan), full.reason
    # The lost GPUs hand their state over, as failures that come one at a time destroy no shard.
    leaving = frozenset(everyone.keys() - workers.keys())
    plan = plan_generation(shape, replace(stopped(full, everyone, preferred), leaving=leaving))
    if isinstance(plan, NoPlan) or any(member.device in leaving for _, member in plan.placement):
        return Layout()
    newcomers = OwnLoopPlanner(shape).newcomers
    gain = partial(gain_of_consolidation, shape)
    for consolidates, is_wanted in ((False, newcomers), (True, gain)):
        situation = replace(stopped(plan, workers, preferred), consolidates=consolidates)
        if is_wanted(situation, plan):
            plan = plan_generation(shape, situation)
            assert not isinstance(plan, NoPlan), plan.reason
    return own_loop_layout(shape, Counter(e.degree for e in plan.layout.replicas), plan.throughput)
