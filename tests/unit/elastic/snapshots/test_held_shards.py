"""The snapshot shards that a node keeps, drops and rejects, and the state that it reports."""

from __future__ import annotations

import pytest

from everstep.elastic.launch.run_spec import rack_of
from everstep.elastic.protocol.snapshots import HeldSnapshot, SnapshotId
from everstep.elastic.snapshots.held_shards import HeldShards, Refused, SlotId


def holding(*shares: tuple[int, int, int]) -> HeldShards[str]:
    """A node with these shares, each given as generation, rank and step."""
    node: HeldShards[str] = HeldShards()
    for generation, rank, step in shares:
        node.add(SlotId(generation, rank, step % 3), step, 2, f"{rank} at {step}")
    return node


def listed(node: HeldShards[str], generation: int = 9) -> list[tuple[int, int]]:
    return [tuple(each.snapshot) for each in node.fence(generation)]


def test_the_inventory_groups_ranks_and_leaves_out_the_announced_generation() -> None:
    assert holding((1, 1, 4), (1, 0, 5), (1, 0, 4), (2, 0, 4)).fence(2) == (
        HeldSnapshot(SnapshotId(1, 4), 2, (0, 1)),
        HeldSnapshot(SnapshotId(1, 5), 2, (0,)),
    )


def test_a_release_drops_older_steps_and_generations_of_all_ranks() -> None:
    node = holding((1, 0, 8), (2, 0, 3), (2, 1, 3), (2, 1, 4), (2, 0, 5))
    node.release(SnapshotId(2, 4))
    node.add(SlotId(2, 1, 0), 3, 2, "late, and older than what is committed")
    assert listed(node) == [(2, 4), (2, 5)]


def test_a_slot_is_reused_before_the_release_only_if_its_rank_has_a_newer_share() -> None:
    node = holding((1, 0, 3), (1, 1, 3), (1, 1, 4))
    node.release(SnapshotId(1, 3))
    node.clear(SlotId(1, 1, 0))
    with pytest.raises(Refused, match="committed snapshot of step 3"):
        node.clear(SlotId(1, 0, 0))
    assert node.find(SnapshotId(1, 3), 0) == "0 at 3"
    assert node.find(SnapshotId(1, 3), 1) is None


def test_a_plan_keeps_what_it_restores_and_what_its_own_ranks_sent_early() -> None:
    node = holding((1, 0, 3), (1, 0, 4), (2, 1, 3))
    node.keep(2, SnapshotId(1, 3))
    with pytest.raises(Refused, match="generation 1 is over"):
        node.clear(SlotId(1, 0, 0))
    assert listed(node) == [(1, 3), (2, 3)]


def test_a_plan_that_arrives_after_a_later_report_drops_nothing() -> None:
    node = holding((1, 0, 3), (1, 0, 4))
    reported = node.fence(3)
    node.keep(2, SnapshotId(1, 3))
    assert node.fence(3) == reported


@pytest.mark.parametrize(
    ("environment", "rack"),
    [
        ({}, ""),
        ({"SLURM_TOPOLOGY_ADDR": "node17"}, ""),
        ({"SLURM_TOPOLOGY_ADDR": "leaf3.node17"}, "leaf3"),
        ({"SLURM_TOPOLOGY_ADDR": "spine.leaf3.node17"}, "leaf3"),
        ({"SLURM_TOPOLOGY_ADDR": "spine.leaf3.node17", "EVERSTEP_RACK": "r9"}, "r9"),
    ],
)
def test_the_rack_is_given_or_is_the_leaf_switch(environment: dict[str, str], rack: str) -> None:
    assert rack_of(environment) == rack
