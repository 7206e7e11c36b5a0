"""Updates of a running job, among all failures of the simulation. The seeds are chosen as in
test_recovery_simulation.py, and are a fifth as many. Rerun a seed with this file."""

import os
from collections import Counter

import pytest
from update_world import UpdateWorld

from everstep.elastic.controller.state.updates import Updates

SEEDS = range(int(os.environ.get("EVERSTEP_SIM_SEEDS", "200")) // 5)


@pytest.fixture(autouse=True)
def few_plans(monkeypatch):
    monkeypatch.setattr("everstep.elastic.protocol.plan_history.KEPT_PLANS", 2)


def test_no_update_loses_a_step_or_mixes_commands():
    chosen, outcomes = os.environ.get("EVERSTEP_SIM_SEED"), Counter()
    for seed in [int(chosen)] if chosen else SEEDS:
        (world := UpdateWorld(seed)).run()
        outcomes += world.outcomes
    assert chosen or {"update_applied", "update_reverted", "update_refused"} <= {*outcomes}


def test_a_controller_that_never_applies_an_update_is_found(monkeypatch):
    monkeypatch.setattr(Updates, "record_commit", lambda *_: [])
    with pytest.raises(AssertionError, match="the state has steps of"):
        for seed in SEEDS:
            UpdateWorld(seed).run()
