"""With default settings, a job removes a GPU that is proven to compute wrongly, and no other.

CI plays 16 seeds of each kind, ``make chaos`` 1,000. EVERSTEP_SIM_SEEDS sets another
number, EVERSTEP_SIM_SEED plays one alone, and ``pytest -s`` shows the figures.
"""

import math
import os
from collections import Counter

from sdc_world import (
    faulty_world,
    healthy_world,
    world_that_needs_its_faulty_gpu,
    world_with_false_proofs,
)

from everstep.elastic.protocol.journal.training import CheckOffEntry

CHOSEN = os.environ.get("EVERSTEP_SIM_SEED")
SEEDS = [int(CHOSEN)] if CHOSEN else range(int(os.environ.get("EVERSTEP_SIM_SEEDS", "16")))
HIDDEN_STATES = "seeded", "unseeded", "layout"


def test_a_gpu_with_proofs_is_removed_for_all_seeds():
    figures = Counter()
    for seed in SEEDS:
        world = faulty_world(seed)
        found = world.run()
        kind = "products" if world.job.fault.products else "other"
        figures += found + Counter({kind: 1, f"{kind} gone": found["gone"]})
    print(
        f"\nOf {figures['products']} GPUs with wrong products, {figures['products gone']} were "
        f"removed, including all {figures['proven']} that gave two proofs. So were "
        f"{figures['other gone']} of {figures['other']} with other errors. "
        f"{figures['with others']} jobs also lost healthy GPUs to a NaN that repeated. "
        f"{figures['returned']} were rolled back, and {figures['errors kept']} had no state for it."
    )
    if len(SEEDS) >= 16:
        verdicts = "persistent, so fence", "persistent, so redo", "transient, so redo"
        assert all(figures[it] for it in ("proven", "returned", *verdicts)), figures


def test_a_job_that_needs_a_proven_gpu_stops_unless_it_has_no_other_for_all_seeds():
    figures = Counter()
    for seed in SEEDS:
        figures += world_that_needs_its_faulty_gpu(seed).run()
    print(
        f"\nOf {len(SEEDS)} jobs that needed their faulty GPU, {figures['halted']} halted, and "
        f"{figures['alone']} had no other GPU."
    )
    if len(SEEDS) >= 16:
        assert all(figures[it] for it in ("halted", "alone", "persistent, so redo")), figures


def test_spiky_data_costs_no_gpu_and_little_time_for_all_seeds():
    figures = Counter()
    waste = 0.0
    for seed in SEEDS:
        world = healthy_world(seed)
        figures += world.run()
        figures["spikes"] += len(world.job.spikes)
        waste = max(waste, world.oracle.waste)
    print(
        f"\nNone of {len(SEEDS)} healthy jobs lost a GPU. Their {figures['spikes']} bad batches "
        f"had {figures['replays']} replays, which cost the {figures['long runs']} long runs "
        f"without a policy at most {waste:.3%} of their time."
    )
    if len(SEEDS) >= 16:
        assert figures["long runs"]
        assert all(figures[f"{it}, so continue"] for it in ("correct", "undecided")), figures


def test_a_check_that_all_gpus_fail_is_switched_off_for_all_seeds():
    for seed in SEEDS:
        world = world_with_false_proofs(seed)
        world.run()
        assert len(world.journal.of(CheckOffEntry)) == 1, seed


def test_spikes_that_vanish_with_hidden_state_cost_no_gpu_for_all_seeds():
    figures = Counter()
    for seed in SEEDS:
        world = healthy_world(seed)
        world.job.hidden_state = HIDDEN_STATES[seed % 3]
        world.job.policy = world.job.policy or "continue"
        world.job.steps = min(world.job.steps, sorted(world.job.spikes)[:12][-1])
        figures += world.run()
    assert figures["replays"] or CHOSEN


def test_a_gpu_that_always_gives_nans_is_removed_without_proofs_for_all_seeds():
    for seed in SEEDS:
        world = faulty_world(seed, rate=1.0, sizes=(math.nan, math.nan), products=0)
        world.job.hidden_state = HIDDEN_STATES[seed % 2]
        figures = world.run()
        # A ban of its TP peers may idle it too.
        assert figures["gone"] or world.ranks.faulty is None, seed
