"""The throughput model against the split that plans really make."""

from __future__ import annotations

from collections import Counter

import pytest
from builders import job_shape
from hypothesis import given
from hypothesis import strategies as st

from everstep.elastic.planning.job_shape import JobShape, SplitBatchBy
from everstep.elastic.planning.pace import fullest_slot
from everstep.elastic.planning.replica_speed import ReplicaSpeed
from everstep.ntp.layout.atoms import AtomCounts, AtomSizes
from everstep.ntp.layout.geometry import full_layout, with_active
from everstep.trainer.own_loop.planning.batch_split import apportion, best_step
from everstep.trainer.own_loop.planning.throughput import (
    TYPICAL_SLOWNESS,
    ReplicaKind,
    relative_slowness,
    throughput_model,
)


@given(
    st.lists(st.tuples(st.integers(1, 40), st.integers(1, 4)), min_size=1, max_size=5),
    st.integers(0, 60),
)
def test_the_makespan_is_that_of_the_split(replicas: list[tuple[int, int]], extra: int) -> None:
    costs = [cost for cost, count in replicas for _ in range(count)]
    total = len(costs) + extra
    shares = apportion(total, costs)
    slowest = max(share * cost for share, cost in zip(shares, costs, strict=True))
    assert best_step(total, total, Counter(costs)) == (total, slowest)


def test_too_few_samples_or_nobody_make_no_step() -> None:
    assert best_step(3, 3, {1: 4}) is None
    assert best_step(3, 3, {}) is None


@given(st.integers(1, 6), st.integers(0, 20), st.integers(0, 20), st.data())
def test_the_fullest_slot_of_a_degree_is_that_of_its_layout(
    tensor: int, kv: int, columns: int, data: st.DataObject
) -> None:
    counts = AtomCounts(tensor + kv, tensor + columns, tensor)
    sizes = AtomSizes(7, 3, 2, 5)
    whole = full_layout(counts, tensor, 1).replicas[0]
    active = data.draw(st.sets(st.integers(0, tensor - 1), min_size=1).map(sorted))
    reduced = with_active(whole, tuple(active))
    most = [max(sum(map(len, owned)) for owned in axis.owned) for axis in reduced.shards.axes]
    assert fullest_slot(counts, sizes, len(active)) == 7 * most[0] + 3 * most[1] + 2 * most[2]


def test_throughput_is_relative_to_full_strength() -> None:
    model = throughput_model(job_shape(), {})
    assert model.throughput(Counter({ReplicaKind(2): 2})) == 1.0
    assert model.throughput(Counter({ReplicaKind(2): 1, ReplicaKind(0): 1})) == 0.5
    assert model.throughput({}) == 0.0
    # TP1 takes 3 samples of 56 in the time of 5 of 29.
    assert model.throughput(Counter({ReplicaKind(2): 1, ReplicaKind(1): 1})) == pytest.approx(
        4 * 29 / (3 * 56)
    )


def test_an_equal_split_waits_for_the_slowest() -> None:
    shape = job_shape(split_batch_by=SplitBatchBy.EQUAL)
    model = throughput_model(shape, {})
    assert model.throughput(Counter({ReplicaKind(2): 1, ReplicaKind(1): 1})) == pytest.approx(
        29 / 56
    )
    assert model.step(Counter({ReplicaKind(2): 3})) == (8, 3 * 29 * TYPICAL_SLOWNESS)


@pytest.mark.parametrize("by", SplitBatchBy)
def test_speeds_count_only_if_the_batch_is_split_by_them(by: SplitBatchBy) -> None:
    shape = job_shape(replicas=3, split_batch_by=by)
    layouts = full_layout(shape.counts, 2, 3).replicas
    seconds = {0: 1.0, 1: 1.02, 2: 3.0}
    speeds = {number: ReplicaSpeed(each, layouts[number]) for number, each in seconds.items()}
    found = relative_slowness(shape, speeds)
    # Two percent are noise; tenths are what counts.
    assert found == ({0: 10, 1: 10, 2: 29} if by is SplitBatchBy.SPEED else {})


def test_the_throughput_of_a_plan_is_that_of_its_layout_and_split() -> None:
    shape: JobShape = job_shape()
    model, layout = throughput_model(shape, {}), full_layout(shape.counts, 2, 2)
    assert model.planned(layout, (4, 4)) == 1.0
    assert model.planned(layout, (2, 6)) == pytest.approx(4 / 6)
