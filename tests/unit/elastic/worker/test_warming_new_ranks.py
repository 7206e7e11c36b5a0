"""A new rank warms up before it starts, and another process takes over if that fails."""

from unittest.mock import Mock

import pytest

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.protocol.messages import (
    Adopt,
    GuestsRefused,
    InPlaceFailed,
    Left,
    Origin,
    PhaseDone,
    Quiesce,
    Quiesced,
    RecoveryPhase,
    Relaunch,
    ScriptRaised,
    SnapshotInterval,
    StepDone,
)
from everstep.elastic.protocol.topology import Member
from everstep.elastic.worker.restarts import (
    KillRank,
    RankEnded,
    Restarts,
    StartRank,
    StartWarmUp,
    Tick,
)
from everstep.health.events import DeviceId

ME = Member(DeviceId(0, 0), 1)


def plan(generation, member=ME, *, is_in_place=False, guest=None, saves_first=False, took=0):
    megatron = Mock(command=None, stage_seconds=100.0, saves_first=saves_first, start_seconds=took)
    fields = {"is_in_place": is_in_place, "resume_step": 5, "placement": [(Mock(), member)]}
    return Adopt(
        Mock(
            generation=generation,
            megatron=megatron,
            guest_of=lambda _: guest,
            pending_rerun=None,
            **fields,
        )
    )


def new_worker(member=ME):
    return Restarts(member, HealthConfig(), may_stay=True, warm_up_seconds=600)


def kinds(effects):
    return [type(effect) for effect in effects]


def restart(worker):
    """Kill the worker's rank, and return what it does for the next plan."""
    worker.handle(Quiesce(2, True, (), "a failure"), 700)
    worker.handle(RankEnded(), 701)
    return kinds(worker.handle(plan(2), 702))


@pytest.fixture
def warming():
    worker = new_worker()
    assert kinds(worker.handle(plan(1), 0)) == [StartWarmUp]
    return worker


def test_rank_starts_after_its_warm_up_and_counts_as_new(warming):
    assert warming.handle(Tick(), 599) == [] and warming.needs_store
    assert kinds(warming.handle(Left(), 599)) == [StartRank]
    started, _ = warming.handle(PhaseDone(1, ME, RecoveryPhase.RESUME, 0), 600)
    assert started.origin is Origin.NEW


@pytest.mark.parametrize(
    ("events", "why"),
    [
        ([Left("the script runs curl"), RankEnded()], "runs curl"),
        ([RankEnded("SIGKILL", by_sigkill=True)], "it crashed: SIGKILL"),
        ([Tick(), RankEnded()], "it did not warm up within"),
    ],
)
def test_failed_warm_up_is_followed_by_a_plain_start_and_blames_no_gpu(warming, events, why):
    assert not warming.is_failure(events[-1])
    effects = [effect for event in events for effect in warming.handle(event, 600)]
    assert [it for it in kinds(effects) if it is not KillRank] == [StartRank]
    assert why in warming.why_cold and warming.needs_store
    warming.handle(Mock(StepDone, step=5), 601)
    assert not warming.why_cold


def test_error_after_a_warm_up_is_not_yet_the_scripts(warming):
    warming.handle(Left(), 1)
    effects = warming.handle(ScriptRaised(1, ME, 5, "KeyError", ""), 2)
    assert kinds(effects) == [InPlaceFailed, KillRank]
    assert restart(warming) == [StartRank]


@pytest.mark.parametrize(
    "report",
    [
        ScriptRaised(1, ME, 5, "", "", relaunch=Relaunch("its flags differ")),
        GuestsRefused(1, ME, "a layer is unknown"),
        SnapshotInterval(1, ME, 5, 1.0, "the script has its own state"),
    ],
)
def test_what_any_start_may_find_reaches_the_controller(warming, report):
    warming.handle(Left(), 1)
    assert warming.handle(report, 2) == [report]


@pytest.mark.parametrize("has_trained", [True, False])
def test_recovery_starts_plainly_and_knows_whether_the_warm_up_has_worked(warming, has_trained):
    warming.handle(Left(), 1)
    if has_trained:
        warming.handle(Mock(StepDone, step=5), 2)
    assert restart(warming) == [StartRank]
    assert bool(warming.why_cold) != has_trained


def test_order_to_stop_ends_a_warm_up(warming):
    assert warming.handle(Quiesce(2, True, (), "a failure"), 1) == [KillRank()]
    assert kinds(warming.handle(RankEnded(), 2)) == [Quiesced]
    assert kinds(warming.handle(plan(2), 3)) == [StartRank] and warming.why_cold


@pytest.mark.parametrize(
    "options", [{"is_in_place": True}, {"guest": 1}, {"saves_first": True}, {"took": 90}]
)
def test_only_a_full_replica_at_the_jobs_start_warms_up(options):
    assert kinds(new_worker().handle(plan(1, **options), 0)) == [StartRank]


def test_successor_of_a_failed_worker_starts_plainly():
    successor = Member(ME.device, 2)
    assert kinds(new_worker(successor).handle(plan(2, successor), 0)) == [StartRank]
