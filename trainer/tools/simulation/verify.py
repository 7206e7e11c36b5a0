"""A comparison of the simulator's layouts with the real planner's, after random failures. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from math import isclose
from typing import NamedTuple

from numpy.random import Generator, default_rng

from everstep.trainer.tools.simulation.layouts import Layout, cluster_of
from everstep.trainer.tools.simulation.policies import layout_after, why_not
from everstep.trainer.tools.simulation.scenario import OURS, Policy, Scenario

MAX_DAMAGED = 0.03
"""The largest fraction of nodes with failures in a randomly drawn check. The mean in the
InfiniteHBD trace is 2.3%."""


class Check(NamedTuple):
    """The TP degrees and throughput of a job without the `lost` GPUs, computed in three ways.

    `planned` is what the real planner would do under `policy`. `simulated` is the
    simulator's result, and `estimated` is its result when it uses only its fast approximation.
    """

    policy: Policy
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
    policies = [policy for policy in OURS if not why_not(scenario, policy)]
    for seed in seeds:
        lost = _random_state(scenario, default_rng(seed))
        for policy in policies:
            planned = cluster_of(scenario, scenario.shape_for(policy)).without(lost)
            estimated = layout_after(replace(scenario, planner=False), policy, lost)
            yield Check(policy, lost, planned, layout_after(scenario, policy, lost), estimated)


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
