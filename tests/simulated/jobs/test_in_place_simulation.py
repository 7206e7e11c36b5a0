"""Recoveries in place keep all invariants, whatever happens to the kept processes.

CI plays 32 seeds, ``make chaos`` 2,000. EVERSTEP_SIM_SEEDS sets another number,
EVERSTEP_SIM_SEED plays one alone.
"""

import os
from collections import Counter
from unittest.mock import AsyncMock

import pytest
from clock import Violation
from in_place_world import WORLDS, InPlaceGuestWorld, InPlaceOutageWorld
from outage_run import OutageRun
from random_faults import Kind, SimFault

from everstep.elastic.agent.registration import Dropped, Registration

CHOSEN = os.environ.get("EVERSTEP_SIM_SEED")
SEEDS = [int(CHOSEN)] if CHOSEN else range(int(os.environ.get("EVERSTEP_SIM_SEEDS", "32")))


def test_all_invariants_hold_in_place_for_all_seeds():
    seen = Counter()
    for seed in SEEDS:
        world = WORLDS[seed % len(WORLDS)](seed)
        world.run()
        seen += world.seen
    if len(SEEDS) >= 32:
        assert seen["kept"] > 0.2 * seen["ranks"], seen
        assert seen["spares"] and seen["failed"] > seen["given_up"] > 0, seen


def test_steps_are_logged_that_a_node_reports_after_the_next_plan(monkeypatch):
    def make_world():
        """Node 0 becomes a guest, and so only node 1 reports steps when it loses the store."""
        world = InPlaceGuestWorld(841)
        world.injector._faults = [SimFault("voted", 4, Kind.AGENT_CUT, 2, 0.0, 8.0)]
        world.injector._mishaps, world.injector._pick = [], lambda agents, _: agents[1]
        reached = world.reached

        def lose_gpu(worker, point):
            reached(worker, point)
            is_due = (worker.step, point, worker.member.device.node) == (2, "voted", 0)
            if is_due and world.reached is lose_gpu:
                world.reached, world.oracle.avoidance.is_calm = reached, False
                world.kill(worker, returns=("later",))

        world.reached = lose_gpu
        return world

    # Otherwise the reports mostly reach the store while the agent tries to return.
    monkeypatch.setattr(Registration, "_restore", AsyncMock(side_effect=Dropped))
    assert make_world().run().outcome == "completed"
    monkeypatch.setattr("everstep.elastic.agent.life.Life._is_trained_again", AsyncMock())
    with pytest.raises(Violation, match="the files have the steps"):
        make_world().run()


def test_no_state_is_lost_in_place_for_all_seeds(monkeypatch):
    monkeypatch.setattr("outage_run.OutageWorld", InPlaceOutageWorld)
    for seed in SEEDS:
        OutageRun(seed).run()
