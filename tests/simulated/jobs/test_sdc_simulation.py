"""With default settings, a job finds the GPU that computes wrongly, and blames no other.

CI plays 16 seeds of each kind, ``make chaos`` 1,000. EVERSTEP_SIM_SEEDS sets another
number, EVERSTEP_SIM_SEED plays one alone, and ``pytest -s`` shows the figures.
"""

import os
from collections import Counter

import pytest
from sdc_world import faulty_world, healthy_world

from everstep.elastic.protocol.journal.training import ErrorCountedEntry

CHOSEN = os.environ.get("EVERSTEP_SIM_SEED")
SEEDS = [int(CHOSEN)] if CHOSEN else range(int(os.environ.get("EVERSTEP_SIM_SEEDS", "16")))


def test_the_faulty_gpu_does_no_harm_and_goes_in_99_percent_of_the_seeds():
    figures = Counter()
    misses = {}
    for seed in SEEDS:
        world = faulty_world(seed)
        figures += world.run()
        if world.oracle.miss:
            misses[seed] = world.oracle.miss
    gone, judged = figures["gone"], figures["ten errors"]
    print(
        f"\nOf {len(SEEDS)} jobs with a faulty GPU, {judged} had ten errors within one window, "
        f"counting those that its removal avoided, and {figures['ten real errors']} without them. "
        f"It had gone in {gone} "
        f"({gone / max(1, judged):.1%}), and alone in {figures['alone']}. Where its replica had "
        f"other GPUs, it went alone in {figures['alone with peers']} of "
        f"{figures['gone with peers']}. Missed seeds: {list(misses)}."
    )
    # One of the 1 % may well be in a small sample.
    if len(misses) > (0 if CHOSEN else max(1, judged // 100)):
        raise misses[min(misses)]
    if len(SEEDS) >= 16:
        assert judged > len(SEEDS) / 2
        verdicts = "persistent, so fence", "transient, so redo", "transient, so continue"
        assert all(figures[it] for it in verdicts), figures


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(799, id="a suspect node joins late after a requeue"),
        pytest.param(892, id="the only spare is the faulty GPU, and the data has a spike"),
    ],
)
def test_a_job_with_one_replica_and_a_trial_ban_trains_on_no_wrong_result(seed):
    faulty_world(seed).run()


def test_spiky_data_costs_no_gpu_and_little_time_for_all_seeds():
    figures = Counter()
    waste = 0.0
    for seed in SEEDS:
        world = healthy_world(seed)
        figures += world.run()
        figures["spikes"] += len(world.job.spikes)
        waste = max(waste, world.oracle.waste)
    print(
        f"\nNone of {len(SEEDS)} healthy jobs lost a GPU. Of their {figures['spikes']} bad "
        f"batches, {figures['transient, so continue']} were normal in a rerun. Reruns cost the "
        f"{figures['long runs']} long runs without a policy at most {waste:.3%} of their time."
    )
    if len(SEEDS) >= 16:
        assert figures["long runs"]
        diagnoses = "correct", "transient", "undecided"
        assert all(figures[f"{it}, so continue"] for it in diagnoses), figures


HIDDEN_STATES = "seeded", "unseeded", "layout"


def test_spikes_that_vanish_with_hidden_state_cost_no_gpu():
    figures = Counter()
    for seed in SEEDS:
        world = healthy_world(seed)
        world.job.hidden_state = HIDDEN_STATES[seed % 3]
        world.job.policy = world.job.policy or "continue"
        world.job.steps = min(world.job.steps, sorted(world.job.spikes)[:12][-1])
        figures += world.run()
        blamed = [error for error in world.journal.of(ErrorCountedEntry) if error.gpus]
        assert world.job.hidden_state == "layout" or not blamed, seed
    assert figures["undecided, so continue"] or CHOSEN


def test_a_gpu_that_is_always_wrong_is_removed_although_no_control_passes():
    for seed in SEEDS:
        world = faulty_world(seed, rate=1.0)
        world.job.hidden_state = HIDDEN_STATES[seed % 2]
        world.run()
        assert any(error.gpus for error in world.journal.of(ErrorCountedEntry)), seed
        assert not str(world.oracle.miss).startswith("the faulty GPU"), world.oracle.miss
