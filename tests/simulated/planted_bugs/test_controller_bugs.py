"""Planted bugs in controllers: each is found, by the invariant that it breaks."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

import pytest
from clock import Violation
from deadlines import AGENT_LIMITS
from random_faults import Kind, SimFault
from scaling_world import ScaledWorld
from violations import assert_found, first_violation, first_violation_with

from everstep.elastic.agent.progress import PendingProgress
from everstep.elastic.controller.base.events import Effect, ForgetPlan
from everstep.elastic.controller.hooked_job import HookedJob
from everstep.elastic.controller.policy import restrictions
from everstep.elastic.controller.state.job import Job
from everstep.elastic.controller.state.saves import Saves
from everstep.elastic.controller.workers.membership import Membership
from everstep.elastic.controller.workers.stalls import Stalls
from everstep.elastic.protocol.messages import Adopt
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.plan_history import publication
from everstep.elastic.protocol.topology import Member
from everstep.health.liveness import Stalled


def test_a_take_over_that_overlooks_who_was_lost_meanwhile_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("everstep.elastic.controller.takeover._announce_lost", lambda *_: [])
    assert_found(monkeypatch, "^stuck")


def test_a_take_over_that_leaves_a_plan_untold_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "everstep.elastic.controller.takeover.newest_plan_entries", lambda job, recorded: []
    )
    assert_found(monkeypatch, "the journal lacks .*'plan'", Kind.LEADER_KILL)


def test_a_take_over_that_leaves_the_loss_of_a_node_untold_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("everstep.elastic.controller.takeover.record_losses", lambda *_: [])
    # The agent's lease ends before the leader's.
    agent = SimFault("computing", 2, Kind.AGENT_CUT, 1, 0.0, 30.0)
    leader = SimFault("computing", 2, Kind.LEADER_KILL, 1, AGENT_LIMITS.lease_seconds - 1.5, 30.0)
    found = first_violation_with(monkeypatch, agent, leader)
    assert "the journal lacks" in found and "'failure'" in found


def test_a_take_over_whose_counts_do_not_roll_back_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("everstep.elastic.controller.takeover.newest_return", lambda plans: 0)
    assert_found(monkeypatch, "^step .* counts, but", Kind.LOSE_NODES, Kind.LEADER_KILL)


def test_a_failed_worker_that_stays_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Membership, "remove", lambda membership, member: None)
    # Either it is placed again, or everybody waits for its answer until the patience ends.
    assert_found(monkeypatch, "are placed|^stuck")


def test_a_violation_tells_its_story_and_how_to_rerun_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Membership, "remove", lambda membership, member: None)
    lines = first_violation()
    assert lines[-1].startswith("rerun: EVERSTEP_SIM_SEED=")
    assert any("dies in step" in line for line in lines)


def test_a_node_that_may_leave_while_it_has_ranks_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HookedJob, "nodes_in_use", lambda job: frozenset())
    assert_found(monkeypatch, "a drain alone|leaves with the loaded snapshot", Kind.DRAIN)


def test_a_draining_node_that_is_used_again_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Membership, "leaving", lambda membership: frozenset())
    assert_found(monkeypatch, "which were to be avoided", Kind.DRAIN)


def test_a_node_that_was_asked_to_leave_and_is_used_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Membership, "asked_to_leave", lambda membership: frozenset())
    assert_found(monkeypatch, "which were to be avoided", Kind.VACATE)


def test_a_quarantined_device_that_is_used_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restrictions, "_quarantined", lambda job: frozenset())
    assert_found(monkeypatch, "which were to be avoided")


def test_a_plan_told_as_a_change_to_an_older_one_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def late(plans: Mapping[int, Plan], plan: Plan) -> Adopt | PlanChange:
        known = dict(plans)
        if len(known) > 1:
            known.popitem()
        return publication(known, plan)

    monkeypatch.setattr("everstep.elastic.controller.state.job.publication", late)
    assert_found(monkeypatch, "not the newest one")


def test_plans_deleted_without_a_whole_one_before_the_rest_are_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def forget(decided: Job) -> list[Effect]:
        effects = forget_plans(decided)
        return [effect for effect in effects if isinstance(effect, ForgetPlan)]

    forget_plans = Job.forget_plans
    monkeypatch.setattr("everstep.elastic.protocol.plan_history.KEPT_PLANS", 1)
    monkeypatch.setattr(Job, "forget_plans", forget)
    assert_found(monkeypatch, "is gone before")


def test_a_stall_of_one_node_that_suffices_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def one(stalls: Stalls, awaited: Collection[Member]) -> Stalled | None:
        return next((stall for m in awaited if (stall := longest(stalls, [m]))), None)

    longest = Stalls._longest
    monkeypatch.setattr(Stalls, "_longest", one)
    assert_found(monkeypatch, "everybody is said to wait, but", Kind.SLOW)


def test_a_node_that_goes_on_and_is_not_believed_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def take(stalls: Stalls, node: int, stall: Stalled | None) -> None:
        if stall is not None:
            taken(stalls, node, stall)

    taken = Stalls.record_stall
    monkeypatch.setattr(Stalls, "record_stall", take)
    assert_found(monkeypatch, "everybody is said to wait, but", Kind.SLOW, Kind.SLOW)


def test_a_stall_that_counts_after_its_generation_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def record(progress: PendingProgress, stall: Stalled | None) -> bool:
        """A report of a stall stays when it is over: only its generation shows that."""
        return stall is not None and recorded(progress, stall)

    def of_any(stalls: Stalls, awaited: Collection[Member]) -> Stalled | None:
        for node, stall in stalls._stalled.items():
            stalls._stalled[node] = replace(stall, generation=stalls._watched)
        return longest(stalls, awaited)

    recorded, longest = PendingProgress.record_stall, Stalls._longest
    monkeypatch.setattr(PendingProgress, "record_stall", record)
    monkeypatch.setattr(Stalls, "_longest", of_any)
    assert_found(monkeypatch, "everybody is said to wait, but", Kind.HANG_GPU)


def test_a_stall_that_nobody_breaks_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HookedJob, "break_stall", lambda job, awaited, now: [])
    assert_found(monkeypatch, "is left waiting", Kind.HANG_GPU)


def test_a_save_that_is_never_due_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Saves, "check", lambda *_: [])
    # A third of these longer jobs have no faults.
    worlds = (ScaledWorld(seed) for seed in range(1, 1000, 3))
    with pytest.raises(Violation, match="no checkpoint is complete"):
        for world in worlds:
            if world.checkpoints.every_seconds and world.checkpoints.every_steps == 100:
                world.run()
