"""When a node fences itself, and how often it reads the run directory. Time is virtual."""

import asyncio
import math
from itertools import count
from unittest.mock import AsyncMock, Mock

import pytest

from everstep.elastic.allocation import launch_watch
from everstep.elastic.allocation.launch_watch import LaunchWatch
from everstep.elastic.allocation.node_membership import End
from everstep.elastic.allocation.node_rendezvous import StartFolder
from everstep.elastic.protocol.keys import agent_key, controller_key, plan_key, stop_key
from everstep.elastic.run_files import polling
from everstep.elastic.run_files.own_errors import ErrorLog
from everstep.elastic.store.memory import MemoryStore


class Hangs(BaseException):
    """Stands for a call that never returns."""


class Node:
    def __init__(self, path):
        self.now = 0.0
        self.folder = StartFolder(path / "1")
        self.folder.path.mkdir()
        self.watch = LaunchWatch("job", self.folder, 3, (), silent_seconds=150)
        self.ends = []

    def follow(self, seconds, *, is_calm=True):
        ticks = count()

        def wait(pause):
            self.now += pause
            return next(ticks) == seconds

        self.watch._is_closed.wait = wait
        self.watch.follow_folder(self.ends.append, ErrorLog(), lambda: is_calm, is_server=True)

    def stall(self):
        with pytest.MonkeyPatch.context() as patch, pytest.raises(Hangs):
            patch.setattr(polling, "_version", Mock(side_effect=Hangs))
            self.follow(1)

    def fail(self):
        self.folder.path.rmdir()
        self.follow(1)

    def time_of(self, waiting):
        """When the coroutine returns, if it does within an hour."""

        def skip(seconds):
            self.now += seconds or 0
            return []

        with asyncio.Runner() as runner:
            runner.get_loop().time = lambda: self.now
            runner.get_loop()._selector.select = skip
            try:
                runner.run(asyncio.wait_for(waiting, 3600))
            except TimeoutError:
                return math.inf
        return self.now

    def fenced_at(self, is_etcd_silent):
        async def get(_key):
            while is_etcd_silent(self.now):
                await asyncio.sleep(0.5)

        return self.time_of(self.watch.until_isolated(Mock(get=get)))


@pytest.fixture
def node(tmp_path, monkeypatch):
    node = Node(tmp_path)
    for module in launch_watch, polling:
        monkeypatch.setattr(module, "time", Mock(monotonic=lambda: node.now))
    return node


@pytest.mark.parametrize("outage", [Node.stall, Node.fail])
def test_a_node_without_storage_and_etcd_is_fenced_before_others_can_meet(node, outage):
    outage(node)
    assert 75 <= node.fenced_at(lambda _: True) <= 78


@pytest.mark.parametrize("silence", [0, 70])
def test_a_stall_fences_nobody_even_if_etcd_often_pauses(node, silence):
    node.stall()
    assert node.fenced_at(lambda now: now % 75 < silence) == math.inf


def test_a_node_whose_storage_has_returned_is_not_fenced(node):
    node.stall()
    node.follow(1)
    assert node.fenced_at(lambda _: True) == math.inf


@pytest.mark.parametrize(
    ("agents", "has_plan", "expected"), [(1, True, 15), (2, True, math.inf), (1, False, math.inf)]
)
def test_a_node_without_storage_gives_up_only_in_a_minority_that_trains(
    node, agents, has_plan, expected
):
    async def wait():
        store = MemoryStore()
        if has_plan:
            await store.put(plan_key("job", 1), b"plan")
        for number in range(agents):
            await store.put(agent_key("job", number), b"record")
        await node.watch.until_outnumbered(store, {0, 1, 2})

    node.stall()
    assert node.time_of(wait()) == expected


def test_agents_that_take_new_leases_outnumber_nobody(node):
    async def wait():
        store = MemoryStore()
        await store.put(plan_key("job", 1), b"plan")
        read = store.get_prefix

        async def read_before_they_return(prefix):
            found = await read(prefix)
            for number in range(3):
                await store.put(agent_key("job", number), b"record")
            return found

        store.get_prefix = read_before_they_return
        await node.watch.until_outnumbered(store, {0, 1, 2})

    node.stall()
    assert node.time_of(wait()) == math.inf


def test_agents_that_have_left_a_finished_job_outnumber_nobody(node):
    async def wait():
        store = MemoryStore()
        await store.put(plan_key("job", 1), b"plan")
        await store.put(stop_key("job"), b"stop")
        await node.watch.until_outnumbered(store, {0, 1, 2})

    node.stall()
    assert node.time_of(wait()) == math.inf


@pytest.mark.parametrize(("is_calm", "looks"), [(True, 6), (False, 60)])
def test_a_node_reads_the_folder_rarely_while_it_has_etcd(node, is_calm, looks):
    node.watch._look = Mock(wraps=node.watch._look)
    node.follow(60, is_calm=is_calm)
    assert node.watch._look.call_count == looks and not node.ends


def test_a_calm_node_finds_the_end_of_its_launch(node):
    node.folder.decide(End(0, "completed"))
    node.follow(1)
    assert node.ends == [End(0, "completed")]


@pytest.mark.parametrize(("has_standby", "expected"), [(False, 150), (True, math.inf)])
def test_controllers_that_have_resigned_are_not_lost(node, has_standby, expected):
    async def wait():
        store = MemoryStore()
        if has_standby:
            await store.put(controller_key("job", "controller0"), b"controller0")
        await node.watch.until_controllers_are_lost(store)

    node.watch._others_live = AsyncMock(return_value=False)
    assert node.time_of(wait()) == expected
