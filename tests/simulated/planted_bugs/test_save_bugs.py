"""Planted bugs about checkpoints: each is found, by the invariant that it breaks."""

from __future__ import annotations

from collections.abc import Mapping

import pytest
from violations import first_violation

from everstep.elastic.checkpoint.manifest import CheckpointId, newest_first
from everstep.elastic.controller.events import CleanCheckpoints, Effect, Send
from everstep.elastic.controller.saves import SaveTracker
from everstep.elastic.protocol.messages import Finalize, ShardWritten
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member

pytestmark = pytest.mark.chaos

SEEDS = 1000


def test_a_finalize_with_a_share_missing_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def add(saves: SaveTracker, shard: ShardWritten, now: float) -> list[Effect]:
        """All but one are enough."""
        effects = add_shard(saves, shard, now)
        save = saves._under_way.get(shard.checkpoint)
        if save is not None and len(save.awaited) == 1 and not effects:
            return [Send(Finalize(shard.checkpoint, 0))]
        return effects

    add_shard = SaveTracker._add_shard
    monkeypatch.setattr(SaveTracker, "_add_shard", add)
    found = first_violation(seeds=SEEDS)[0]
    assert "names replica" in found and "not whole" in found


def test_a_finalize_with_shares_of_two_steps_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def add(saves: SaveTracker, shard: ShardWritten, now: float) -> list[Effect]:
        """Whatever a worker wrote counts for the oldest save."""
        for checkpoint, save in saves._under_way.items():
            if checkpoint != shard.checkpoint and shard.member in save.awaited:
                save.awaited.remove(shard.member)
                if not save.awaited:
                    return [Send(Finalize(checkpoint, 0))]
        return add_shard(saves, shard, now)

    add_shard = SaveTracker._add_shard
    monkeypatch.setattr(SaveTracker, "_add_shard", add)
    assert "not whole" in first_violation(since=75, seeds=SEEDS)[0]


def test_the_newest_removed_before_the_next_is_finalized_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def clean(saves: SaveTracker, before: CheckpointId | None = None) -> list[Effect]:
        """Make room as soon as one is complete."""
        effects = cleaned(saves, before)
        if saves.newest is None or not effects:
            return effects
        newest = newest_first(saves._complete)[0]
        return [CleanCheckpoints(frozenset(), frozenset({newest}), newest)]

    cleaned = SaveTracker._clean
    monkeypatch.setattr(SaveTracker, "_clean", clean)
    assert "is removed, and is among the newest" in first_violation(seeds=SEEDS)[0]


def test_a_save_that_waits_for_a_lost_rank_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def follow(saves: SaveTracker, plans: Mapping[int, Plan], placed: frozenset[Member]) -> None:
        """Whoever had a place once is to write."""
        followed(saves, plans, placed | saves._placed)

    followed = SaveTracker.follow
    monkeypatch.setattr(SaveTracker, "follow", follow)
    found = first_violation(seeds=SEEDS)[0]
    assert "no checkpoint is complete for" in found or "saving took too long" in found
