"""A rank looks at its stack and its process groups only once it has stopped moving."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec import structs

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.health.heartbeat import Activity
from everstep.trainer.features.hangs import stack_snapshot, watch
from everstep.trainer.worker.stand_in import PLACE, StandIn

LIMITS = HealthConfig()
FRAME = "user/pretrain.py:1 forward"


class Rank:
    """A real watch in the step `step`, on a made-up clock."""

    def __init__(self):
        self.now, self.step, self.queries, self.link = 1000.0, 0, Mock(), Mock()

    def start(self):
        spec = Mock(member=Member(DeviceId(0, 0), 1), health=LIMITS)
        plan = SimpleNamespace(generation=1, resume_step=0, is_in_place=False, guests=())
        assignment = SimpleNamespace(spec=spec, plan=plan, rank=3, guest=None)
        assignment.megatron = SimpleNamespace(hung_steps=())
        self.watch = watch.RankMonitor(Mock(), assignment, self.link, lambda: 0)
        self.watch.time_model([])
        for _ in range(1 + watch.COLD_STEPS):
            self.begin_step()

    def begin_step(self):
        self.step += 1
        self.watch.show(Activity.COMPUTING, self.step)

    def read(self):
        self.watch._waits.read(int)

    def attend(self):
        timer = watch.time_attention.call_args.args[1]
        timer(int, 1)

    def beats(self, seconds, work=int):
        """Return a heartbeat for each second, in the middle of which the rank does `work`."""
        found = []
        for _ in range(seconds):
            self.now += 0.5
            work()
            self.now += 0.5
            beat = self.watch._log.heartbeat(self.now)
            found.append(structs.replace(beat, stack_snapshot=self.watch._examine()))
        return found

    def stacks(self, seconds, work=int):
        return [bool(beat.stack_snapshot.stack) for beat in self.beats(seconds, work)]


@pytest.fixture
def rank(monkeypatch):
    rank = Rank()
    replaced = "RankFaults OwnTime Profiler HeartbeatSender current_stream time_attention"
    for name in replaced.split():
        monkeypatch.setattr(watch, name, Mock())
    monkeypatch.setattr(watch, "ENVIRONMENT", {})
    for module in watch, stack_snapshot:
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: rank.now))
    monkeypatch.setattr(stack_snapshot, "around", Mock())
    monkeypatch.setattr(stack_snapshot.Locator, "_is_gpu_idle", lambda _: False)
    queries = rank.queries
    queries.frames.return_value = [FRAME]
    queries.failed_groups.return_value = queries.timeouts.return_value = []
    monkeypatch.setattr(stack_snapshot, "training_frames", queries.frames)
    monkeypatch.setattr(stack_snapshot, "status", queries)
    monkeypatch.setattr(watch, "failed_groups", queries.failed_groups)
    rank.start()
    return rank


def test_a_step_that_reads_microbatches_queries_nothing_however_long_it_is(rank):
    assert not any(rank.stacks(300, rank.read)) and not rank.queries.mock_calls


def test_a_rank_without_a_data_loader_queries_nothing_in_steps_of_the_usual_length(rank):
    assert not any(rank.stacks(12, rank.attend))
    for seconds in 25, 60, 60:
        rank.begin_step()
        assert not any(rank.stacks(seconds, rank.attend))
    assert not rank.queries.mock_calls


@pytest.mark.parametrize("work", ["read", "attend"])
def test_the_first_heartbeat_after_a_second_without_progress_has_the_stack(rank, work):
    rank.beats(5, getattr(rank, work))
    assert [beat.stack_snapshot.stack for beat in rank.beats(3)] == [(FRAME,)] * 3


def test_an_error_of_nccl_is_reported_after_a_second_without_progress(rank):
    rank.beats(5, rank.attend)
    rank.queries.failed_groups.return_value = ["the world"]
    rank.beats(1)
    assert rank.link.send.call_args.args[0].detail == "NCCL reported an error in the world"


def test_a_rank_that_calls_its_model_forever_has_a_stack_long_before_its_deadline(rank):
    stacks = rank.stacks(int(LIMITS.progress_floor_seconds), rank.attend)
    assert all(stacks[len(stacks) // 2 :])


def test_a_rank_that_freezes_with_the_gil_is_still_placed_in_its_step(rank):
    stand_in = StandIn(LIMITS.heartbeat_seconds)
    stand_in.heard(rank.beats(3, rank.read)[-1], 0.0)
    where = stand_in.heartbeat(2.0, cpu_seconds=2.0).stack_snapshot
    assert (where.rank, where.step, where.next_step) == (3, rank.step, rank.step + 1)
    assert where.stack == (PLACE,)


def test_the_work_between_two_long_waits_does_not_excuse_the_second(rank):
    rank.beats(20)
    earlier = rank.watch._locator._host_work
    rank.beats(1, rank.read)
    assert rank.watch._locator._host_work is not earlier
