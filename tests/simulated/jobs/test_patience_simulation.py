"""If the faults stop within a job's patience and enough GPUs are healthy, the job finishes.

CI plays 40 seeds, ``make chaos`` 2,000. EVERSTEP_SIM_SEEDS sets another number,
EVERSTEP_SIM_SEED plays one alone.
"""

import os
from collections import Counter

import pytest
from patience_world import play

from everstep.elastic.protocol.journal.entry import JournalEntry

SEEDS = int(os.environ.get("EVERSTEP_SIM_SEEDS", "40"))
PARTS = 2


@pytest.mark.parametrize("part", range(PARTS))
def test_the_job_outlasts_its_faults_for_all_seeds(part):
    chosen = os.environ.get("EVERSTEP_SIM_SEED")
    seeds = range(part, SEEDS, PARTS) if chosen is None else [int(chosen)][part:]
    logged = (value for seed in seeds for _, _, values in play(seed) for value in values)
    events = Counter(value.event for value in logged if isinstance(value, JournalEntry))
    if len(seeds) >= 20:
        assert events.keys() >= {"retry", "bans", "took_over", "controller_error"}, events
