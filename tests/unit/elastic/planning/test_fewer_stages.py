"""Guests with fewer pipeline stages, and what the published jobs keep on GPUs of 80 GiB."""

from dataclasses import replace
from itertools import product

import pytest
from megatron_cluster import Cluster

from benchmarks.lib.megatron_losses import PublishedJob
from everstep.elastic.planning.costs.memory import allocations
from everstep.elastic.planning.forecast import outcome_of_loss
from everstep.elastic.planning.predictions import newcomers
from everstep.elastic.protocol.plan import Action
from everstep.ntp.layout.coordinate import Coordinate
from everstep.ntp.padded.pipelines import layers_of_virtual_stages, layers_per_rank, linked_places


def test_a_replica_that_lost_a_node_runs_on_its_other_three_and_grows_back():
    shape, devices = PublishedJob("llama-3.1-70b", 256).on_cluster()
    cluster = Cluster(shape, devices=devices)
    plan = cluster.plan(*range(8))
    assert (plan.action, sorted(plan.degrees())) == (Action.REDUCE_TP, [(4,) * 6, *[(4,) * 8] * 7])
    assert "as a guest at TP4 x PP6" in plan.reason
    allocatable, *peaks = allocations(shape, plan)
    assert max(peaks) < allocatable
    assert len(newcomers(shape, cluster.situation(), plan)) == 8
    grown = cluster.plan()
    assert (grown.action, grown.guests) == (Action.GROW_TP, ())
    assert "changes to TP4 x PP8" in grown.reason


@pytest.mark.parametrize(
    ("model", "gpus", "least"), [("llama-3.1-70b", 2048, 0.97), ("llama-3.1-405b", 8192, 0.94)]
)
def test_one_lost_node_costs_about_one_microbatch(model, gpus, least):
    shape, devices = PublishedJob(model, gpus).on_cluster()
    assert outcome_of_loss(shape, devices, devices[:8]).throughput >= least


def test_a_guest_keeps_its_stages_if_the_flags_need_them():
    shape, devices = PublishedJob("llama-3.1-70b", 256).on_cluster()
    guests = replace(shape.megatron.guests, degrees=(4,), why_same_stages="they are fixed")
    outcome = outcome_of_loss(shape.with_megatron(guests=guests), devices, devices[:8])
    assert "fewer stages are not possible, because they are fixed" in outcome.why_no_guest


def test_no_rank_gets_more_layers_than_the_planner_counts():
    for layers, stages, chunks in product(range(1, 40), range(1, 8), range(1, 5)):
        parts = layers_of_virtual_stages(layers, stages, chunks)
        assert sum(parts) == layers and parts[-1] == min(parts)
        assert chunks * max(parts) == layers_per_rank(layers, stages, chunks)
    assert layers_of_virtual_stages(80, 6, 1) == [13, 14, 14, 13, 13, 13]


def test_guests_serve_earlier_stages_first():
    places = [Coordinate(replica, stage, 0) for replica in range(2) for stage in range(2)]
    assert [place.stage for place in linked_places(places, None)] == [0, 0, 1, 1]
    assert linked_places(places, 1) == places[1::2]
