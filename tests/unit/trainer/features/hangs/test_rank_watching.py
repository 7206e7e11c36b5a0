"""The heartbeats of a rank."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.protocol.messages import Adopt, Quiesce
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.health.hangs import StackSnapshot, diagnose
from everstep.health.heartbeat import Activity
from everstep.health.liveness import Liveness
from everstep.trainer.features.hangs.watch import RankLog
from everstep.trainer.worker.stand_in import PLACE, StandIn
from everstep.trainer.worker.supervisor import Supervisor

OLD = (Member(DeviceId(0, 0), 1),)
NEW = (Member(DeviceId(0, 1), 1),)


@pytest.fixture
def log():
    log = RankLog(SimpleNamespace(spec=SimpleNamespace(member=OLD[0]), rank=5, guest=None))
    log.begin(Activity.COMPUTING, 7, log.waits_since, generation=1, cold=False)
    return log


def test_all_time_is_a_wait_but_that_for_the_data_loader(log):
    beat = log.heartbeat(log.waits_since + 100)
    assert (beat.waiting_seconds, beat.current.own_seconds) == (pytest.approx(100), 0)
    beat = log.read(lambda: log.heartbeat(log.reads_since + 50))
    assert (beat.current.activity, beat.waiting_seconds) == (Activity.DATA, None)
    assert beat.current.own_seconds == pytest.approx(50)
    assert log.heartbeat(log.waits_since).waiting_seconds == 0


def test_only_the_first_steps_and_evaluations_may_seek(log):
    def may_seek(activity, cold):
        log.begin(activity, 7, log.waits_since, generation=1, cold=cold)
        return log.read(lambda: log.heartbeat(log.reads_since)).current.cold

    assert may_seek(Activity.COMPUTING, cold=True) and may_seek(Activity.VALIDATION, cold=False)
    assert not may_seek(Activity.COMPUTING, cold=False)


def test_a_worker_speaks_for_a_silent_rank_only_while_that_uses_the_cpu(log):
    stand_in = StandIn(1.0, patience=120.0)
    stand_in.heard(log.heartbeat(log.waits_since + 3), 10.0)
    assert stand_in.heartbeat(11.0, cpu_seconds=5.0) is None
    beat = stand_in.heartbeat(12.0, cpu_seconds=6.0)
    assert (beat.waiting_seconds, beat.finished) == (pytest.approx(5), ())
    assert beat.patience_seconds == 120
    where = beat.stack_snapshot
    assert (where.rank, where.is_waiting, where.stack) == (5, True, (PLACE,))
    assert stand_in.heartbeat(13.0, cpu_seconds=6.01) is None


def test_a_worker_whose_killed_rank_takes_long_to_exit_has_no_deadline(monkeypatch):
    config = Mock(megatron=Mock(why_no_hooks=None), parallel=Mock(pipeline=1))
    worker = Supervisor(Mock(), Mock(member=OLD[0], health=HealthConfig(), faults=()), config)
    worker._spec.clock.now, worker._standby, worker._wake_standby = float, Mock(), Mock()
    plan = Mock(generation=1, is_in_place=False, placement=[(Mock(), OLD[0])])
    plan.megatron.command, worker._helpers, shown = None, Mock(), []
    plan.megatron.operating.values = {}
    monkeypatch.setattr("pickle.dumps", Mock())
    for order in Adopt(plan), Quiesce(2, True, (), "a failure"):
        worker._decide(order)
        worker._rank = Mock()
        shown.append(worker._log.heartbeat(0.0).current.activity)
    assert shown == [Activity.REBUILD, Activity.AWAITING_PLAN]


def test_a_patient_rank_is_neither_stalled_nor_silent_before_its_timeout(log):
    settings = HealthConfig(progress_initial_seconds=120)
    log._patience, liveness = lambda: 600.0, Liveness(settings, 0.0)
    liveness.started(*OLD[0], 0.0)
    liveness.observe(log.heartbeat(log.waits_since + 599), 0.0)
    assert liveness.stalled() is None
    liveness.observe(log.heartbeat(log.waits_since + 601), 0.0)
    assert "--distributed-timeout-minutes" in liveness.stalled().deadline.basis
    assert [tick / 4 for tick in range(3000) if liveness.expired(tick / 4, ())] == [600]


@pytest.mark.parametrize(("is_saving", "blamed"), [(False, [0]), (True, [])])
def test_a_rank_that_is_stuck_in_a_save_is_not_blamed(is_saving, blamed):
    stuck = StackSnapshot(OLD[0].device, rank=0, is_saving=is_saving)
    hang = diagnose([stuck, StackSnapshot(NEW[0].device, rank=1, is_waiting=True)])
    assert [each.rank for each in hang.named] == blamed
