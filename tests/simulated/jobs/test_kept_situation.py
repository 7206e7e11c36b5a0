"""The controller's cached sets of silent and idle workers match what the planner would find."""

from __future__ import annotations

from dataclasses import replace

import pytest

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.plan import NoPlan, Plan
from everstep.trainer.own_loop.controller import job
from everstep.trainer.own_loop.planning.planner import plan_generation
from tests.simulated.jobs.world import World

SEEDS = 50


def test_what_is_kept_is_what_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    idle = silent = 0

    def both(shape: JobShape, situation: PlannerInput) -> Plan | NoPlan:
        nonlocal idle, silent
        plan = plan_generation(shape, situation)
        assert plan == plan_generation(shape, replace(situation, silent=None, idle=None))
        idle += bool(situation.previous and situation.idle)
        silent += bool(situation.silent)
        return plan

    monkeypatch.setattr(job, "plan_generation", both)
    for seed in range(SEEDS):
        World(seed).run()
    assert idle > SEEDS // 4 and silent > SEEDS // 4
