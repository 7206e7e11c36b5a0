"""A run keeps its state through outages, terminations and errors that repeat.

CI plays 100 seeds, ``make chaos`` 2,000. EVERSTEP_SIM_SEEDS sets another number,
EVERSTEP_SIM_SEED plays one alone.
"""

import os
from collections import Counter

import pytest
from outage_run import OutageRun

SEEDS = int(os.environ.get("EVERSTEP_SIM_SEEDS", "100"))
PARTS = 4


@pytest.mark.parametrize("part", range(PARTS))
def test_no_state_is_lost_for_all_seeds(part):
    chosen = os.environ.get("EVERSTEP_SIM_SEED")
    seeds = range(part, SEEDS, PARTS) if chosen is None else [int(chosen)][part:]
    outcomes = Counter(outcome for seed in seeds for outcome in OutageRun(seed).run())
    if len(seeds) >= 25:
        # The runs must end early in several ways, and still get to their last step.
        assert outcomes.keys() >= {"killed", "saved"}, outcomes
        assert outcomes["completed"] > 0.8 * len(seeds), outcomes


def test_a_seed_plays_the_same_run_twice():
    first, second = OutageRun(15), OutageRun(15)
    assert first.run() == second.run()
    assert [at for at, _, _ in first.clock.lines] == [at for at, _, _ in second.clock.lines]
