"""All invariants of Megatron's loop also hold if only some steps get a snapshot.

``make test`` plays 40 seeds, ``make chaos`` 2,000. EVERSTEP_SIM_SEEDS sets another number,
EVERSTEP_SIM_SEED plays one alone.
"""

import os

from guest_world import GuestWorld
from in_place_world import InPlaceWorld
from megatron_world import MegatronWorld
from outage_run import OutageRun
from scaling_world import ScaledMegatronWorld
from spike_world import SpikeWorld
from update_world import UpdateWorld

from everstep.elastic.controller.megatron.snapshot_requests import SnapshotRequests

CHOSEN = os.environ.get("EVERSTEP_SIM_SEED")
SEEDS = [int(CHOSEN)] if CHOSEN else range(int(os.environ.get("EVERSTEP_SIM_SEEDS", "40")))
RARE_SEEDS = 394, 1850
"""An XID coincides with an injected kill, and a job halts while storage and all nodes are away."""
WORLDS = MegatronWorld, InPlaceWorld, GuestWorld, SpikeWorld, UpdateWorld, ScaledMegatronWorld


def seeds_with_intervals(monkeypatch):
    for seed in SEEDS if CHOSEN else sorted({*SEEDS, *RARE_SEEDS}):
        monkeypatch.setattr(MegatronWorld, "snapshot_interval", 2 + seed % 5)
        yield seed


def test_all_invariants_hold_for_all_seeds(monkeypatch):
    reasons = []
    for seed in seeds_with_intervals(monkeypatch):
        world = WORLDS[seed % len(WORLDS)](seed)
        world.run()
        reasons += (plan.reason for plan in world.oracle.plans.values())
    assert len(SEEDS) < 40 or any("training had got past" in reason for reason in reasons)


def test_no_state_is_lost_in_outages_and_terminations_for_all_seeds(monkeypatch):
    urgent = []

    def ask(requests, reason, *, is_urgent=False, plain=SnapshotRequests._ask):
        urgent.append(is_urgent)
        return plain(requests, reason, is_urgent=is_urgent)

    monkeypatch.setattr(SnapshotRequests, "_ask", ask)
    for seed in seeds_with_intervals(monkeypatch):
        OutageRun(seed, "test_spaced_snapshots.py").run()
    assert len(SEEDS) < 40 or any(urgent)
