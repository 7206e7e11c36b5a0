"""A job finishes although one node's link is broken, slow, or fails now and then.

CI plays 20 seeds, which is each fault with each symptom, and ``make chaos`` 2,000.
EVERSTEP_SIM_SEEDS sets another number, EVERSTEP_SIM_SEED plays one alone.
"""

import os

import pytest
from link_world import play

SEEDS = int(os.environ.get("EVERSTEP_SIM_SEEDS", "20"))
PARTS = 2


@pytest.mark.parametrize("part", range(PARTS))
def test_job_finishes_without_the_node_whose_link_is_bad(part):
    chosen = os.environ.get("EVERSTEP_SIM_SEED")
    for seed in range(part, SEEDS, PARTS) if chosen is None else [int(chosen)][part:]:
        play(seed)
