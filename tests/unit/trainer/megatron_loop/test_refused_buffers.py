"""A rank's schedule and snapshots, with real agents that refuse some buffers."""

from concurrent.futures import Future
from contextlib import ExitStack, closing
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from everstep.elastic.protocol.snapshots import RankSetup
from everstep.elastic.snapshots import server
from everstep.elastic.snapshots.host_memory import Slots
from everstep.trainer.megatron_loop.base.interruption import Interruption
from everstep.trainer.megatron_loop.snapshots import pinned_buffers, snapshot_schedule, snapshots

SIZE, TOKEN = 4096, "the job's token"


class WithoutGpu(snapshots.Snapshots):
    """Opens and hands over a buffer as a real snapshot does, but copies nothing and waits."""

    def take(self, step, slot, small, proof):
        def copy():
            self._size = SIZE
            self._open(slot)
            with snapshots._allocating():
                self._memory.finalize(slot, step, b"")

        self._sent[step] = self._copier.submit(copy)
        self._sent[step].exception()


class Rank:
    """The only rank of a job on node 0, whose buddy is node 1."""

    def __init__(self, resources, limit):
        self.agents = [server.SnapshotServer(node, TOKEN, Mock()) for node in range(2)]
        servers = {
            node: resources.enter_context(closing(agent)).start("127.0.0.1")
            for node, agent in enumerate(self.agents)
        }
        assignment = Mock(rank=0, node=0, world_size=1)
        assignment.plan = SimpleNamespace(generation=1, resume_step=0)
        assignment.megatron = RankSetup(servers=servers, buddies={0: 1})
        assignment.spec.token, assignment.spec.clock.now = TOKEN, lambda: self.step
        assignment.config.megatron.max_snapshot_overhead = limit
        self.step, self.link, self.committed = -1, Mock(), []
        watch = MagicMock(interruption=Interruption())
        self.schedule = snapshot_schedule.SnapshotSchedule(
            assignment, self.link, watch, Mock(), lambda: self.step, Mock(), Mock()
        )
        self.snapshots = self.schedule.start(Mock(), Mock(), resources)

    def train(self, steps):
        flags = []
        for self.step in range(steps):
            if (step := self.schedule.count(flags)) is not None:
                self.committed.append(step)
            flags = self.schedule.ballot(ends_step=True)
            (vote := Future()).set_result(SimpleNamespace(flags=flags))
            self.schedule.take_if_due(vote)
        self.snapshots._copier.submit(int).result()

    @property
    def buffers(self):
        return [pinned_buffers.OF_PROCESS.count, *(len(agent._memory) for agent in self.agents)]

    @property
    def report(self):
        return self.link.send.call_args.args[0]


@pytest.fixture
def start(monkeypatch):
    memory = Mock(older_every=0, problem="", agree=lambda _: Slots(3, 3), still_fitting=int)
    memory.why_needed_back = str
    monkeypatch.setattr(snapshot_schedule, "SnapshotMemory", lambda *_: memory)
    monkeypatch.setattr(snapshot_schedule, "ReplicaCheck", lambda *_: Mock(why_unlike=str))
    monkeypatch.setattr(snapshot_schedule, "Snapshots", WithoutGpu)
    for name in "NetworkNote", "around":
        monkeypatch.setattr(snapshot_schedule, name, Mock())
    for name in "stream_for", "torch", "use_gpu":
        monkeypatch.setattr(snapshots, name, Mock())
    monkeypatch.setattr(pinned_buffers, "OF_PROCESS", buffers := pinned_buffers.Buffers())
    buffers.pause_pinning = buffers.resume_pinning = Mock()
    with ExitStack() as resources:
        resources.callback(buffers.release)
        yield lambda limit=None: Rank(resources, limit)


def refuse(monkeypatch, on_node, *numbers, times=100):
    left = iter(range(times))

    def allocate(slot, size, node, plain=server._allocate):
        is_refused = node == on_node and slot.number in numbers and next(left, None) is not None
        return plain(slot, 1 << 60 if is_refused else size, node)

    monkeypatch.setattr(server, "_allocate", allocate)


def test_a_rank_has_three_buffers_for_a_snapshot_of_every_step(start):
    (rank := start()).train(10)
    assert (rank.committed, rank.buffers) == ([*range(8)], [3, 3, 3])
    assert (rank.report.buffers, rank.report.held) == (3, 3)


def test_a_rank_reports_that_it_has_freed_the_third_buffer_but_has_room_for_it(start):
    rank = start("auto")
    rank.schedule.cost.collect = lambda: 0.1
    rank.train(23)
    assert (rank.committed, rank.buffers) == ([*range(21)], [2, 2, 2])
    assert (rank.report.buffers, rank.report.held) == (3, 2)


@pytest.mark.parametrize("node", [0, 1], ids=["own", "buddy"])
def test_snapshots_continue_with_two_buffers_if_the_third_is_refused(start, monkeypatch, node):
    refuse(monkeypatch, node, 2)
    (rank := start()).train(12)
    assert (rank.committed, rank.buffers) == ([0, 1, 4, 6, 8], [2, 2, 2])
    report = rank.report
    assert (report.why_none, report.buffers, report.held, report.cause) == ("", 2, 2, "memory")


@pytest.mark.parametrize("are_on", [True, False], ids=["on", "already off"])
def test_a_node_that_runs_short_gets_all_buffers_back_and_asks_for_a_save(start, are_on):
    rank = start()

    def why_needed_back():
        if rank.step == 4 and not are_on:
            rank.schedule.suspend()
        return "it is full" if rank.step >= 6 else ""

    rank.schedule._memory.why_needed_back = why_needed_back
    rank.train(12)
    assert rank.buffers == [0, 0, 0] and not any(agent.fence(2) for agent in rank.agents)
    assert rank.report.why_none == "it is full" and rank.committed[-1] == 9
    assert rank.schedule.wants_checkpoint(7) and not rank.schedule.wants_checkpoint(8)
    assert not rank.schedule.is_suspended


def test_a_second_buffer_that_is_refused_gets_another_try(start, monkeypatch):
    # The agent itself tries twice.
    refuse(monkeypatch, 0, 1, times=2)
    (rank := start()).train(12)
    assert (rank.committed, rank.buffers) == ([0, 3, 5, 7, 9], [2, 2, 2])


@pytest.mark.parametrize("node", [0, 1], ids=["own", "buddy"])
def test_snapshots_end_if_two_buffers_do_not_fit(start, monkeypatch, node):
    refuse(monkeypatch, node, 1, 2)
    (rank := start()).train(12)
    assert not rank.snapshots.are_on and rank.committed[-3:] == [7, 8, 9]
    assert rank.report.why_none.startswith(f"host memory has run out (Node {node} ")
    assert [agent.needed(with_backups=True)[0].snapshot.step for agent in rank.agents] == [0, 0]
