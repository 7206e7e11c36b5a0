"""The forecast, compared with hand calculations, the plan, and the state that workers keep."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
import torch
from builders import DEMO, devices_of, job_shape
from hypothesis import given, settings
from hypothesis import strategies as st

from everstep.elastic.planning.job_shape import ElementBytes, JobShape, PlacementRules
from everstep.elastic.planning.named_positions import failed_coordinates
from everstep.elastic.protocol.plan import Action, NoPlan, Plan
from everstep.health.events import DeviceId
from everstep.ntp.layout.atoms import AtomCounts, AtomSizes
from everstep.ntp.layout.geometry import SlotRef
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.uneven.model.local_shards import LocalShards
from everstep.ntp.uneven.model.megatron_cpu import prepare
from everstep.trainer.config.file import load
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.job_shape import cluster_devices
from everstep.trainer.model.job_shape import job_shape as shape_of
from everstep.trainer.own_loop.model.job_shape import element_bytes
from everstep.trainer.own_loop.model.metadata import model_metadata
from everstep.trainer.own_loop.planning.forecast import (
    Forecast,
    forecast,
    imbalance,
    plans_after,
    slot_bytes,
)
from everstep.trainer.own_loop.step.optim import Optimizer, adam_settings
from everstep.trainer.own_loop.step.shard_state import ShardState

ONE = ElementBytes(1, 1, 1)


def ahead(shape: JobShape, *names: str) -> Forecast:
    devices = devices_of(shape)
    found = forecast(shape, devices, failed_coordinates(names, shape, devices))
    assert isinstance(found, Forecast), found
    return found


def four_slots(replicas: int = 2) -> JobShape:
    """Homes: 2 KV groups, 3 columns, 4 rows a slot, which weigh 200 + 30 + 4."""
    return job_shape(
        tensor=4,
        replicas=replicas,
        counts=AtomCounts(8, 12, 16),
        stage_sizes=AtomSizes(100, 10, 1, 7),
        global_batch_size=12,
    )


def test_a_lost_slot_in_figures() -> None:
    found = ahead(four_slots(), "1.2")
    assert found.after.action is Action.REDUCE_TP and found.after.degrees() == ((4,), (3,))
    # Not which step follows: the forecast has none.
    assert found.after.reason == (
        "replica 1 slot 2 is vacant, replica 1 changes to TP3; 5 to 7 samples per "
        "replica, split by TP degree"
    )
    assert found.least == found.moved == 234
    assert found.sent() == {SlotRef(0, 2): 234}
    assert sum(found.received().values()) == 234
    assert set(found.received()) == {SlotRef(1, 0), SlotRef(1, 1), SlotRef(1, 3)}
    # Its fullest slot has 3 KV groups, 4 columns and 6 rows, and the replicated tensors.
    fullest = 300 + 40 + 6
    assert found.memory(ONE) == (234 + 7, fullest + 7)
    # 7 and 5 samples: 7 x 234 = 1638 and 5 x 346 = 1730, against 6 x 234 at full strength.
    assert found.after.batch_split == (7, 5)
    assert found.throughput.planned == pytest.approx(6 * 234 / (5 * 346))
    assert found.throughput.equal_split == pytest.approx(234 / 346)
    assert found.throughput.without_reduced == 0.5


def test_nothing_lost_is_full_strength() -> None:
    found = ahead(four_slots())
    assert (found.moved, found.least, found.transfers) == (0, 0, ())
    assert found.throughput.planned == found.throughput.equal_split == 1.0
    assert [alike.replicas for alike in found.alike] == [(0, 1)]


def test_a_replica_that_is_dropped_moves_nothing_and_shows_as_empty() -> None:
    found = ahead(four_slots(), "0.0", "0.1", "0.2", "0.3")
    assert found.after.action is Action.DROP_REPLICA
    assert (found.moved, found.least) == (0, 0)
    assert [(a.replicas, a.active, a.samples) for a in found.alike] == [
        ((0,), (), ()),
        ((1,), (0, 1, 2, 3), (12,)),
    ]
    assert found.throughput.planned == found.throughput.without_reduced == 0.5


def test_a_job_that_would_halt_says_why() -> None:
    shape = four_slots()
    devices = devices_of(shape)
    found = forecast(shape, devices, failed_coordinates(("0.3", "1.3"), shape, devices))
    assert isinstance(found, NoPlan) and found.reason == (
        "no surviving worker holds KV groups 6-7, MLP columns 9-11 and vocabulary "
        "rows 12-15, and there "
        "are no checkpoints"
    )
    found = forecast(shape, devices, tuple(Coordinate(r, 0, s) for r in range(2) for s in range(4)))
    assert isinstance(found, NoPlan) and found.reason == "no worker is left"


def test_with_stages_a_device_takes_its_slot_out_of_all_of_them() -> None:
    shape = job_shape(tensor=2, replicas=2, stages=2)
    # One node a replica, stage by stage: node0/3 is stage 1 slot 1 of replica 0.
    by_device, by_slot = ahead(shape, "node0/3"), ahead(shape, "0.1")
    assert [str(place) for place in by_device.failed] == ["replica 0 stage 1 slot 1"]
    assert len(by_slot.failed) == 2
    assert by_device.after.layout == by_slot.after.layout
    assert by_device.moved == by_device.least == 2 * ahead(job_shape(), "0.1").moved


losses = st.sets(st.tuples(st.integers(0, 3), st.integers(0, 3)), max_size=9)


@settings(deadline=None)
@given(losses=losses, kv=st.integers(4, 9), rows=st.integers(4, 40), batch=st.integers(4, 40))
def test_figures_agree_with_the_plan(
    losses: set[tuple[int, int]], kv: int, rows: int, batch: int
) -> None:
    shape = replace(four_slots(4), counts=AtomCounts(kv, 12, rows), global_batch_size=batch)
    devices = devices_of(shape)
    names = [f"{replica}.{slot}" for replica, slot in sorted(losses)]
    found = forecast(shape, devices, failed_coordinates(names, shape, devices))
    if isinstance(found, NoPlan):
        return
    ranks = found.after.reshard_ranks(0)
    moves = [m for m in found.after.moves_of(0).moves if ranks[m.source] != ranks[m.target]]
    assert found.moved == sum(
        shape.sizes[0].of(m.axis) * (len(m.atoms) if m.atoms else 1) for m in moves
    )
    # Only where replicas trade slots, moves more than must.
    assert found.moved == found.least or found.after.movers
    assert {(t.source, t.target) for t in found.transfers} == {(m.source, m.target) for m in moves}
    assert sum(found.sent().values()) == sum(found.received().values()) == found.moved
    replicas = [replica for alike in found.alike for replica in alike.replicas]
    assert sorted(replicas) == [0, 1, 2, 3]
    assert sum(sum(alike.samples) for alike in found.alike) == batch
    for alike in found.alike:
        for replica in alike.replicas if alike.shards else ():
            assert found.after.layout.replica(replica).shards == alike.shards
    assert found.throughput.equal_split <= found.throughput.planned <= 1.0
    assert found.memory(ONE)[0] <= found.memory(ONE)[1]


def test_imbalance_is_the_largest_load_over_the_mean() -> None:
    assert imbalance([3, 3, 2]) == 9 / 8
    assert imbalance([5, 5]) == 1.0


@pytest.mark.parametrize(
    ("name", "message"),
    [
        (
            "1",
            r"1: Write the failure as REPLICA\.SLOT, such as 1\.2, or as a device, such as node0/3",
        ),
        ("-1.2", "Write the failure as"),
        ("2.0", r"2\.0: There is no such slot\. The replicas are 0\.\.1, .* \(TP ranks\) 0\.\.1"),
        ("0.2", r"0\.2: There is no such slot"),
        ("node0/2", "node0/2: This device is a spare, which has no rank"),
        (
            "node7/0",
            "node7/0: This device does not exist. The job's ranks are on node0/0 to node1/1",
        ),
    ],
)
def test_a_slot_that_is_not_there_is_refused(name: str, message: str) -> None:
    shape = job_shape()
    devices = (*devices_of(shape), DeviceId(0, 2))
    with pytest.raises(ValueError, match=message):
        failed_coordinates((name,), shape, devices)


def test_a_slot_named_twice_fails_once() -> None:
    shape = job_shape()
    devices = devices_of(shape)
    assert failed_coordinates(("1.1", "node1/1", "1.1"), shape, devices) == (Coordinate(1, 0, 1),)


def kept_bytes(config: RunConfig, plan: Plan, slot: SlotRef) -> tuple[int, int]:
    """The bytes that the worker of a slot allocates, and those of them that travel."""
    prepare()
    dtype, specs = getattr(torch, config.train.dtype), model_metadata(config).tensors
    layout, part = plan.layout.replica(slot.replica), plan.part_of(slot.replica)
    state = ShardState(specs, layout, slot.slot, dtype, torch.device("cpu"), part=part)
    sizes = Counter[str]()
    for each in LocalShards(specs, layout.shards, slot.slot).placements:
        sizes[each.spec.parameter] += len(each.elements)
    model = {name: torch.nn.Parameter(torch.empty(n, dtype=dtype)) for name, n in sizes.items()}
    optimizer = Optimizer(state, model, dtype, adam_settings(config.train))
    buffers = (buffer for b in optimizer.buckets for buffer in (b.parameters, b.gradients))
    travels = sum(each.nbytes for each in state.persistent)
    return travels + sum(each.untyped_storage().nbytes() for each in buffers), travels


@pytest.mark.parametrize("dtype", ["float64", "float32", "bfloat16"])
@pytest.mark.parametrize(("replicas", "shards"), [(3, 0), (5, 2)])
def test_the_forecast_has_the_bytes_that_holders_and_guests_allocate(
    dtype: str, replicas: int, shards: int
) -> None:
    grid = "parallel.tensor=2", f"parallel.replicas={replicas}", f"cluster.nodes={replicas}"
    grid += ("cluster.devices_per_node=2",)
    config = load(DEMO, (*grid, f"train.dtype={dtype}", "train.shard_optimizer=true"))
    shape, element = shape_of(config), element_bytes(config)
    plan = plans_after(shape, cluster_devices(config), [Coordinate(1, 0, 1)]).after
    assert len(plan.holders) == shards
    expected = slot_bytes(shape, plan, element)
    for slot in (SlotRef(0, 0), SlotRef(1, 0)):
        kept, travels = kept_bytes(config, plan, slot)
        # DDP pads its buffers.
        assert kept == pytest.approx(expected[slot], rel=0.002)
        if not shards:
            assert travels == slot_bytes(shape, plan, ONE)[slot] * element.moved


def test_a_reduced_replica_may_have_fewer_samples_than_stages_and_activations_are_told() -> None:
    grid = "parallel.pipeline=4", "parallel.virtual_pipeline=2", "cluster.nodes=8"
    config = load(DEMO, (*grid, "model.num_layers=8", "train.micro_batch_size=1"))
    lost = [Coordinate(1, stage, slot) for stage in range(4) for slot in (1, 2)]
    found = forecast(
        replace(shape_of(config), rules=PlacementRules(least_gain=1000)),
        cluster_devices(config),
        lost,
    )
    assert isinstance(found, Forecast)
    assert found.after.batch_split == (7, 1)
    assert found.activations == (4, 7, 7)
