"""A worker keeps its rank's process if it can, and replaces it in time."""

from unittest.mock import Mock

import pytest

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.messages import (
    Adopt,
    Anomaly,
    ConnectionLost,
    FaultFired,
    GpuDraining,
    HandlesSigterm,
    InPlaceFailed,
    Left,
    Origin,
    PhaseDone,
    Quiesce,
    Quiesced,
    RecoveryPhase,
    ScriptRaised,
    StepDone,
    StorageHolds,
    WarmedUp,
    WarmSpares,
    WorkerHeartbeat,
)
from everstep.elastic.protocol.topology import Member
from everstep.elastic.worker.restarts import (
    KillRank,
    RankEnded,
    Restarts,
    RestAsSpare,
    StartRank,
    StartWarmUp,
    StopRank,
    Tick,
)
from everstep.health.events import DeviceId

ME = Member(DeviceId(0, 0), 1)
PAUSED = Quiesced(1, ME, 0.0)


def plan(generation, *, in_place=True, member=ME):
    megatron_part = Mock(command=None, stage_seconds=100.0)
    fields = {"is_in_place": in_place, "resume_step": 5, "placement": [(None, member)]}
    return Adopt(Mock(generation=generation, megatron=megatron_part, **fields))


def stop(generation=2, *, urgent=True, in_place=True, **kwargs):
    return Quiesce(generation, urgent, (), "a failure", in_place=in_place, **kwargs)


def started(first=None, **options):
    worker = Restarts(ME, HealthConfig(), may_stay=True, **options)
    worker.handle(first or plan(1, in_place=False), 0)
    return worker


def kinds(effects):
    return [type(effect) for effect in effects]


@pytest.fixture
def worker():
    worker = started()
    worker.handle(PhaseDone(1, ME, RecoveryPhase.RESUME, 0), 0)
    return worker


@pytest.fixture
def spare():
    spare = started(plan(1, member=None))
    assert spare.handle(WarmSpares(1, (ME,), 200), 0) == [StartWarmUp(None)]
    return spare


def test_the_worker_answers_once_its_rank_rests_and_keeps_the_store_until_the_plan(worker):
    assert worker.handle(stop(), 1) == [StopRank(stop())]
    assert worker.handle(WorkerHeartbeat(Mock()), 2) == []
    assert worker.handle(Left(), 3) == [Quiesced(2, ME, 3, Origin.KEPT)]
    assert worker.needs_store
    assert worker.handle(plan(2, member=None), 4) == [RestAsSpare()]
    assert not worker.needs_store


def test_a_second_failure_reaches_the_rank_but_does_not_extend_its_30_seconds(worker):
    worker.handle(stop(), 0)
    assert worker.handle(stop(3), 20) == [StopRank(stop(3))]
    assert [worker.handle(Tick(), now) for now in (29, 30)] == [[], [KillRank(may_hang=True)]]
    assert worker.handle(Left(), 30) == []
    (answer,) = worker.handle(RankEnded(), 31)
    assert (answer.generation, answer.origin) == (3, Origin.NEW)
    assert "abort within 30" in answer.why_new and answer.is_late


@pytest.mark.parametrize(
    ("reports", "is_busy"), [([], False), ([True], True), ([True, False], False)]
)
def test_the_gpu_of_a_late_rank_is_busy_only_if_it_last_said_so(worker, reports, is_busy):
    worker.handle(stop(), 0)
    for report in reports:
        assert worker.handle(GpuDraining(report), 1) == []
    worker.handle(Tick(), 30)
    (answer,) = worker.handle(RankEnded(), 31)
    assert answer.is_late and answer.is_gpu_busy == is_busy


@pytest.mark.parametrize("quiesce", [0.5, 6, 45, 120, 3600])
@pytest.mark.parametrize("collective", [0.1, 30, 600])
def test_the_worker_gives_up_before_the_controller_does(quiesce, collective):
    health = HealthConfig(quiesce_timeout_seconds=quiesce, collective_timeout_seconds=collective)
    pause_seconds = Restarts(ME, health, may_stay=True).pause_seconds
    assert health.leave_seconds < quiesce
    assert pause_seconds + health.leave_seconds < health.pause_timeout_seconds


@pytest.mark.parametrize("order", [stop(in_place=False), stop(replaced=(ME,))])
def test_a_rank_that_may_not_stay_is_killed_at_once(worker, order):
    assert worker.handle(order, 0) == [KillRank()]


def test_a_process_that_is_still_importing_is_killed_with_its_store():
    worker = started()
    assert (worker.handle(stop(), 0), worker.needs_store) == ([KillRank()], False)


def test_a_rank_may_pause_before_its_worker_has_the_order(worker):
    assert worker.handle(PAUSED, 0) == []
    assert kinds(worker.handle(stop(urgent=False), 1)) == [StopRank]
    assert worker.deadline == 31


def test_only_a_kill_or_an_injected_fault_fails_the_worker_of_a_leaving_rank(worker):
    assert worker.is_failure(RankEnded())
    worker.handle(stop(), 0)
    assert not worker.is_failure(RankEnded())
    assert worker.is_failure(RankEnded(by_sigkill=True))
    worker.handle(FaultFired(1, ME, 5, "forward", 0), 0)
    assert worker.is_failure(RankEnded())


def test_each_phase_of_an_attempt_has_its_own_deadline():
    worker = started(plan(1))
    worker.handle(PhaseDone(1, ME, RecoveryPhase.REBUILD, 90), 90)
    assert worker.handle(Tick(), 189) == []
    assert kinds(worker.handle(Tick(), 190)) == [InPlaceFailed, KillRank]


@pytest.mark.parametrize(("step", "result"), [(4, [InPlaceFailed, KillRank]), (5, [ScriptRaised])])
def test_an_error_is_the_scripts_only_after_a_new_step_is_committed(step, result):
    worker = started(plan(1))
    worker.handle(Mock(StepDone, step=step), 0)
    assert kinds(worker.handle(ScriptRaised(1, ME, 6, "KeyError", ""), 0)) == result


def test_a_warm_spare_takes_its_rank_in_the_same_process(spare):
    assert spare.handle(Left(), 50) == [WarmedUp(1, ME, "", 50)]
    assert spare.handle(stop(), 60)[0].origin is Origin.WARM_SPARE
    assert kinds(spare.handle(plan(2), 61)) == [StartRank]


@pytest.mark.parametrize("end", [Tick(), Left("it raised"), RankEnded("killed", by_sigkill=True)])
def test_a_failed_warm_up_leaves_a_cold_spare(spare, end):
    assert not spare.is_failure(RankEnded(by_sigkill=True))
    assert spare.handle(end, 200)[0].why_not
    spare.handle(RankEnded(), 200)
    assert spare.handle(stop(), 201)[0].origin is Origin.NEW


def test_a_warm_up_whose_order_overtakes_its_plan_begins_with_that_plan():
    worker = Restarts(ME, HealthConfig(), may_stay=True)
    assert worker.handle(WarmSpares(2, (ME,), 200), 0) == []
    assert worker.handle(plan(2, member=None), 1) == [StartWarmUp(None)]


def test_a_warm_up_delays_no_recovery(spare):
    assert kinds(spare.handle(stop(), 1)) == [Quiesced]
    assert spare.handle(plan(2), 2) == [KillRank()]
    assert kinds(spare.handle(RankEnded(), 3)) == [StartRank]


def test_a_plan_with_new_processes_ends_a_warm_spare_even_if_it_arrives_late(spare):
    spare.handle(Left(), 1)
    spare.handle(stop(3), 2)
    assert spare.handle(plan(2, in_place=False, member=None), 3) == [KillRank()]


def test_a_failure_shortens_the_time_that_a_command_has_after_sigterm():
    worker = started(grace_seconds=30)
    assert kinds(worker.handle(stop(2, urgent=False, in_place=False), 0)) == [StopRank]
    assert kinds(worker.handle(stop(3, in_place=False), 10)) == [StopRank]
    assert [worker.handle(Tick(), now) for now in (39, 40)] == [[], [KillRank(may_hang=True)]]


@pytest.mark.parametrize(
    ("kind", "rerun", "skipped", "spike_since", "passed_on"),
    [
        (AnomalyKind.SPIKE, None, (), 5, InPlaceFailed),
        (AnomalyKind.SPIKE, Mock(step=5), (), 5, Anomaly),
        (AnomalyKind.SPIKE, Mock(step=4), (), 5, Anomaly),
        (AnomalyKind.NAN, None, (4,), 5, Anomaly),
        (AnomalyKind.SPIKE, None, (), 3, Anomaly),
        (AnomalyKind.WEIGHTS, Mock(step=5), (4,), 3, InPlaceFailed),
    ],
)
def test_only_an_unexpected_anomaly_fails_an_attempt(kind, rerun, skipped, spike_since, passed_on):
    order = plan(2)
    order.plan.configure_mock(pending_rerun=rerun, skips=skipped.__contains__)
    found = kind, Diagnosis.CORRECT, Remedy.ROLLBACK, (), "it rose", 0, 0, spike_since
    assert kinds(started(order).handle(Anomaly(2, ME, 5, 0, *found), 1))[0] is passed_on


def test_the_answer_says_that_a_rank_only_avoided_cleanup_code(worker):
    worker.handle(stop(), 1)
    assert worker.handle(Left("of a `finally`", is_by_choice=True), 1) == [KillRank()]
    (answer,) = worker.handle(RankEnded(), 1)
    assert (answer.why_new, answer.is_by_choice) == ("of a `finally`", True)


def test_an_abort_after_a_network_error_is_a_lost_connection_and_no_failure(worker):
    ended = RankEnded("NCCL Error 6", by_network=True)
    assert not worker.is_failure(ended)
    assert worker.handle(ended, 1) == [ConnectionLost(1, ME, "NCCL Error 6")]
    (answer,) = worker.handle(stop(), 2)
    assert (answer.origin, answer.is_by_choice) == (Origin.NEW, True)


def test_rank_that_is_killed_for_a_hang_of_the_job_dumps_its_stacks(worker):
    assert worker.handle(stop(in_place=False, abort_all=True), 1) == [KillRank(may_hang=True)]


def test_all_ranks_of_a_failed_start_in_place_dump_their_stacks():
    worker = Restarts(ME, HealthConfig(), may_stay=True)
    worker.handle(plan(2), 0)
    assert worker.handle(stop(3, in_place=False), 1) == [KillRank(may_hang=True)]


def test_sigterm_kills_a_rank_without_a_handler_at_once(worker):
    assert worker.handle(stop(in_place=False, after_sigterm=True), 1) == [KillRank()]


@pytest.mark.parametrize(("end", "now"), [(PAUSED, 2), (Tick(), 11)])
def test_a_handler_of_sigterm_gets_a_limited_time(worker, end, now):
    worker.handle(HandlesSigterm(), 0)
    assert kinds(worker.handle(stop(in_place=False, after_sigterm=True), 1)) == [StopRank]
    assert not worker.is_failure(RankEnded("SIGTERM"))
    assert worker.handle(end, now) == [KillRank(may_hang=end == Tick())]


def test_hung_storage_extends_a_pause_and_a_start_in_place(worker):
    worker.handle(stop(urgent=False), 0)
    starting = started(plan(1))
    for each in worker, starting:
        deadline = each.deadline
        each.handle(StorageHolds(), 50)
        assert each.deadline == deadline + 50


def test_rank_that_storage_keeps_from_leaving_is_replaced_without_blame(worker):
    worker.handle(stop(), 0)
    worker.handle(GpuDraining(is_busy=True), 1)
    worker.handle(StorageHolds(), 20)
    assert worker.handle(Tick(), 30) == [KillRank(may_hang=True)]
    (answer,) = worker.handle(RankEnded(), 31)
    assert answer.is_by_choice and not answer.is_gpu_busy
