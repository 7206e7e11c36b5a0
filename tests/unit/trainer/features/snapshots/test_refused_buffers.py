"""A rank's schedule and snapshots, with real agents that refuse some buffers."""

from concurrent.futures import Future
from contextlib import ExitStack, closing
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from everstep.elastic.protocol.snapshots import RankSetup
from everstep.elastic.snapshots import server
from everstep.elastic.snapshots.commits import LOCAL_SLOTS
from everstep.elastic.snapshots.host_memory import Slots
from everstep.trainer.base.interruption import Interruption
from everstep.trainer.features.snapshots import pinned_buffers, snapshot_schedule, snapshots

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
        self.schedule.start(Mock(), Mock(), resources)
        self.snapshots = self.schedule.snapshots

    def train(self, steps):
        flags = []
        for self.step in range(steps):
            if (step := self.schedule.count(flags)) is not None:
                self.committed.append(step)
            flags = self.schedule.ballot(ends_step=True)
            (vote := Future()).set_result(SimpleNamespace(flags=flags))
            self.schedule.take_if_due(vote)
            self.schedule.take_local_copy()
        # The sender releases what a commit has made needless.
        for thread in self.snapshots._copier, self.snapshots._sender:
            thread.submit(int).result()

    @property
    def buffers(self):
        return [pinned_buffers.OF_PROCESS.count, *(len(agent._memory) for agent in self.agents)]

    @property
    def held(self):
        """The steps that the two agents have."""
        return [[it.snapshot.step for it in agent.fence(2)] for agent in self.agents]

    @property
    def report(self):
        return self.link.send.call_args.args[0]


@pytest.fixture
def start(monkeypatch):
    memory = Mock(older_every=0, problem="", agree=lambda _: Slots(3, 3), still_fitting=int)
    memory.is_needed_back = bool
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

    def allocate(slot, size, node, plain=server.allocate):
        is_refused = node == on_node and slot.number in numbers and next(left, None) is not None
        return plain(slot, 1 << 60 if is_refused else size, node)

    monkeypatch.setattr(server, "allocate", allocate)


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

    def is_needed_back():
        if rank.step == 4 and not are_on:
            rank.schedule.suspend()
        return rank.step >= 6

    rank.schedule._memory.is_needed_back = is_needed_back
    rank.schedule._memory.why_still_needed = lambda: "it is full"
    rank.train(12)
    assert rank.buffers == [0, 0, 0] and not any(agent.fence(2) for agent in rank.agents)
    assert rank.report.why_none == "it is full" and rank.committed[-1] == 9
    assert rank.schedule.wants_checkpoint(7) and not rank.schedule.wants_checkpoint(8)
    assert not rank.schedule.is_suspended


def test_a_peak_of_memory_that_is_over_after_a_step_costs_no_snapshot(start):
    rank = start()
    rank.schedule._memory.is_needed_back = lambda: rank.step == 6
    rank.schedule._memory.why_still_needed = str
    rank.train(12)
    assert (rank.committed, rank.buffers) == ([*range(10)], [3, 3, 3])
    assert rank.snapshots.are_on and not rank.report.why_none


def with_cost(rank, cost=0.0009, *, fit=True):
    rank.schedule.cost.collect = lambda: cost
    rank.schedule._memory.agree_on_local_copies = lambda: fit
    return rank


def test_cheap_local_copies_keep_the_latest_steps_and_commit_nothing(start):
    (rank := with_cost(start("auto"))).train(30)
    assert (rank.committed[-1], rank.buffers) == (20, [5, 5, 2])
    assert rank.held == [[20, 27, 28, 29], [20]]
    assert rank.report.has_local_copies and rank.report.overhead == 0.0009


def test_backups_keep_their_interval_among_local_copies(start):
    (rank := with_cost(start("auto"))).train(123)
    assert (rank.committed[-2:], rank.buffers) == ([20, 120], [5, 5, 2])
    assert rank.held == [[120, 121, 122], [120]]


@pytest.mark.parametrize(("cost", "fit"), [(0.0011, True), (0.0009, False)])
def test_local_copies_that_are_costly_or_do_not_fit_are_not_taken(start, cost, fit):
    (rank := with_cost(start("auto"), cost, fit=fit)).train(30)
    assert (rank.buffers, rank.held) == ([2, 2, 2], [[20], [20]])
    assert not rank.report.has_local_copies


def test_a_refused_local_copy_costs_no_snapshot(start, monkeypatch):
    refuse(monkeypatch, 0, LOCAL_SLOTS[-1])
    (rank := with_cost(start("auto"))).train(30)
    assert (rank.buffers, rank.held) == ([2, 2, 2], [[25], [25]])
    assert not (rank.report.has_local_copies or rank.report.why_none)


def test_a_node_that_runs_short_gets_the_local_copies_back_first(start):
    rank = with_cost(start("auto"))
    rank.schedule._memory.is_needed_back = lambda: rank.step == 26
    rank.schedule._memory.why_still_needed = lambda: "it is full" * (rank.buffers[1] > 2)
    rank.train(32)
    assert (rank.buffers, rank.held) == ([2, 2, 2], [[27], [27]])
    assert rank.snapshots.are_on and not rank.schedule.wants_checkpoint(0)


def test_a_late_snapshot_replaces_the_local_copy_of_its_step(start):
    (rank := with_cost(start("auto"))).train(30)
    assert rank.schedule.take()
    assert (rank.buffers, rank.held) == ([2, 2, 2], [[20, 29], [20, 29]])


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
