"""Planted bugs in plans and in who takes part: each is found, by the invariant that it breaks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import pytest
from violations import first_violation

from everstep.elastic.controller.membership import Membership
from everstep.elastic.protocol.session import StepProgress
from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.geometry import SlotRef
from everstep.ntp.layout.reshard_plan import Move, ReshardPlan
from everstep.trainer.own_loop.planning import (
    kept_gradients,
    place_workers,
    plan_choice,
    planner,
    recoverable_state,
    reshard_moves,
)
from everstep.trainer.own_loop.planning.reshard_planner import ReshardPlanner
from everstep.trainer.own_loop.planning.senders import Living
from everstep.trainer.own_loop.planning.session import Resume, decide_resume
from everstep.trainer.own_loop.planning.shard_moves import Holding, Recut

pytestmark = pytest.mark.chaos


def test_a_vote_that_is_ignored_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def blind(step_progresses: Sequence[StepProgress], counts: Sequence[int]) -> Resume:
        lowest = min(
            step_progress.committed
            for step_progress in step_progresses
            if step_progress.layout_generation
        )
        resume = decide_resume(step_progresses, counts)
        return replace(resume, resume_step=lowest + 1, vote=None)

    monkeypatch.setattr(recoverable_state, "decide_resume", blind)
    found = first_violation()[0]
    assert "to resume at" in found


def test_a_failed_member_that_stays_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def keep(membership: Membership, member: Member) -> None:
        return None

    monkeypatch.setattr(Membership, "remove", keep)
    found = first_violation()[0]
    # Either it is placed again, or everybody waits for its answer until the patience ends.
    assert "are placed" in found or "stuck" in found


def test_pieces_that_are_swapped_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def order(move: Move) -> tuple[SlotRef, str, int]:
        return move.target, move.axis or "", move.atoms.start if move.atoms else 0

    plan = ReshardPlanner.plan

    def swapped(self: ReshardPlanner, living: Living) -> ReshardPlan:
        """Two moves of one axis exchange their atoms."""
        found = list(plan(self, living).moves)
        for first, one in enumerate(found):
            for second in range(first + 1, len(found)):
                other = found[second]
                if one.axis == other.axis and one.atoms != other.atoms:
                    found[first] = replace(one, atoms=other.atoms)
                    found[second] = replace(other, atoms=one.atoms)
                    return ReshardPlan(tuple(sorted(found, key=order)))
        return ReshardPlan(tuple(found))

    monkeypatch.setattr(ReshardPlanner, "plan", swapped)
    found = first_violation()[0]
    assert any(
        words in found
        for words in ("is to send", "too much or too little", "differ from the reference", "twice")
    )


def test_a_former_shard_that_nobody_asks_for_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    sources = Recut._sources

    def but_the_second(self: Recut, target: Holding, number: int, turn: int) -> Any:
        return () if number == 1 else sources(self, target, number, turn)

    monkeypatch.setattr(Recut, "_sources", but_the_second)
    assert "too much or too little" in first_violation()[0]


def test_a_shard_that_comes_from_owner_and_mirror_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    sources = Recut._sources

    def from_both(self: Recut, target: Holding, number: int, turn: int) -> Any:
        return [*sources(self, target, number, turn), *sources(self, target, number, turn + 1)]

    monkeypatch.setattr(Recut, "_sources", from_both)
    assert "twice" in first_violation()[0]


def test_a_lost_shard_that_the_planner_overlooks_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(planner, "lost_shard", lambda source, lost: "")
    assert "No surviving worker holds" in first_violation()[0]


def test_a_fresh_worker_that_counts_as_a_survivor_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def nobody_lost(shape: Any, source: Any, layout: Any, lost: Any, *others: Any) -> Any:
        return reshard_moves.plan_moves(shape, source, layout, (), *others)

    monkeypatch.setattr(planner, "plan_moves", nobody_lost)
    found = first_violation()[0]
    assert "to send" in found or "too much or too little" in found


def test_state_that_is_whole_in_another_layout_alone_and_not_used_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(planner, "other_states", lambda situation, state: iter(()))
    assert "rolls back, but all is held" in first_violation(since=1725)[0]


def test_a_slot_that_lacks_a_stage_but_is_active_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def any_stage(workers: Mapping[int, int], stages: int) -> tuple[int, ...]:
        return tuple(sorted(workers))

    monkeypatch.setattr(plan_choice, "complete_slots", any_stage)
    monkeypatch.setattr(place_workers, "_fill", lambda *_: [])
    found = first_violation()[0]
    assert "placement fills the layout's slots" in found


def test_a_replica_that_keeps_what_some_of_it_lost_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def anybody(row: Any, claims: Any) -> int:
        return max(claims.get(member, 0) for _, member in row)

    monkeypatch.setattr(kept_gradients, "_claim", anybody)
    assert "the plan keeps" in first_violation()[0]


def test_a_violation_tells_its_story_and_how_to_rerun_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Membership, "remove", lambda membership, member: None)
    lines = first_violation()
    assert lines[-1].startswith("rerun: EVERSTEP_SIM_SEED=")
    assert any("dies in step" in line for line in lines)
