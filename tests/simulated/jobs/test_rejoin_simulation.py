"""Jobs that train on while a process warms up keep all invariants.

CI plays 48 seeds, ``make chaos`` 2,000. EVERSTEP_SIM_SEEDS sets another number,
EVERSTEP_SIM_SEED plays one alone.
"""

import math
import os
from collections import Counter

import pytest
from clock import Violation
from outage_run import OutageRun
from rejoin_world import TEST, WORLDS, RejoinWorld, WithOutagesWorld

from everstep.elastic.controller.recovery import training_on
from everstep.elastic.controller.recovery.warm_ups import WarmUps
from everstep.elastic.planning import waiting

CHOSEN = os.environ.get("EVERSTEP_SIM_SEED")
SEEDS = [int(CHOSEN)] if CHOSEN else range(int(os.environ.get("EVERSTEP_SIM_SEEDS", "48")))


@pytest.fixture(autouse=True)
def any_gain_is_clear(monkeypatch):
    """A simulated start takes a few seconds, for which no job would shrink."""
    for module in waiting, training_on:
        monkeypatch.setattr(module, "SHORT_WAIT_SECONDS", 0.0)
    monkeypatch.setattr(waiting, "CLEAR_GAIN", -math.inf)


def test_all_invariants_hold_through_rejoins_for_all_seeds():
    seen = Counter()
    for seed in SEEDS:
        world = WORLDS[seed % len(WORLDS)](seed)
        world.run()
        seen += world.seen
    if len(SEEDS) >= 48:
        assert seen["trained_on"] and seen["joined_warm"], seen
        assert len([key for key in seen if isinstance(key, tuple)]) == 6, seen


def test_no_state_is_lost_on_fewer_replicas_for_all_seeds(monkeypatch):
    monkeypatch.setattr("outage_run.OutageWorld", WithOutagesWorld)
    for seed in SEEDS if CHOSEN else SEEDS[: len(SEEDS) // 3]:
        OutageRun(seed, TEST).run()


def test_the_simulation_notices_a_rejoin_before_the_warm_up(monkeypatch):
    monkeypatch.setattr(WarmUps, "are_awaited", lambda *_: False)
    monkeypatch.setattr(WarmUps, "may_succeed", lambda *_: False)
    with pytest.raises(Violation, match="joins cold"):
        for seed in range(10):
            RejoinWorld(seed).run()
