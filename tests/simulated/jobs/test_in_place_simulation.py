"""Recoveries in place keep all invariants, whatever happens to the kept processes.

``make test`` plays 32 seeds, ``make chaos`` 2,000. EVERSTEP_SIM_SEEDS sets another number,
EVERSTEP_SIM_SEED plays one alone.
"""

import os
from collections import Counter

from in_place_world import WORLDS

SEEDS = int(os.environ.get("EVERSTEP_SIM_SEEDS", "32"))


def test_all_invariants_hold_in_place_for_all_seeds():
    chosen, seen = os.environ.get("EVERSTEP_SIM_SEED"), Counter()
    seeds = range(SEEDS) if chosen is None else [int(chosen)]
    for seed in seeds:
        world = WORLDS[seed % len(WORLDS)](seed)
        world.run()
        seen += world.seen
    if len(seeds) >= 32:
        assert seen["kept"] > 0.2 * seen["ranks"], seen
        assert seen["spares"] and seen["failed"] > seen["given_up"] > 0, seen
