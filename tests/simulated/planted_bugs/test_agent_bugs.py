"""Planted bugs in the machine of an agent: each is found, by the invariant that it breaks."""

from __future__ import annotations

from collections.abc import Coroutine
from functools import partial
from typing import Any

import pytest
from random_faults import Kind
from sim_agent import SimProcesses
from sim_ranks import SimWorker
from violations import assert_found
from world import World

from everstep.elastic.agent import events
from everstep.elastic.agent.devices import NodeDevices
from everstep.elastic.agent.events import Departure, Effect, Event, Notice
from everstep.elastic.agent.machine import _NEXT, AgentMachine, State
from everstep.elastic.protocol.messages import Failed, Leave, Quiesce
from everstep.elastic.protocol.topology import Member
from everstep.health.classify import ProcessExited, Signal

Node = tuple[World, int]


def test_a_fence_that_also_kills_those_who_answered_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(AgentMachine, "_has_answered", lambda machine, member: False)
    assert_found(monkeypatch, "is fenced, but works", Kind.FALL_SILENT)


def test_a_failure_that_is_reported_before_its_process_is_dead_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def report_only(devices: NodeDevices, member: Member, signal: Signal) -> list[Effect]:
        exited = ProcessExited(member.device, member.incarnation, -9, "")
        machine: Any = devices._owner
        return machine._worker_ended(events.WorkerEnded(member, exited, 0.0))

    monkeypatch.setattr(NodeDevices, "kill", report_only)
    assert_found(monkeypatch, "is reported, but lives|ended, and wrote")


def test_an_agent_that_adopts_its_old_workers_again_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    left: dict[Node, tuple[SimProcesses, dict[Member, SimWorker], AgentMachine]] = {}
    current: dict[AgentMachine, SimProcesses] = {}
    start, watch = AgentMachine._start, SimProcesses.watch

    def machine_of(processes: SimProcesses) -> AgentMachine:
        return processes.deliver.__self__.machine  # type: ignore[attr-defined]

    def spare(processes: SimProcesses) -> None:
        if not processes.process.dead:
            former = processes, dict(processes.workers), machine_of(processes)
            left[processes.world, processes.node] = former

    def known(processes: SimProcesses) -> Coroutine[Any, Any, None]:
        current[machine_of(processes)] = processes
        return watch(processes)

    def adopt(machine: AgentMachine) -> list[Effect]:
        now = current[machine]
        if (before := left.pop((now.world, now.node), None)) is None:
            return start(machine)
        former, workers, former_machine = before
        now.workers, now._may_fire, now._watch = workers, former._may_fire, former._watch
        machine.devices.by_id = former_machine.devices.by_id
        for worker in workers.values():
            worker.link.wrote = partial(now.wrote, worker)
        effects = start(machine) if not machine.devices.members else []
        machine.state = State.SERVING
        return [events.Write(machine.record), *effects]

    monkeypatch.setattr(SimProcesses, "kill_all", spare)
    monkeypatch.setattr(SimProcesses, "watch", known)
    monkeypatch.setattr(AgentMachine, "_start", adopt)
    assert_found(monkeypatch, "are placed|changes plan|is written twice", Kind.AGENT_CUT)


def test_an_agent_that_leaves_before_it_handed_over_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(AgentMachine, "_drain", lambda machine, _: machine._end(Departure.DRAINED))
    assert_found(monkeypatch, "no leader has let it go", Kind.DRAIN)


def test_a_new_worker_without_the_newest_plan_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AgentMachine, "_send_newest_plan", lambda machine, member: [])
    assert_found(monkeypatch, "changes plan")


def test_an_agent_that_forks_without_a_fork_server_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for kind in (events.ForkServerEnded, Notice.FORK_SERVER_READY):
        monkeypatch.setitem(_NEXT, (State.SERVING, kind), State.SERVING)
    assert_found(monkeypatch, "nothing can fork it")


def test_a_death_that_is_not_reported_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    worker_ended = AgentMachine._worker_ended

    def silent(machine: AgentMachine, event: events.WorkerEnded) -> list[Effect]:
        return [
            each
            for each in worker_ended(machine, event)
            if not (isinstance(each, events.Write) and isinstance(each.message, Failed))
        ]

    monkeypatch.setattr(AgentMachine, "_worker_ended", silent)
    assert_found(monkeypatch, "^stuck")


def test_a_life_that_reuses_the_numbers_of_its_processes_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("everstep.elastic.agent.devices.INCARNATIONS_PER_LIFE", 0)
    assert_found(monkeypatch, "are placed")


def test_a_device_that_is_used_before_it_heals_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    heal = NodeDevices.heal

    def early(devices: NodeDevices, progress: object) -> list[Effect]:
        for device in devices.by_id.values():
            if device.heals_at is not None:
                device.heals_at -= 1
        return heal(devices, progress)

    monkeypatch.setattr(NodeDevices, "heal", early)
    assert_found(monkeypatch, "its device is lost until step")


def test_an_agent_that_leaves_when_another_one_may_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    handle = AgentMachine.handle

    def of_anybody(machine: AgentMachine, event: Event) -> list[Effect]:
        meant = isinstance(event, Leave)
        return handle(machine, Leave(machine._node, machine._life) if meant else event)

    monkeypatch.setattr(AgentMachine, "handle", of_anybody)
    assert_found(monkeypatch, "no leader has let it go", Kind.DRAIN)


def test_answers_to_an_earlier_announcement_that_count_again_are_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    announce = AgentMachine._announce

    def keep(machine: AgentMachine, quiesce: Quiesce) -> list[Effect]:
        earlier = machine._answers.given
        effects = announce(machine, quiesce)
        machine._answers.given[:0] = earlier
        return effects

    monkeypatch.setattr(AgentMachine, "_announce", keep)
    assert_found(monkeypatch, "is said to have stopped")
