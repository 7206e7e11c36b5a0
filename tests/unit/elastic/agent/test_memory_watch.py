"""When an agent kills its workers before Linux kills its whole container, and when it does not."""

import asyncio
import os

import pytest
from builders import step_done

from everstep.elastic.agent import events, memory_watch
from everstep.elastic.agent.machine import AgentMachine
from everstep.elastic.agent.memory_watch import LIMIT, MemoryWatch
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.linux.system_calls import memfd_create
from everstep.elastic.protocol.messages import Failed, Ready
from everstep.elastic.snapshots import host_memory
from everstep.elastic.snapshots.buffers import NAME_PREFIX
from everstep.health.classify import ProcessExited
from everstep.health.events import DeviceId, Severity
from tests.support.cgroup_v2 import GIB, MIB, Container


@pytest.fixture
def snapshot():
    with os.fdopen(memfd_create(f"{NAME_PREFIX}test")):
        yield


@pytest.fixture
def reported(monkeypatch):
    def run(container, *changes):
        """Return the MiB that the watch reports, with one of the `changes` after each look."""
        left, found = list(changes), []

        async def pause(_):
            left.pop(0)()

        monkeypatch.setattr(memory_watch.asyncio, "sleep", pause)
        try:
            asyncio.run(MemoryWatch(container.root).run(found.append))
        except IndexError:
            return [short.room // MIB for short in found]

    return run


def test_only_the_last_megabytes_under_a_limit_are_reported(tmp_path, snapshot, reported):
    pod = Container(tmp_path)
    leak = (lambda room=room: pod.leave(room * MIB) for room in (1024, 65, 63, 5))
    assert reported(pod, *leak) == [63, 5]


@pytest.mark.parametrize("cache", ["files", "slab"])
def test_a_container_that_is_full_of_caches_has_room(tmp_path, snapshot, reported, cache):
    pod = Container(tmp_path)
    pod.use(199 * GIB, scanned=9, **{cache: GIB})
    assert reported(pod) == []


def test_a_cache_that_fills_during_a_look_is_room(tmp_path, snapshot, reported, monkeypatch):
    def read_then_fill(stat, prefix, plain=host_memory.reclaimable):
        pod.use(199 * GIB, files=GIB)
        return plain(stat, prefix)

    pod = Container(tmp_path)
    pod.leave(GIB)
    monkeypatch.setattr(host_memory, "reclaimable", read_then_fill)
    assert reported(pod) == []


@pytest.mark.parametrize(("allowed", "expected"), [("max", []), (GIB, []), (0, [1])])
def test_swap_is_room_if_the_container_may_use_it(tmp_path, snapshot, reported, allowed, expected):
    pod = Container(tmp_path)
    pod.leave(MIB)
    pod.host(swap=8 * GIB)
    pod.set("swap.max", allowed)
    assert reported(pod) == expected


def test_nothing_is_watched_where_linux_kills_one_process(tmp_path, snapshot, reported):
    pod = Container(tmp_path)
    pod.leave(0)
    pod.set("oom.group", 0)
    assert reported(pod) is None
    pod.set("oom.group", 1)
    pod.write("proc/self/cgroup", "4:memory:/")
    assert reported(pod) is None


def test_a_node_without_snapshots_is_left_to_linux(tmp_path, reported, monkeypatch):
    monkeypatch.setattr(memory_watch, "buffers_of", lambda _: {})
    pod = Container(tmp_path)
    pod.leave(0)
    assert reported(pod) == []


@pytest.mark.parametrize(
    ("host", "files", "scanned", "expected"),
    [
        pytest.param({"available": 30 * GIB}, 20 * MIB, 7, [20], id="at the pods' limit"),
        pytest.param({"available": 30 * GIB}, 20 * MIB, 0, [], id="nothing is reclaimed"),
        pytest.param({"available": 30 * GIB}, GIB, 7, [], id="a cache is left"),
        pytest.param({"available": 41 * GIB}, 20 * MIB, 7, [], id="other pods have caches"),
        pytest.param({"available": 30 * GIB, "huge": 20 * GIB}, 0, 7, [], id="huge pages"),
    ],
)
def test_a_hidden_limit_counts_once_linux_has_taken_the_cache(
    tmp_path, snapshot, reported, monkeypatch, host, files, scanned, expected
):
    monkeypatch.setenv(LIMIT, str(960 * GIB))
    pod = Container(tmp_path, limit=None)
    pod.host(**host)
    pod.use(950 * GIB, files=files)
    assert reported(pod, lambda: pod.use(950 * GIB, files=files, scanned=scanned)) == expected


class Node:
    def __init__(self):
        gpus = DeviceId(0, 0), DeviceId(0, 1)
        self.machine = AgentMachine(0, 1, gpus, "host:1", (), HealthConfig())
        self.machine.handle(events.Recorded(()))
        self.machine.handle(events.Notice.FORK_SERVER_READY)
        self.failures = []

    def is_killed(self, step, mebibytes):
        """Train up to `step`, and return whether that little memory then costs all workers."""
        handle = self.machine.handle
        members = self.machine.devices.members
        for member in members:
            handle(events.WorkerWrote(member, Ready(member)))
            handle(events.WorkerWrote(member, step_done(1, member, step, 1.0)))
        kills = handle(events.MemoryShort(mebibytes * MIB, "a limit"))
        assert kills in ([], [events.Kill(member, False) for member in members])
        for kill in kills:
            # Neither the dying workers nor their successors are killed for the same shortage.
            assert handle(events.MemoryShort(0, "a limit")) == []
            ended = events.WorkerEnded(kill.member, ProcessExited(*kill.member, -9, ""), 0.0)
            written = (it.message for it in handle(ended) if isinstance(it, events.Write))
            self.failures += (it.failure for it in written if isinstance(it, Failed))
        return bool(kills)


def test_each_leak_costs_the_workers_and_blames_no_gpu():
    node = Node()
    assert all(node.is_killed(step, 60) for step in (100, 200, 300, 400))
    assert {(it.severity, it.crash) for it in node.failures} == {(Severity.TRANSIENT, "")}
    assert "60 MiB of host memory left (a limit)" in node.failures[0].evidence


@pytest.mark.parametrize(("mebibytes", "kills"), [(40, 1), (17, 2)])
@pytest.mark.parametrize("steps", [range(5, 90), [50, 50, 50, 100, 150]], ids=["always", "saves"])
def test_a_job_that_needs_the_margin_gets_it(mebibytes, kills, steps):
    node = Node()
    assert sum(node.is_killed(step, mebibytes) for step in steps) == kills


def test_a_runaway_in_one_step_is_stopped_every_time():
    node = Node()
    assert all(node.is_killed(7, 10) for _ in range(6))
