"""Requests for other sizes, among all failures and changes of leader that a seed can think of.

EVERSTEP_SIM_SEEDS and EVERSTEP_SIM_SEED are as for the other simulation, of whose seeds these
longer runs play a twentieth for each kind of job.
"""

import os

import pytest
from scaling_world import ScaledGuestWorld, ScaledWorld
from seed_count import SEEDS


@pytest.mark.parametrize("kind", [ScaledWorld, ScaledGuestWorld])
def test_all_invariants_hold_while_a_job_is_scaled(kind, monkeypatch):
    monkeypatch.setattr("everstep.elastic.protocol.plan_history.KEPT_PLANS", 2)
    if chosen := os.environ.get("EVERSTEP_SIM_SEED"):
        kind(int(chosen)).run()
        return
    worlds = [kind(seed) for seed in range(max(10, SEEDS // 20))]
    leaders = sum(world.run().leaders for world in worlds)
    changes = [b - a for w in worlds for a, b in zip(w.sizes, w.sizes[1:], strict=False)]
    assert min(changes) < 0 < max(changes) and leaders > len(worlds)
