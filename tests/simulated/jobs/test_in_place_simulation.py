"""Recoveries in place keep all invariants, whatever happens to the kept processes.

CI plays 32 seeds, ``make chaos`` 2,000. EVERSTEP_SIM_SEEDS sets another number,
EVERSTEP_SIM_SEED plays one alone.
"""

import os
from collections import Counter

from in_place_world import WORLDS, InPlaceOutageWorld
from outage_run import OutageRun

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


def test_no_state_is_lost_in_place_for_all_seeds(monkeypatch):
    monkeypatch.setattr("outage_run.OutageWorld", InPlaceOutageWorld)
    for seed in SEEDS:
        OutageRun(seed).run()
