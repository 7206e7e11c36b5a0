"""All invariants also hold if only some steps get a snapshot, with or without local copies.

CI plays 40 seeds, ``make chaos`` 2,000. EVERSTEP_SIM_SEEDS sets another number,
EVERSTEP_SIM_SEED plays one alone.
"""

import os
from dataclasses import replace

import pytest
from guest_world import GuestWorld
from in_place_world import InPlaceWorld
from outage_faults import NOTICE_SECONDS, OutageInjector
from outage_run import OutageRun
from outage_world import OutageWorld, PacedRank
from random_faults import Kind, SimFault
from scaling_world import ScaledWorld
from sim_ranks import SimRank
from spike_world import SpikeWorld
from update_world import UpdateWorld
from world import NO_SAVES, World

from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.base.phases import Phase
from everstep.elastic.controller.snapshots.snapshot_requests import SnapshotRequests
from everstep.elastic.snapshots.commits import LOCAL_SLOTS, Commits
from everstep.elastic.snapshots.pace import Pace
from everstep.health.events import DeviceId

CHOSEN = os.environ.get("EVERSTEP_SIM_SEED")
SEEDS = [int(CHOSEN)] if CHOSEN else range(int(os.environ.get("EVERSTEP_SIM_SEEDS", "40")))
RARE_SEEDS = 394, 1850
"""An XID coincides with an injected kill, and a job halts while storage and all nodes are away."""
WORLDS = World, InPlaceWorld, GuestWorld, SpikeWorld, UpdateWorld, ScaledWorld


@pytest.fixture(params=[False, True], ids=["alone", "with local copies"])
def has_local_copies(request, monkeypatch):
    monkeypatch.setattr(World, "has_local_copies", request.param)
    return request.param


def seeds_with_intervals(monkeypatch):
    for seed in SEEDS if CHOSEN else sorted({*SEEDS, *RARE_SEEDS}):
        monkeypatch.setattr(World, "snapshot_interval", 2 + seed % 5)
        yield seed


def test_all_invariants_hold_for_all_seeds(monkeypatch, has_local_copies):
    reasons = []
    for seed in seeds_with_intervals(monkeypatch):
        world = WORLDS[seed % len(WORLDS)](seed)
        world.run()
        reasons += (plan.reason for plan in world.oracle.plans.values())
    assert len(SEEDS) < 40 or any("training had got past" in reason for reason in reasons)


def test_no_state_is_lost_in_outages_and_terminations_for_all_seeds(monkeypatch, has_local_copies):
    urgent = []

    def ask(requests, reason, *, is_urgent=False, plain=SnapshotRequests._ask):
        urgent.append(is_urgent)
        return plain(requests, reason, is_urgent=is_urgent)

    monkeypatch.setattr(SnapshotRequests, "_ask", ask)
    for seed in seeds_with_intervals(monkeypatch):
        OutageRun(seed, "test_spaced_snapshots.py").run()
    assert len(SEEDS) < 40 or any(urgent)


class RareBackups(World):
    """Three nodes without --save, which back up only their first steps."""

    grids = ((1, 1, 3, 1, 1),)
    snapshot_interval, has_local_copies = 100, True

    def draw_shape(self):
        return replace(super().draw_shape(), steps=16).with_megatron(fewest_replicas=1)

    def draw_devices(self):
        return tuple(DeviceId(node, 0) for node in range(3))

    def draw_checkpoints(self):
        return NO_SAVES


@pytest.mark.parametrize(
    ("kind", "resume_steps"),
    [(Kind.KILL, range(10, 13)), (Kind.AGENT_KILL, range(1, 5))],
    ids=["a rank", "a node"],
)
def test_a_dead_rank_repeats_two_steps_at_most_and_a_lost_node_finds_the_backup(kind, resume_steps):
    for seed in range(10):
        world = RareBackups(seed)
        world.script.trouble = ""
        world.injector._faults = [SimFault("computing", 12, kind, 1, 0.0, 5.0)]
        world.run()
        _, recovery, *_ = world.oracle.plans.values()
        assert recovery.megatron.holders and recovery.resume_step in resume_steps, seed


def test_the_backup_outlasts_a_second_failure_just_after_a_local_copy_was_loaded():
    loaded_twice = 0
    for seed in range(6):
        world = RareBackups(seed)
        world.script.trouble = ""
        triggers = ("computing", 12), (Phase.RUNNING, 2)
        world.injector._faults = [SimFault(*it, Kind.KILL, 1, 0.0, 5.0) for it in triggers]
        world.run()
        _, first, second, *_ = (plan.megatron for plan in world.oracle.plans.values())
        if second.restore == first.restore:
            loaded_twice += 1
            assert first.fallback is not None and second.fallback == first.fallback, seed
    assert loaded_twice


class SavesAmongRareBackups(RareBackups):
    def draw_checkpoints(self):
        return CheckpointConfig(location="/save", every_steps=9, every_seconds=None)


def test_a_local_copy_after_a_checkpoint_is_not_committed_without_a_backup(monkeypatch):
    def take_slot(commits, step, most, plain=Commits.take_slot):
        # No buffer is free around the save of step 8, until step 11 gets a local copy.
        is_busy = 5 < step < (11 if commits._numbers == LOCAL_SLOTS else 12)
        return None if is_busy else plain(commits, step, most)

    def report(rank, committed, *, is_saved=False, plain=SimRank._report):
        if rank.plan.generation == 2 and rank._unreported:
            reported.append(committed)
        plain(rank, committed, is_saved=is_saved)

    monkeypatch.setattr(Commits, "take_slot", take_slot)
    monkeypatch.setattr(SimRank, "_report", report)
    went_back = 0
    for seed in range(6):
        reported = []
        world = SavesAmongRareBackups(seed)
        world.script.trouble = ""
        world.injector._faults = [
            SimFault("computing", 13, Kind.KILL, 1, 0.0, 5.0),
            SimFault(Phase.RUNNING, 2, Kind.AGENT_KILL, 1, 0.0, 5.0),
        ]
        world.run()
        _, first, *later = world.oracle.plans.values()
        is_alone = first.resume_step == 12 and first.megatron.fallback is None
        # The lost node may have been idle.
        for second in later[:1]:
            assert max(reported, default=-1) < second.resume_step, seed
            went_back += is_alone and second.resume_step == 9
    assert went_back


@pytest.mark.parametrize("has_store", [True, False], ids=["with a leader", "without etcd"])
@pytest.mark.parametrize("sender", ["_cancel", "_uninstall"], ids=["Slurm", "Kubernetes"])
@pytest.mark.parametrize(("step_seconds", "resume_step"), [(15.0, 6), (2 * NOTICE_SECONDS, 1)])
def test_sigterm_saves_the_running_step_if_it_ends_in_time_and_else_the_committed_one(
    monkeypatch, has_store, sender, step_seconds, resume_step
):
    worlds = []

    class Preemption(OutageInjector):
        def begin(self):
            worlds.append(world := self._world)
            world.script.trouble, world.script.step, world.pace = "", 1, 1.0

        def _end_control_plane(self):
            self._world.is_canceled = True
            if not has_store:
                self._kill_controllers(self._world.candidates)
                self._silence_store(2 * NOTICE_SECONDS)

    def compute(rank, step, plain=PacedRank._compute):
        if step == 5 and len(worlds) == 1:
            if rank.number == 0:
                rank._clock.after(0.0, getattr(worlds[0].injector, sender))
            yield rank._worker.process.sleep(step_seconds)
        yield from plain(rank, step)

    def rare_saves(world):
        return world.config.checkpoint.model_copy(update={"every_steps": 100})

    monkeypatch.setattr("outage_world.OutageInjector", Preemption)
    monkeypatch.setattr(PacedRank, "_compute", compute)
    monkeypatch.setattr(OutageWorld, "draw_checkpoints", rare_saves)
    monkeypatch.setattr(Pace, "shortest_interval", 100)
    for seed in range(3):
        worlds.clear()
        OutageRun(seed, "test_spaced_snapshots.py").run()
        first, *_ = worlds[1].oracle.plans.values()
        # Short steps may follow before the ranks are stopped.
        assert first.resume_step >= resume_step, seed
