"""Reruns, skips and rollbacks keep all invariants, whatever fails in the middle of them.

CI plays 24 seeds, ``make chaos`` 2,000. EVERSTEP_SIM_SEEDS sets another number,
EVERSTEP_SIM_SEED plays one alone.
"""

import os
from collections import Counter

from spike_world import SpikeWorld

CHOSEN = os.environ.get("EVERSTEP_SIM_SEED")
SEEDS = [int(CHOSEN)] if CHOSEN else range(int(os.environ.get("EVERSTEP_SIM_SEEDS", "24")))


def test_all_invariants_hold_with_bad_data_for_all_seeds():
    seen = Counter()
    for seed in SEEDS:
        world = SpikeWorld(seed)
        world.run()
        seen += world.seen
    if len(SEEDS) >= 24:
        assert all(seen[it] for it in ("skip", "from memory", "from disk", "request", "halt")), seen
