"""Planted bugs in rolling back to a checkpoint: each is found by the invariant that it breaks."""

from __future__ import annotations

import pytest
from random_faults import Kind, SimFault
from violations import first_violation, first_violation_with

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.plan import NoPlan, Plan
from everstep.trainer.own_loop.planning import planner

pytestmark = pytest.mark.chaos


def test_going_back_although_memory_helps_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    from_memory = planner._plan_from_memory

    def whole_replicas_alone(shape: JobShape, situation: PlannerInput) -> Plan | NoPlan:
        """Two replicas that lost different slots are not looked at together."""
        answered, before = situation.answers.by_member, situation.previous
        rows = before.rows.values() if before and situation.checkpoint else ()
        if rows and not any(all(member in answered for _, member in row) for row in rows):
            return NoPlan("no replica is whole", lacks_state=True)
        return from_memory(shape, situation)

    monkeypatch.setattr(planner, "_plan_from_memory", whole_replicas_alone)
    kills = SimFault("computing", 4, Kind.KILL, 3, 0.0, 30.0)
    assert "rolls back, but all is held" in first_violation_with(monkeypatch, kills)


def test_a_successor_whose_counts_do_not_roll_back_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("everstep.elastic.controller.takeover.newest_return", lambda plans: 0)
    found = first_violation()[0]
    assert found.startswith("step ") and "counts, but" in found


def test_a_late_report_that_is_written_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "everstep.elastic.run_files.steps.is_void", lambda generation, step, taken: False
    )
    found = first_violation()[0]
    assert "was taken back by" in found or "the files have the steps" in found
