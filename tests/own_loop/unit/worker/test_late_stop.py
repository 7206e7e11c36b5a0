"""Over NCCL, a rank that does not stop in time aborts the groups of its healthy replica too."""

from types import SimpleNamespace

import pytest
import torch
from builders import job_clock
from machines import adopt
from stage import running

from everstep.elastic.protocol.messages import Quiesce
from everstep.elastic.worker.heartbeat import HeartbeatSender
from everstep.ntp.uneven.comm.communicator import GroupSettings
from everstep.ntp.uneven.comm.process_groups import ProcessGroups
from everstep.trainer.own_loop.worker import runtime
from tests.own_loop.unit.worker.worker_mocks import VOTE, Nothing, Wire

LIMIT = 30.0


class Rank:
    """A rank of replica 0 in its forward pass, which then hears of a loss in replica 1."""

    def __init__(self, monkeypatch, *, steps_before, queues=True):
        stage, self.timers, self.kept = running(), [], []
        monkeypatch.setattr(runtime, "Timer", self._timer)
        monkeypatch.setattr(ProcessGroups, "replica_queues", queues)
        groups = ProcessGroups(GroupSettings("gloo", "127.0.0.1", 1.0, 1.0))
        groups.abort = lambda keep=frozenset(): self.kept.append(keep)
        member, wire, cpu = stage.member(0, 0), Wire(), torch.device("cpu")
        heartbeats = HeartbeatSender(member, wire, 1.0)
        self.worker = worker = runtime.Worker(
            member, wire, heartbeats, groups, cpu, 10, job_clock(), most_seconds_to_stop=LIMIT
        )
        worker.attach(Nothing(None), at=lambda phase: None)
        adopt(worker.machine, stage.plan)
        for seconds in steps_before:
            monkeypatch.setattr(runtime.time, "perf_counter", iter([0.0, seconds]).__next__)
            worker.begin_step()
            worker.begin_computing()
            worker.reach_boundary(unmixed=False)
            worker.hold_gradients()
            worker.commit(VOTE, pause=False)
        monkeypatch.setattr(runtime.time, "perf_counter", lambda: 0.0)
        worker.begin_step()
        worker._receive(Quiesce(stage.plan.generation + 1, True, (stage.member(1, 0),), "lost"))
        assert len(self.kept) == 1 and self.kept[0]

    def _timer(self, seconds, function):
        self.timers.append(SimpleNamespace(seconds=seconds, fire=function, start=lambda: None))
        return self.timers[-1]


@pytest.mark.parametrize(("steps_before", "seconds"), [([], LIMIT), ([2.0], 7.0), ([20.0], LIMIT)])
def test_a_rank_that_still_computes_aborts_all_groups(monkeypatch, steps_before, seconds):
    rank = Rank(monkeypatch, steps_before=steps_before)
    (timer,) = rank.timers
    timer.fire()
    assert timer.seconds == seconds and rank.kept[-1] == frozenset()


def test_a_rank_that_has_stopped_at_the_boundary_keeps_its_groups(monkeypatch):
    rank = Rank(monkeypatch, steps_before=[2.0])
    with pytest.raises(runtime.StepAborted) as aborted:
        rank.worker.reach_boundary(unmixed=True)
    rank.worker.interrupted(aborted.value)
    rank.timers[0].fire()
    assert all(rank.kept)


def test_over_gloo_there_is_no_timer(monkeypatch):
    assert Rank(monkeypatch, steps_before=[2.0], queues=False).timers == []
