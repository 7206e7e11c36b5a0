"""Planted bugs in controllers: each is found, by the invariant that it breaks."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

import pytest
from random_faults import Kind, SimFault
from sim_agent import HEALTH
from violations import first_violation, first_violation_with

from everstep.elastic.agent.progress import PendingProgress
from everstep.elastic.controller.draining import Draining
from everstep.elastic.controller.events import Effect, ForgetPlan
from everstep.elastic.controller.job import Job
from everstep.elastic.controller.membership import Membership
from everstep.elastic.controller.phases import Transition
from everstep.elastic.controller.stalls import Stalls
from everstep.elastic.controller.takeover import JobSnapshot, newest_plan_entries
from everstep.elastic.protocol.messages import Adopt
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.plan_history import publication
from everstep.elastic.protocol.topology import Member
from everstep.health.liveness import Stalled


def test_a_take_over_that_counts_on_the_living_alone_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def go_on(job: Job, recorded: JobSnapshot, now: float) -> list[Effect]:
        """Nobody looks who was lost while nobody led."""
        job.await_adoption(job.involved() & job.members.alive())
        job.phases.move(Transition.PLAN)
        return [*newest_plan_entries(job, recorded)]

    monkeypatch.setattr("everstep.elastic.controller.takeover._continue_adoption", go_on)
    assert first_violation()[0] == "stuck"


def test_a_take_over_that_leaves_a_plan_untold_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "everstep.elastic.controller.takeover.newest_plan_entries", lambda job, recorded: []
    )
    found = first_violation()[0]
    assert "the journal lacks" in found and "'plan'" in found


def test_a_take_over_that_leaves_the_loss_of_a_node_untold_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    record_losses = Job.record_losses

    def late(
        job: Job, lost: Collection[Member], evidence: str, now: float, **kwargs: bool
    ) -> list[Effect]:
        found = "began to lead" in evidence
        return [] if found else record_losses(job, lost, evidence, now, **kwargs)

    monkeypatch.setattr(Job, "record_losses", late)
    # The agent's lease ends before the leader's.
    agent = SimFault("computing", 2, Kind.AGENT_CUT, 1, 0.0, 30.0)
    leader = SimFault("computing", 2, Kind.LEADER_KILL, 1, HEALTH.lease_seconds - 1.5, 30.0)
    found = first_violation_with(monkeypatch, agent, leader)
    assert "the journal lacks" in found and "'failure'" in found


def test_a_node_that_may_leave_while_it_hands_over_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    dismiss = Draining.dismiss

    def without_donors(draining: Draining) -> list[Effect]:
        with monkeypatch.context() as patch:
            patch.setattr(Job, "involved", lambda job: job.placed)
            return dismiss(draining)

    monkeypatch.setattr(Draining, "dismiss", without_donors)
    assert first_violation(since=100)[0].startswith("a drain alone")


def test_a_draining_node_that_is_used_again_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Membership, "leaving", lambda membership: frozenset())
    found = first_violation()[0]
    assert "which were to be avoided" in found or found.startswith("a drain alone")


def test_a_node_that_was_asked_to_leave_and_is_used_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Membership, "asked_to_leave", lambda membership: frozenset())
    assert "which were to be avoided" in first_violation()[0]


def test_a_quarantined_device_that_is_used_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Job, "_quarantined", lambda job, now: frozenset())
    assert "which were to be avoided" in first_violation(since=89)[0]


def test_a_plan_told_as_a_change_to_an_older_one_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def late(plans: Mapping[int, Plan], plan: Plan) -> Adopt | PlanChange:
        known = dict(plans)
        if len(known) > 1:
            known.popitem()
        return publication(known, plan)

    monkeypatch.setattr("everstep.elastic.controller.job.publication", late)
    assert "not the newest one" in first_violation()[0]


def test_plans_deleted_without_a_whole_one_before_the_rest_are_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def forget(decided: Job) -> list[Effect]:
        effects = forget_plans(decided)
        return [effect for effect in effects if isinstance(effect, ForgetPlan)]

    forget_plans = Job.forget_plans
    monkeypatch.setattr("everstep.elastic.controller.job.KEPT_PLANS", 1)
    monkeypatch.setattr(Job, "forget_plans", forget)
    assert "is gone before" in first_violation()[0]


def test_a_stall_of_one_node_that_suffices_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def one(stalls: Stalls, awaited: Collection[Member]) -> Stalled | None:
        return next((stall for m in awaited if (stall := longest(stalls, [m]))), None)

    longest = Stalls._longest
    monkeypatch.setattr(Stalls, "_longest", one)
    assert "everybody is said to wait, but" in first_violation(since=84)[0]


def test_a_node_that_goes_on_and_is_not_believed_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def take(stalls: Stalls, node: int, stall: Stalled | None) -> None:
        if stall is not None:
            taken(stalls, node, stall)

    taken = Stalls.record_stall
    monkeypatch.setattr(Stalls, "record_stall", take)
    assert "everybody is said to wait, but" in first_violation(since=275)[0]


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
    assert "everybody is said to wait, but" in first_violation()[0]


def test_a_stall_that_nobody_breaks_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Job, "break_stall", lambda job, awaited, now: [])
    assert "is left waiting" in first_violation(since=37)[0]
