"""An injected fault is announced, and then fires once, as its faults file specifies."""

from __future__ import annotations

import os
import signal
from typing import Any

import builders
import pytest

from everstep.elastic.faults import in_worker
from everstep.elastic.faults.in_worker import WAITING_PHASES, FaultHook, InjectedFault
from everstep.elastic.faults.schema import (
    Fault,
    FaultInjection,
    FaultPhase,
    NodeTarget,
    SaveMoment,
)
from everstep.ntp.layout.coordinate import Coordinate

HERE = Coordinate(1, 0, 2)


class Exited(BaseException):
    """Stands for the end of the process."""


class Record:
    """Keeps the announcements and, in order with them, what was done to the process."""

    def __init__(self) -> None:
        self.seen: list[object] = []

    def announce(self, fault: Fault, step: int, phase: FaultPhase) -> None:
        self.seen.append((fault.id, step, phase))


@pytest.fixture
def record(monkeypatch: pytest.MonkeyPatch) -> Record:
    record = Record()

    def leave(code: int) -> None:
        record.seen.append(code)
        raise Exited

    def kill(pid: int, number: int) -> None:
        record.seen.append((pid, number))
        raise Exited

    monkeypatch.setattr(os, "_exit", leave)
    monkeypatch.setattr(os, "kill", kill)
    return record


def fault(**changes: Any) -> Fault:
    vote: dict[str, Any] = {"phase": FaultPhase.VOTE, "kind": FaultInjection.RAISE}
    return builders.fault(**(vote | changes))


def hook(record: Record, *faults: Fault, node: int = 0) -> FaultHook:
    return FaultHook(faults, node, 100.0, record.announce)


@pytest.mark.parametrize(
    ("where", "step", "phase", "strikes"),
    [
        (HERE, 3, FaultPhase.VOTE, True),
        (HERE, 2, FaultPhase.VOTE, False),
        (HERE, 4, FaultPhase.VOTE, False),
        (HERE, 3, FaultPhase.OPTIMIZER, False),
        (Coordinate(1, 0, 1), 3, FaultPhase.VOTE, False),
        (Coordinate(0, 0, 2), 3, FaultPhase.VOTE, False),
        (Coordinate(1, 1, 2), 3, FaultPhase.VOTE, False),
    ],
)
def test_step_phase_and_place_must_all_fit(
    record: Record, where: Coordinate, step: int, phase: FaultPhase, strikes: bool
) -> None:
    assert (hook(record, fault()).due(where, step, phase, 100.0) is not None) is strikes


@pytest.mark.parametrize("phase", FaultPhase)
def test_a_fault_without_a_phase_strikes_in_any_of_a_step(
    record: Record, phase: FaultPhase
) -> None:
    fired = hook(record, fault(phase=None)).due(HERE, 3, phase, 100.0)
    assert fired == (None if phase in WAITING_PHASES else fault(phase=None))


@pytest.mark.parametrize("phase", WAITING_PHASES)
@pytest.mark.parametrize(("step", "strikes"), [(2, False), (3, True), (9, True)])
def test_a_fault_in_a_recovery_or_a_save_waits_for_one(
    record: Record, phase: FaultPhase, step: int, strikes: bool
) -> None:
    one = hook(record, fault(phase=phase))
    assert one.due(HERE, 3, FaultPhase.VOTE, 100.0) is None
    assert (one.due(HERE, step, phase, 100.0) is not None) is strikes


@pytest.mark.parametrize(("now", "strikes"), [(104.9, False), (105.0, True), (200.0, True)])
def test_a_fault_by_time_counts_from_the_start(record: Record, now: float, strikes: bool) -> None:
    timed = fault(at_step=None, at_seconds=5.0)
    assert (hook(record, timed).due(HERE, 77, FaultPhase.VOTE, now) is not None) is strikes


@pytest.mark.parametrize(("node", "strikes"), [(0, False), (3, True)])
def test_a_node_fault_strikes_every_worker_of_its_node(
    record: Record, node: int, strikes: bool
) -> None:
    one = hook(record, fault(target=NodeTarget(3)), node=node)
    for where in (HERE, Coordinate(0, 0, 0)):
        assert (one.due(where, 3, FaultPhase.VOTE, 100.0) is not None) is strikes


def test_workers_leave_a_partition_to_the_launcher(record: Record) -> None:
    cut = fault(kind=FaultInjection.PARTITION, target=NodeTarget(3), phase=None)
    assert hook(record, cut, node=3).due(HERE, 3, FaultPhase.VOTE, 100.0) is None


def test_a_raised_fault_is_announced_and_strikes_once(record: Record) -> None:
    one = hook(record, fault())
    with pytest.raises(InjectedFault, match="fault 1"):
        one.fire(HERE, 3, FaultPhase.VOTE, 100.0)
    assert record.seen == [(1, 3, FaultPhase.VOTE)] and one.is_empty
    one.fire(HERE, 3, FaultPhase.VOTE, 100.0)
    assert len(record.seen) == 1


def test_a_fault_that_struck_elsewhere_does_not_strike_again(record: Record) -> None:
    one = hook(record, fault(id=1), fault(id=2), fault(id=3, target=NodeTarget(0)))
    one.forget({1, 3})
    for number in (2, 3):
        with pytest.raises(InjectedFault, match=f"fault {number}"):
            one.fire(HERE, 3, FaultPhase.VOTE, 100.0)
    assert one.is_empty


def test_nothing_due_is_nothing_done(record: Record) -> None:
    one = hook(record, fault())
    one.fire(HERE, 2, FaultPhase.VOTE, 100.0)
    assert record.seen == [] and not one.is_empty


@pytest.mark.parametrize(
    ("changes", "done"),
    [
        ({"kind": FaultInjection.EXIT}, 1),
        ({"kind": FaultInjection.EXIT, "args": (("code", 7),)}, 7),
        ({"kind": FaultInjection.SIGKILL}, (os.getpid(), signal.SIGKILL)),
    ],
)
def test_a_process_announces_its_end_before_it_ends(
    record: Record, changes: dict[str, Any], done: object
) -> None:
    with pytest.raises(Exited):
        hook(record, fault(**changes)).fire(HERE, 3, FaultPhase.VOTE, 100.0)
    assert record.seen == [(1, 3, FaultPhase.VOTE), done]


def test_a_slow_worker_is_held_up_for_its_seconds(
    record: Record, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(in_worker.time, "sleep", record.seen.append)
    slow = fault(kind=FaultInjection.SLOW, args=(("seconds", 0.25),))
    hook(record, slow).fire(HERE, 3, FaultPhase.VOTE, 100.0)
    assert record.seen == [(1, 3, FaultPhase.VOTE), 0.25]


def test_the_first_of_several_faults_strikes_first(record: Record) -> None:
    one = hook(record, fault(id=1), fault(id=2))
    for number in (1, 2):
        with pytest.raises(InjectedFault, match=f"fault {number}"):
            one.fire(HERE, 3, FaultPhase.VOTE, 100.0)
    assert one.is_empty


@pytest.mark.parametrize("moment", SaveMoment)
def test_a_fault_in_a_save_strikes_at_its_moment(record: Record, moment: SaveMoment) -> None:
    for args, wanted in ((), SaveMoment.STAGING), ((("during", "writing"),), SaveMoment.WRITING):
        one = hook(record, fault(phase=FaultPhase.CHECKPOINT, args=args))
        fired = one.due(HERE, 5, FaultPhase.CHECKPOINT, 100.0, moment)
        assert (fired is not None) is (moment is wanted)


def test_a_worker_ends_with_its_node_without_reaching_the_phase(record: Record) -> None:
    of_node = fault(kind=FaultInjection.SIGKILL, target=NodeTarget(1))
    hook(record, of_node, node=0).follow_node(of_node.id, 3)
    assert not record.seen
    with pytest.raises(Exited):
        hook(record, of_node, node=1).follow_node(of_node.id, 3)
    assert record.seen == [(of_node.id, 3, FaultPhase.VOTE), (os.getpid(), signal.SIGKILL)]
