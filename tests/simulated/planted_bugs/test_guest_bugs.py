"""Planted bugs in jobs with guests: each is found, by the invariant that it breaks."""

from __future__ import annotations

import pytest
from guest_world import GuestWorld
from msgspec.structs import replace
from violations import first_violation

from everstep.elastic.controller.changes import draining
from everstep.elastic.controller.recovery import plan_choice
from everstep.elastic.controller.workers.bans import Bans
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.plan import Plan


def test_a_guest_that_computes_samples_of_whole_replicas_too_is_found(monkeypatch) -> None:
    plan_restart = plan_choice.plan_restart

    def with_one_more(*args):
        plan = plan_restart(*args)
        if not isinstance(plan, Plan):
            return plan
        guests = tuple(replace(each, microbatches=each.microbatches + 1) for each in plan.guests)
        return replace(plan, megatron=replace(plan.megatron, guests=guests))

    monkeypatch.setattr(plan_choice, "plan_restart", with_one_more)
    assert "has the samples" in first_violation(world=GuestWorld)[0]


def test_a_guest_that_never_grows_back_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    newcomers = draining.newcomers

    def unless_all_replicas_run(shape, situation, plan):
        return () if len(plan.rows) == shape.replicas else newcomers(shape, situation, plan)

    monkeypatch.setattr(draining, "newcomers", unless_all_replicas_run)
    assert "does not grow back" in first_violation(3, world=GuestWorld)[0]


def test_a_new_leader_that_forgets_a_refusal_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    start = Bans.__init__
    monkeypatch.setattr(Bans, "__init__", lambda bans, _, more: start(bans, FailureRecord(), more))
    assert "refused" in first_violation(5, world=GuestWorld)[0]
