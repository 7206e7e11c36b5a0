"""Leases that the store ends early cost a job nothing, and a lost node is dropped no later for it.

These jobs have no other faults. `test_recovery_simulation` mixes this one with all the others.
"""

import math
import os

import pytest
from clock import Clock, Violation
from random_faults import Kind, SimFault
from store_port import JOB
from world import World

from everstep.elastic.leader.election import _EarlierClaim
from everstep.elastic.leader.roll_call import RollCall
from everstep.elastic.protocol.keys import agent_key, permit_key
from everstep.elastic.protocol.messages import AgentRecord

CHOSEN = os.environ.get("EVERSTEP_SIM_SEED")
SEEDS = [int(CHOSEN)] if CHOSEN else range(int(os.environ.get("EVERSTEP_SIM_SEEDS", "24")))
ROUND_TRIPS_SECONDS = 1.0
"""The most that the simulated store takes to pass on a deletion, and to carry out two writes."""


class CalmWorld(World):
    """A job with a sound script, and only the given faults. `deleted` has the time of each key."""

    def __init__(self, seed, *faults):
        super().__init__(seed)
        self.injector._faults, self.script.trouble = list(faults), ""
        self.injector._pick = lambda agents, _: agents[0]
        self.deleted = {}

    def new_clock(self, seed):
        return Clock(seed, "test_lease_simulation.py")

    def _observe(self, process, change, before):
        if change.value is None:
            self.deleted.setdefault(change.key, self.clock.now)
        super()._observe(process, change, before)


def play_early_ends(seed):
    """End all leases, or some, twice. Check that no agent, worker or plan was replaced."""
    faults = (SimFault("computing", at, Kind.EARLY_LEASES, 1 + seed % 2, 0.1, 0.0) for at in (1, 5))
    world = CalmWorld(seed, *faults)
    ended = world.run()
    failures = [entry for entry in world.oracle.journaled if entry[0] == "failure"]
    lives = {agent.life for agent in world.agents.values()}
    costs = ended.outcome, ended.generations, failures, lives
    world.clock.check(costs == ("completed", 1, [], {1}), "it has cost something: %s", costs)
    return world


def test_leases_that_end_early_cost_nothing_for_all_seeds():
    worlds = [play_early_ends(seed) for seed in SEEDS]
    if not CHOSEN:
        assert sum(agent_key(JOB, 0) in world.deleted for world in worlds) > len(worlds) / 2
        assert {world.oracle.leaders > 1 for world in worlds} == {False, True}


def delay_of_drop(seed):
    """Stop an agent, and return the time from the end of its lease to its drop."""
    world = CalmWorld(seed, SimFault("computing", 2, Kind.AGENT_STOP, 1, 0.0, 8.0))
    world.run()
    return world.deleted.get(permit_key(JOB, 0, 1), math.inf) - world.deleted[agent_key(JOB, 0)]


def test_a_silent_node_is_dropped_as_soon_as_its_lease_ends_for_all_seeds():
    assert [seed for seed in SEEDS if delay_of_drop(seed) > ROUND_TRIPS_SECONDS] == []


def test_a_node_that_answers_but_cannot_reach_the_store_is_dropped_after_another_lease():
    world = CalmWorld(3, SimFault("computing", 0, Kind.AGENT_CUT, 1, 0.0, 20.0))
    world.run()
    delay = world.deleted[permit_key(JOB, 0, 1)] - world.deleted[agent_key(JOB, 0)]
    assert 1 <= delay / world.agent_health.lease_seconds < 3


def test_a_successor_opens_the_files_only_when_a_deaf_leader_has_stopped_writing(monkeypatch):
    def overlap(seed):
        """Return for how long the first leader may still write when the second opens the files."""
        world = CalmWorld(seed)
        found = []

        def depose():
            (host,) = (each for each in world.candidates if each.term is not None)
            leadership = host.term._leadership
            until = leadership._claimed_at + leadership._claim_seconds - host.clocks.monotonic()
            world.store.cut_off(host.process)
            world.store._end_early(leadership.lease.lease)
            found.append(world.clock.now + until)

        world.clock.after(7.0, depose)
        world.run()
        opened = [at for at, text, _ in world.clock.lines if "leads from" in text]
        return found[0] - opened[1] if len(opened) > 1 else -math.inf

    async def hurry(*_):
        pass

    assert max(map(overlap, range(6))) <= 0.0
    monkeypatch.setattr(_EarlierClaim, "outwait", hurry)
    assert max(map(overlap, range(6))) > 0.0


@pytest.mark.parametrize("bug", ["asks nobody", "takes over at once"])
def test_the_simulation_notices_a_leader_that_drops_live_agents(bug, monkeypatch):
    async def read_at_once(roll):
        return await roll._store.get_prefix(f"/everstep/{JOB}/")

    if bug == "asks nobody":
        monkeypatch.setattr(RollCall, "answers", lambda *_: False)
    else:
        monkeypatch.setattr(RollCall, "read_job", read_at_once)
    with pytest.raises(Violation):
        for seed in range(100):
            play_early_ends(seed)


def test_the_simulation_notices_an_agent_that_returns_after_its_drop(monkeypatch):
    world = CalmWorld(3, SimFault("computing", 0, Kind.AGENT_STOP, 1, 0.0, 6.0))
    create = world.store.create

    def unguarded(process, key, value, lease=None, guard=None):
        return create(process, key, value, lease, None if isinstance(value, AgentRecord) else guard)

    monkeypatch.setattr(world.store, "create", unguarded)
    with pytest.raises(Violation, match="is back after its drop"):
        world.run()
