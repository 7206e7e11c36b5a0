"""Planted bugs in how snapshots are kept: each is found, by the invariant that it breaks."""

from __future__ import annotations

from collections.abc import Collection

import pytest
from random_faults import Kind, SimFault
from sim_ranks import SimRank
from violations import assert_found, first_violation, first_violation_with
from world import World

from everstep.elastic.controller.snapshots import states as megatron_states
from everstep.elastic.controller.snapshots.states import States
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.snapshots.commits import LOCAL_SLOTS, Commits


def test_a_commit_that_does_not_wait_for_the_buddy_is_found(monkeypatch) -> None:
    count = Commits.count

    def all_complete(commits: Commits, incomplete: Collection[int]) -> int | None:
        return count(commits, ())

    monkeypatch.setattr(Commits, "count", all_complete)
    assert "is committed, but node" in first_violation()[0]


def test_a_rank_that_never_skips_a_snapshot_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    take_slot = Commits.take_slot

    def else_the_oldest(commits: Commits, step: int, most: int) -> int | None:
        """If the network is slow and no slot is free, it takes that of the committed snapshot."""
        slot = take_slot(commits, step, most)
        return commits._slots.get(commits.committed) if slot is None else slot

    monkeypatch.setattr(Commits, "take_slot", else_the_oldest)
    assert "the committed snapshot is overwritten" in first_violation()[0]


def test_a_rank_that_frees_the_committed_snapshot_as_its_third_is_found(monkeypatch) -> None:
    give_up = Commits.give_up_third

    def without_the_committed(commits: Commits) -> tuple[int, ...]:
        return tuple({*give_up(commits)} - {commits._slots[commits.committed]})

    monkeypatch.setattr(World, "snapshot_interval", 4)
    monkeypatch.setattr(Commits, "give_up_third", without_the_committed)
    assert "the committed snapshot is overwritten" in first_violation()[0]


class WithLocalCopies(World):
    snapshot_interval, has_local_copies = 6, True


def test_a_local_copy_that_frees_the_backed_up_snapshot_is_found(monkeypatch) -> None:
    count_vote = SimRank._count_vote

    def and_release(rank: SimRank):
        words = yield from count_vote(rank)
        if (step := rank._local.committed) is not None:
            rank._requests.put(rank._release(SnapshotId(rank.plan.generation, step), None))
        return words

    monkeypatch.setattr(SimRank, "_count_vote", and_release)
    node_lost = SimFault("computing", 7, Kind.AGENT_KILL, 1, 0.0, 5.0)
    found = first_violation_with(monkeypatch, node_lost, kind=WithLocalCopies)
    assert "was committed, and is lost" in found


def test_local_copies_that_take_turns_in_two_buffers_are_found(monkeypatch) -> None:
    take = SimRank._take

    def in_turn(rank: SimRank, number: int | None) -> None:
        take(rank, LOCAL_SLOTS[rank.state.step % 2] if number in LOCAL_SLOTS else number)

    monkeypatch.setattr(SimRank, "_take", in_turn)
    slow_agent = SimFault("voted", 4, Kind.AGENT_STOP, 1, 0.0, 2.0)
    found = first_violation_with(monkeypatch, slow_agent, kind=WithLocalCopies)
    assert "before all ranks have a newer one" in found


def test_a_plan_that_keeps_only_an_uncommitted_snapshot_is_found(monkeypatch) -> None:
    monkeypatch.setattr(megatron_states, "fallback_for", lambda *_: None)
    faults = (
        SimFault("computing", 3, Kind.SLOW_NETWORK, 1, 0.0, 8.0),
        SimFault("computing", 5, Kind.KILL, 1, 0.0, 1.0),
        SimFault("restoring", 1, Kind.AGENT_KILL, 1, 0.0, 5.0),
    )
    found = first_violation_with(monkeypatch, *faults, since=190)
    assert "was committed, and is lost" in found


def test_a_node_that_leaves_with_the_loaded_snapshot_before_a_commit_is_found(monkeypatch) -> None:
    while_loading = property(lambda states: states._job.ran != max(states._job.plans))
    monkeypatch.setattr(States, "needs_loaded", while_loading)
    assert "leaves with the loaded snapshot" in first_violation(162)[0]


def test_a_halt_that_does_not_save_first_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(States, "is_unsaved", lambda states, state: False)
    assert_found(monkeypatch, "is not saved")
