"""Plans: which worker is placed where, what moves, what is kept, and why."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

import pytest
from builders import VOTE, committed, devices_of, job_shape, prepared
from hypothesis import given
from hypothesis import strategies as st
from journals import fields_of
from msgspec import structs

from everstep.elastic.planning.job_shape import JobShape, SplitBatchBy, preferred_devices
from everstep.elastic.planning.placement import Choice, Placement
from everstep.elastic.planning.replica_speed import ReplicaSpeed
from everstep.elastic.planning.situation import Answers, PlannerInput
from everstep.elastic.protocol.messages import Quiesced
from everstep.elastic.protocol.plan import Action, NoPlan, Plan, StateSource
from everstep.elastic.protocol.plan_delta import changed, difference
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.geometry import full_layout
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.own_loop.controller.journal_entries import groups_not_kept
from everstep.trainer.own_loop.planning import planner
from everstep.trainer.own_loop.planning.batch_split import split_batch
from everstep.trainer.own_loop.planning.forecast import stage_moves
from everstep.trainer.own_loop.planning.place_workers import AvailableWorkers
from everstep.trainer.own_loop.planning.planner import plan_generation
from everstep.trainer.own_loop.planning.session import Session, step_progress

SHAPE = job_shape()


def workers(shape: JobShape = SHAPE) -> dict[Coordinate, Member]:
    preferred = preferred_devices(shape, devices_of(shape))
    return {place: Member(device, 1) for place, device in preferred.items()}


def answer(
    plan: Plan,
    member: Member,
    session: Session,
    *,
    generation: int = 2,
    layout: int | None = None,
    pending: int = 0,
    intact: bool = True,
) -> Quiesced:
    slot = next(a.coordinate.slot_ref for a in plan.placement if a.member == member)
    layout = plan.generation if layout is None else layout
    held = step_progress(slot, session, layout, pending)
    return Quiesced(generation, member, held, intact, 0.0)


def situation(
    alive: Mapping[Coordinate, Member],
    answers: Mapping[Member, Quiesced],
    *history: Plan,
) -> PlannerInput:
    past = {plan.generation: plan for plan in history}
    ready = {member.device: member for member in alive.values()}
    preferred = preferred_devices(SHAPE, devices_of(SHAPE))
    return PlannerInput(
        max(past, default=0) + 1, ready, Answers(answers.values()), past, "node0:7", preferred
    )


def first_plan(shape: JobShape = SHAPE) -> Plan:
    plan = plan_generation(shape, situation(workers(shape), {}))
    assert isinstance(plan, Plan)
    return plan


def without(*lost: tuple[int, int]) -> dict[Coordinate, Member]:
    return {p: m for p, m in workers().items() if (p.replica, p.slot) not in lost}


def next_plan(alive: Mapping[Coordinate, Member], session: Session) -> Plan | NoPlan:
    first = first_plan()
    placed = {a.member for a in first.placement}
    answers = {m: answer(first, m, session) for m in alive.values() if m in placed}
    return plan_generation(SHAPE, situation(alive, answers, first))


def test_home_devices_fill_replica_by_replica_and_spares_have_no_place() -> None:
    devices = (*devices_of(SHAPE), DeviceId(9, 0))
    preferred = preferred_devices(SHAPE, devices)
    assert list(preferred) == [Coordinate(r, 0, s) for r in (0, 1) for s in (0, 1)]
    assert list(preferred.values()) == list(devices_of(SHAPE))


def test_the_first_plan_initialises_everybody() -> None:
    plan = first_plan()
    assert plan.state_source is StateSource.INITIALIZE and plan.source_layout is None
    assert plan.layout == full_layout(SHAPE.counts, 2, 2)
    assert (plan.resume_step, plan.moves_of(0).moves, plan.kept_replicas) == (0, (), ())
    assert "TP2+TP2" in plan.reason


def test_a_lost_slot_is_taken_over_by_its_replica_and_the_other_keeps_its_group() -> None:
    plan = next_plan(without((0, 1)), prepared(3))
    assert isinstance(plan, Plan)
    assert plan.action is Action.REDUCE_TP and plan.degrees() == ((1,), (2,))
    assert plan.kept_replicas == (1,)
    assert {move.target.replica for move in plan.moves_of(0).moves} == {0}
    assert {(m.source.replica, m.source.slot) for m in plan.moves_of(0).moves} == {(1, 1)}
    assert (plan.resume_step, plan.redone, plan.apply_vote) == (3, True, None)
    assert "replica 0 slot 1 is vacant, replica 0 changes to TP1; step 3 is redone" in plan.reason


@pytest.mark.parametrize(
    ("session", "pending", "where"),
    [
        (committed(3), 0, "before step 4"),
        (committed(3).start(), 0, "before the vote of step 4"),
        (prepared(4), 0, "in the vote of step 4"),
        (prepared(4).hold_vote(VOTE), 0, "after the vote of step 4"),
        (committed(3), 2, "in the barrier of generation 2"),
    ],
)
def test_a_group_that_a_member_calls_broken_is_not_kept_and_the_journal_says_where_it_stood(
    session: Session, pending: int, where: str
) -> None:
    first = first_plan()
    there = without((0, 1))
    broken = Coordinate(1, 0, 0)
    answers = {
        member: answer(first, member, session, pending=pending, intact=place != broken)
        for place, member in there.items()
    }
    plan = plan_generation(SHAPE, situation(there, answers, first))
    assert isinstance(plan, Plan) and plan.kept_replicas == ()
    entries = groups_not_kept(plan, first, Answers(answers.values()))
    fields = [fields_of(entry) for entry in entries if entry.event == "groups_not_kept"]
    assert fields == [{"generation": 2, "workers": [f"{there[broken]} {where}"]}]


def test_a_vote_that_one_survivor_holds_is_given_to_all() -> None:
    first = first_plan()
    alive = without((0, 1))
    ahead, *behind = alive.values()
    answers = {m: answer(first, m, prepared(3)) for m in behind}
    answers[ahead] = answer(first, ahead, prepared(3).hold_vote(VOTE))
    plan = plan_generation(SHAPE, situation(alive, answers, first))
    assert isinstance(plan, Plan)
    assert (plan.resume_step, plan.apply_vote) == (4, VOTE)


def test_a_returned_slot_takes_its_home_back_and_only_that_moves() -> None:
    reduced = next_plan(without((0, 1)), committed(3))
    assert isinstance(reduced, Plan)
    alive = without((0, 1)) | {Coordinate(0, 0, 1): Member(DeviceId(0, 1), 2)}
    answers = {
        a.member: answer(reduced, a.member, committed(5), generation=3) for a in reduced.placement
    }
    plan = plan_generation(SHAPE, situation(alive, answers, first_plan(), reduced))
    assert isinstance(plan, Plan)
    assert plan.action is Action.GROW_TP and plan.layout == full_layout(SHAPE.counts, 2, 2)
    assert {(m.target.replica, m.target.slot) for m in plan.moves_of(0).moves} == {(0, 1)}
    assert "replica 0 slot 1 returned, replica 0 changes to TP2" in plan.reason


def test_a_worker_replaced_in_place_gets_all_its_state_anew() -> None:
    alive = without((0, 1)) | {Coordinate(0, 0, 1): Member(DeviceId(0, 1), 2)}
    plan = next_plan(alive, committed(3))
    assert isinstance(plan, Plan)
    assert plan.action is Action.CONTINUE and "1 worker restarted on the same GPU" in plan.reason
    assert {(m.target.replica, m.target.slot) for m in plan.moves_of(0).moves} == {(0, 1)}
    assert any(move.axis is None for move in plan.moves_of(0).moves)
    assert plan.kept_replicas == (1,)


def test_a_replica_without_devices_is_dropped_and_its_batch_goes_to_the_others() -> None:
    plan = next_plan(without((1, 0), (1, 1)), committed(3))
    assert isinstance(plan, Plan)
    assert plan.action is Action.DROP_REPLICA and plan.batch_split == (8,)
    assert plan.moves_of(0).moves == () and "replica 1 is dropped" in plan.reason


@pytest.mark.parametrize(
    ("alive", "reason"),
    [
        ({}, "no worker is left"),
        (
            without((0, 0), (1, 0)),
            "no surviving worker holds KV groups 0-1, MLP columns 0-2 and vocabulary "
            "rows 0-2, and there "
            "are no checkpoints",
        ),
    ],
)
def test_nothing_to_be_done_is_said_with_a_reason(
    alive: dict[Coordinate, Member], reason: str
) -> None:
    plan = next_plan(alive, committed(3))
    assert isinstance(plan, NoPlan) and reason in plan.reason


def test_newcomers_alone_hold_no_state() -> None:
    fresh = {place: Member(member.device, 2) for place, member in workers().items()}
    plan = next_plan(fresh, committed(3))
    assert isinstance(plan, NoPlan) and "no surviving worker holds any state" in plan.reason


def test_a_layout_that_one_survivor_passed_to_is_where_all_go_on_from() -> None:
    first, alive = first_plan(), without((0, 1))
    second = next_plan(alive, committed(3))
    assert isinstance(second, Plan)
    passed, *waiting = alive.values()
    answers = {m: answer(second, m, committed(3), layout=1, pending=2) for m in waiting}
    answers[passed] = answer(second, passed, committed(3), layout=2)
    plan = plan_generation(SHAPE, situation(alive, answers, first, second))
    assert isinstance(plan, Plan)
    assert plan.source_generation == 2 and plan.source_layout == second.layout
    assert plan.moves_of(0).moves == ()
    # None passed: all go back to the old layout, and the moves are made again.
    answers = {m: answer(second, m, committed(3), layout=1, pending=2) for m in alive.values()}
    plan = plan_generation(SHAPE, situation(alive, answers, first, second))
    assert isinstance(plan, Plan)
    assert plan.source_generation == 1 and stage_moves(plan) == stage_moves(second)


LEAVING = frozenset(DeviceId(0, index) for index in range(SHAPE.tensor))
"""The devices of replica 0."""


def left_behind(committed_since: int) -> tuple[PlannerInput, Plan]:
    """Replica 0 hands over and leaves; a worker of replica 1 is lost before that has forgotten what
    it held. Also the newest plan, which lets it go."""
    first, there = first_plan(), workers()
    stopped = {m: answer(first, m, committed(3)) for m in there.values()}
    second = plan_generation(SHAPE, replace(situation(there, stopped, first), leaving=LEAVING))
    assert isinstance(second, Plan) and {m.device for _, m in second.donors} == LEAVING
    alive = without((1, 1))
    answers = {
        m: answer(first, m, committed(3), generation=3)
        for m in alive.values()
        if m.device in LEAVING
    }
    stays = alive[Coordinate(1, 0, 0)]
    answers[stays] = answer(second, stays, committed(committed_since).start(), generation=3)
    return replace(situation(alive, answers, first, second), leaving=LEAVING), second


@pytest.mark.parametrize("leaving", [LEAVING, frozenset()], ids=["leave", "may stay"])
def test_what_leavers_still_hold_counts_as_long_as_no_step_is_committed_without_them(
    leaving: frozenset[DeviceId],
) -> None:
    seen, second = left_behind(3)
    third = plan_generation(SHAPE, replace(seen, leaving=leaving))
    assert isinstance(third, Plan)
    assert (third.source_generation, third.resume_step, third.redone) == (1, 4, True)
    assert third.newcomers == (workers()[Coordinate(1, 0, 0)],), "what it holds is of no use"
    assert {m.device for _, m in third.donors} == leaving
    assert "using the state in the layout of generation 1" in third.reason
    change = difference(second, third)
    assert change is not None and changed(second, change) == third


def test_what_leavers_still_hold_is_of_no_use_once_a_step_is_committed_without_them() -> None:
    third = plan_generation(SHAPE, left_behind(4)[0])
    assert isinstance(third, NoPlan) and "no surviving worker holds" in third.reason


@pytest.mark.parametrize("had_begun", [True, False])
def test_who_let_go_of_its_state_in_its_old_place_gets_all_of_it_anew_again(
    had_begun: bool,
) -> None:
    """The change to what was still held is interrupted, in the midst of it or before it began."""
    seen, second = left_behind(3)
    third = plan_generation(SHAPE, seen)
    assert isinstance(third, Plan)
    first, stays = first_plan(), workers()[Coordinate(1, 0, 0)]
    answers = {m: answer(first, m, committed(3), generation=4) for m in seen.answers.by_member}
    answers[stays] = (
        answer(first, stays, committed(3), generation=4, layout=0, pending=3)
        if had_begun
        else answer(second, stays, committed(3).start(), generation=4)
    )
    alive = {p: m for p, m in workers().items() if m in answers}
    fourth = plan_generation(
        SHAPE, replace(situation(alive, answers, first, second, third), leaving=LEAVING)
    )
    assert isinstance(fourth, Plan)
    assert (fourth.source_generation, fourth.newcomers) == (1, (stays,))
    assert stage_moves(fourth) == stage_moves(third)


@pytest.mark.parametrize("came", [0, 1, 2], ids=["none", "one", "two"])
def test_a_change_to_what_only_some_received_goes_on_however_many_have_settled(came: int) -> None:
    """A fresh worker received the last copy of its shards, and of its mates one did not come so
    far. That one is to begin anew, and does not know it when the change is interrupted."""
    first, there = first_plan(), workers()
    fresh = Member(DeviceId(0, 1), 2)
    alive = {**there, Coordinate(0, 0, 1): fresh}
    held = {m: answer(first, m, committed(3)) for m in there.values() if m in alive.values()}
    second = plan_generation(SHAPE, situation(alive, held, first))
    assert isinstance(second, Plan) and second.newcomers == (fresh,)
    del alive[Coordinate(1, 0, 1)]
    stays, behind = alive[Coordinate(0, 0, 0)], alive[Coordinate(1, 0, 0)]
    answers = {
        stays: answer(first, stays, committed(3), generation=3, pending=2),
        fresh: answer(second, fresh, committed(3), generation=3, layout=0, pending=2),
        behind: answer(first, behind, committed(3), generation=3),
    }
    third = plan_generation(SHAPE, situation(alive, answers, first, second))
    assert isinstance(third, Plan)
    assert (third.source_generation, third.newcomers) == (2, (behind,))
    answers = {member: structs.replace(each, generation=4) for member, each in answers.items()}
    for member in (stays, fresh)[:came]:
        answers[member] = answer(second, member, committed(3), generation=4)
    fourth = plan_generation(SHAPE, situation(alive, answers, first, second, third))
    assert isinstance(fourth, Plan)
    assert (fourth.source_generation, fourth.newcomers) == (2, (behind,))
    assert (fourth.resume_step, stage_moves(fourth)) == (4, stage_moves(third))


def test_a_contradiction_is_no_plan_rather_than_a_crash() -> None:
    first, alive = first_plan(), without((0, 1))
    ahead, *behind = alive.values()
    answers = {m: answer(first, m, committed(1)) for m in behind}
    answers[ahead] = answer(first, ahead, committed(3))
    plan = plan_generation(SHAPE, situation(alive, answers, first))
    assert isinstance(plan, NoPlan) and "step 3 was decided" in plan.reason


@given(st.integers(1, 6), st.integers(0, 12), st.sampled_from(SplitBatchBy))
def test_at_full_strength_the_batch_is_split_as_evenly_as_it_divides(
    replicas: int, extra: int, by: SplitBatchBy
) -> None:
    shape = replace(SHAPE, replicas=replicas, global_batch_size=replicas + extra, split_batch_by=by)
    split = split_batch(shape, full_layout(shape.counts, 2, replicas), {})
    assert sum(split) == replicas + extra and max(split) - min(split) <= 1
    assert list(split) == sorted(split, reverse=True)


def test_a_wounded_replica_takes_fewer_samples_and_the_plan_says_so() -> None:
    plan = next_plan(without((0, 1)), committed(3))
    assert isinstance(plan, Plan)
    # TP1 beside TP2: 3 samples take its slot as long as 6 would take the others'.
    assert plan.batch_split == (3, 5)
    assert plan.reason.endswith("; step 4 follows; 3 to 5 samples per replica, split by TP degree")
    assert first_plan().reason.endswith("; 4 samples per replica")


@pytest.mark.parametrize(
    ("by", "seconds_per_sample", "split", "why"),
    [
        (SplitBatchBy.EQUAL, {}, (4, 4), "4 samples per replica"),
        (
            SplitBatchBy.SPEED,
            {},
            (3, 5),
            "3 to 5 samples per replica, split by TP degree until speeds",
        ),
        # Measured at TP2, replica 0 was three times as fast; at TP1 it is still ahead.
        (
            SplitBatchBy.SPEED,
            {0: 1.0, 1: 3.0},
            (5, 3),
            "3 to 5 samples per replica, split by speed",
        ),
        (SplitBatchBy.SPEED, {0: 1.0}, (3, 5), "by speed"),
        (SplitBatchBy.DEGREE, {0: 1.0, 1: 3.0}, (3, 5), "by TP degree"),
    ],
)
def test_the_batch_follows_what_the_job_says(
    by: SplitBatchBy, seconds_per_sample: dict[int, float], split: tuple[int, ...], why: str
) -> None:
    first = first_plan()
    alive = without((0, 1))
    answers = {m: answer(first, m, committed(3)) for m in alive.values()}
    measured = {
        replica: ReplicaSpeed(seconds, first.layout.replica(replica))
        for replica, seconds in seconds_per_sample.items()
    }
    plan = plan_generation(
        replace(SHAPE, split_batch_by=by),
        replace(situation(alive, answers, first), replica_speeds=measured),
    )
    assert isinstance(plan, Plan)
    assert plan.batch_split == split and why in plan.reason


def test_the_digest_of_a_plan_depends_on_what_it_says() -> None:
    assert first_plan().digest == first_plan().digest
    other = next_plan(without((0, 1)), committed(3))
    assert isinstance(other, Plan) and other.digest != first_plan().digest


def test_shards_that_newcomers_received_for_an_unknown_plan_are_of_no_use() -> None:
    """The last old worker dies while the newcomers wait in the barrier of their first layout."""
    fresh = {place: Member(member.device, 2) for place, member in workers().items()}
    answers = {
        member: Quiesced(2, member, step_progress(place.slot_ref, committed(3), 0, 2), False, 0.0)
        for place, member in fresh.items()
    }
    outcome = plan_generation(SHAPE, situation(fresh, answers, first_plan()))
    assert outcome == NoPlan(
        "survivors hold generation 2, which has no plan, and there are no checkpoints"
    )


def test_parity_padding_is_caught(
    monkeypatch: pytest.MonkeyPatch, record_property: Callable[[str, str], None]
) -> None:
    """Megatron's parity: all replicas reduced alike, which throws healthy devices away."""

    def idle(plan: Plan | NoPlan) -> set[Member]:
        assert isinstance(plan, Plan)
        return set(alive.values()) - {assignment.member for assignment in plan.placement}

    def padded(shape: JobShape, available: AvailableWorkers, *_: object) -> Choice:
        rows = {**available.whole, **{r: left.row for r, left in available.incomplete.items()}}
        least = min(map(len, rows.values()))
        active = {r: tuple(place.slot for place, _ in row[:least]) for r, row in rows.items()}
        left_over = [each for row in rows.values() for each in row[least:]]
        kept = {replica: row[:least] for replica, row in rows.items()}
        return Choice(Placement(kept, active, (), left_over), ())

    alive = without((0, 1))
    assert not idle(plan_generation(SHAPE, situation(alive, {})))
    monkeypatch.setattr(planner, "choose", padded)
    wasted = idle(plan_generation(SHAPE, situation(alive, {})))
    assert len(wasted) == 1
    record_property("planted bug", f"parity_padding, by test_planner: {len(wasted)} worker idles")
