"""Planted bugs that throw trained state away, or repeat a failure. Runs with outages find each."""

from dataclasses import replace
from unittest.mock import patch

from msgspec import structs
from outage_faults import OutageInjector as Faults
from outage_run import OutageRun
from repeated_errors import CrashingScript
from sim_save import Outage
from violations import first_violation

from everstep.elastic.agent.agent import Agent
from everstep.elastic.agent.snapshot_keeper import SnapshotKeeper
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.controller.hooked_job import HookedJob
from everstep.elastic.controller.policy import restrictions
from everstep.elastic.controller.policy.evidence import FailureEvidence
from everstep.elastic.controller.policy.history import History
from everstep.elastic.controller.snapshots.snapshot_search import SnapshotSearch
from everstep.elastic.controller.snapshots.snapshot_writes import SnapshotWrites
from everstep.elastic.controller.snapshots.terminations import Terminations
from everstep.elastic.controller.state.saves import Saves
from everstep.elastic.controller.workers.quiescence import Quiescence
from everstep.elastic.leader.save_location import SaveLocation
from everstep.elastic.leader.term import Term


def violation(since=0):
    return first_violation(since, seeds=250, world=OutageRun)[0]


def violation_with(monkeypatch, *faults, script=""):
    """Find a rare bug sooner, in runs whose bursts are all these faults. Then take the bug out,
    since no other test shows that such a run passes without it."""
    seeds = []

    def run_of(seed):
        seeds.append(seed)
        return OutageRun(seed)

    with (
        patch.object(Faults, "_burst", lambda injector: [fault(injector) for fault in faults]),
        patch.object(Faults, "_hinder", lambda _: None),
        patch.object(CrashingScript, "TROUBLES", (script,)),
    ):
        found = first_violation(seeds=250, world=run_of)[0]
        monkeypatch.undo()
        OutageRun(seeds[-1]).run()
    return found


# Slow is not dead.


def test_half_a_second_to_answer_a_slow_leader_is_found(monkeypatch):
    draw_config = OutageRun._draw_config

    def impatient(run, rng):
        health = HealthConfig(agent_timeout_seconds=0.5)
        return draw_config(run, rng).model_copy(update={"health": health})

    monkeypatch.setattr(OutageRun, "_draw_config", impatient)
    monkeypatch.setattr(Term, "_lag", lambda _: 0.0)
    monkeypatch.setattr(Quiescence, "excuse_majority", lambda *_: [])
    assert "is dropped, but is only slow" in violation()


def test_snapshots_that_are_freed_with_the_registration_are_found(monkeypatch):
    snapshots_for = Agent._snapshots_for

    async def new_ones(agent, spec):
        if agent._snapshots is not None:
            agent._snapshots.server.close()
        agent._snapshots = None
        return await snapshots_for(agent, spec)

    monkeypatch.setattr(Agent, "_snapshots_for", new_ones)
    assert "on living nodes" in violation()


def test_a_job_that_does_not_wait_for_nodes_to_rejoin_is_found(monkeypatch):
    monkeypatch.setattr(SnapshotSearch, "_await_nodes", lambda *_: None)
    assert "was committed on living nodes" in violation(since=125)


def test_a_leader_that_knows_only_reported_checkpoints_is_found(monkeypatch):
    read = SaveLocation._read
    monkeypatch.setattr(SaveLocation, "_read", lambda save: replace(read(save), checkpoints=()))
    assert "was intact in a checkpoint" in violation_with(
        monkeypatch, Faults._slow_agents, Faults._evict
    )


# Unreadable is not damaged.


def test_a_read_error_that_counts_as_damage_is_found(monkeypatch):
    refuse_checkpoint = HookedJob.refuse_checkpoint

    def as_damaged(job, refused, now):
        return refuse_checkpoint(job, structs.replace(refused, is_damaged=True), now)

    monkeypatch.setattr(HookedJob, "refuse_checkpoint", as_damaged)
    assert "was intact in a" in violation()


def test_a_return_to_the_initial_weights_is_found(monkeypatch):
    monkeypatch.setattr(Saves, "has_saved", False)
    found = violation_with(monkeypatch, Faults._damage_checkpoint, Faults._lose_nodes)
    assert "a run that has saved starts anew" in found


# Every ending saves.


def test_a_job_that_trains_on_through_its_notice_is_found(monkeypatch):
    monkeypatch.setattr(Terminations, "nodes", frozenset())
    assert "on living nodes" in violation_with(monkeypatch, Faults._uninstall)


def test_agents_that_save_only_when_a_leader_asks_are_found(monkeypatch):
    async def save_nothing(keeper):
        return False

    monkeypatch.setattr(SnapshotKeeper, "save", save_nothing)
    assert "on living nodes" in violation(since=52)


def test_agents_that_rely_on_a_slow_writer_are_found(monkeypatch):
    def slow_writer(injector):
        first = injector._world.agents[0].process
        injector._due = [("writing", 1, lambda: injector._slow(first, 60.0))]

    monkeypatch.setattr(SnapshotKeeper, "_write_backups", lambda *_: None)
    monkeypatch.setattr("everstep.elastic.snapshots.notice_period.BACKUP_SECONDS", 3600.0)
    assert "on living nodes" in violation_with(monkeypatch, slow_writer, Faults._cancel)


def test_a_snapshot_write_that_is_not_retried_is_found(monkeypatch):
    def full_disk(injector):
        injector._world.save.fail(Outage.FULL, 200.0)

    monkeypatch.setattr(SnapshotWrites, "will_retry", lambda *_: False)
    assert "on living nodes" in violation_with(monkeypatch, full_disk, script="even to save")


# Errors that repeat.


def test_forgetting_the_layout_that_ran_out_of_memory_is_found(monkeypatch):
    monkeypatch.setattr(restrictions, "_without_features", lambda situation, *_: situation)
    assert "fails a third time for the same reason" in violation()


def test_a_crash_that_is_retried_for_ever_is_found(monkeypatch):
    monkeypatch.setattr(History, "keeps_failing", False)
    assert "fails a third time for the same reason" in violation()


def test_a_gpu_that_is_blamed_for_the_script_is_found(monkeypatch):
    monkeypatch.setattr(FailureEvidence, "is_excused", lambda *_: False)
    monkeypatch.setattr(History, "alike", [])
    # A quarantine takes three crashes, and the third would be found first.
    monkeypatch.setattr(CrashingScript, "reported", lambda *_: None)
    assert "is quarantined for an error of the script" in violation_with(
        monkeypatch, script="crash"
    )
