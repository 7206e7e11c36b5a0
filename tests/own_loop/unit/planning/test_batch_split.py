"""The cost of a sample is the time that the busiest slot of the slowest stage needs for it."""

from __future__ import annotations

from collections.abc import Mapping

import pytest
from builders import job_shape

from benchmarks.lib.layouts import vacate
from everstep.elastic.planning.job_shape import SplitBatchBy
from everstep.elastic.planning.replica_speed import ReplicaSpeed
from everstep.ntp.layout.atoms import AtomCounts, AtomSizes
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef, full_layout
from everstep.trainer.own_loop.planning.batch_split import sample_costs

COUNTS = AtomCounts(kv_groups=8, mlp_columns=12, vocab_rows=16)
SIZES = (AtomSizes(kv_group=100, mlp_column=10, vocab_row=1, replicated=7),)


def reduced() -> ParallelLayout:
    """TP4, TP3 and TP1."""
    layout = full_layout(COUNTS, 4, 3)
    for replica, slot in ((1, 2), (2, 0), (2, 1), (2, 3)):
        layout = vacate(layout, SlotRef(replica, slot))
    return layout


def costs_of(
    layout: ParallelLayout, by: SplitBatchBy, speeds: Mapping[int, ReplicaSpeed] | None = None
) -> tuple[float, ...]:
    shape = job_shape(4, split_batch_by=by, counts=COUNTS, sizes=SIZES)
    return sample_costs(shape, layout, speeds or {})


def test_costs_follow_the_setting() -> None:
    layout = reduced()
    assert costs_of(layout, SplitBatchBy.EQUAL) == (1, 1, 1)
    assert costs_of(layout, SplitBatchBy.DEGREE) == (234, 346, 936)
    assert costs_of(layout, SplitBatchBy.SPEED) == (234, 346, 936)


def test_a_measured_speed_is_scaled_to_the_work_of_the_present_layout() -> None:
    layout, full = reduced(), full_layout(COUNTS, 4, 3)
    speeds = {
        0: ReplicaSpeed(2.0, layout.replica(0)),
        1: ReplicaSpeed(3.0, full.replica(1)),
        2: ReplicaSpeed(9.0, layout.replica(2)),
    }
    costs = costs_of(layout, SplitBatchBy.SPEED, speeds)
    assert costs == pytest.approx((2.0, 3.0 * 346 / 234, 9.0))


def test_a_replica_that_was_never_measured_has_the_median_speed() -> None:
    full = full_layout(COUNTS, 4, 4)
    speeds = {
        replica: ReplicaSpeed(seconds, full.replica(replica))
        for replica, seconds in ((0, 2.0), (1, 3.0), (3, 100.0))
    }
    costs = costs_of(full, SplitBatchBy.SPEED, speeds)
    assert costs == pytest.approx((2.0, 3.0, 3.0, 100.0))
