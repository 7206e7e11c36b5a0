"""An agent's decisions about its processes, tested without a store or real processes."""

from __future__ import annotations

import pytest
from builders import step_done

from everstep.elastic.agent import events
from everstep.elastic.agent.events import Departure, Effect, Event, InjectedFault, Notice, Timer
from everstep.elastic.agent.machine import AgentMachine, State
from everstep.elastic.config.device_rules import load_rules
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.protocol.messages import (
    BurnInVerdict,
    FaultFired,
    FaultFiredNotice,
    ForkServerLost,
    HealRequested,
    NodeProgress,
    NodeReport,
    Quiesce,
    Quiesced,
    Ready,
    Stop,
)
from everstep.elastic.protocol.topology import INCARNATIONS_PER_LIFE, Member
from everstep.health.classify import ProcessExited
from everstep.health.events import DeviceId
from everstep.health.rules import Section
from everstep.health.signals import Message

DEVICE, OTHER = DeviceId(0, 0), DeviceId(0, 1)
HEALTH = HealthConfig(spawn_attempts=3, drain_timeout_seconds=25.0)
FAULTS = (InjectedFault(1, True, True, 5), InjectedFault(2, False, True, None, False, True))


def registered(life: int = 1) -> AgentMachine:
    machine = AgentMachine(0, life, (DEVICE, OTHER), "host:1", FAULTS, HEALTH)
    assert machine.handle(events.Recorded(())) == []
    return machine


def serving() -> AgentMachine:
    machine = registered()
    machine.handle(Notice.FORK_SERVER_READY)
    return machine


def ended(member: Member) -> events.WorkerEnded:
    return events.WorkerEnded(member, ProcessExited(member.device, member.incarnation, -9, ""), 0.0)


def started(effects: list[Effect]) -> list[events.Spawn]:
    return [effect for effect in effects if isinstance(effect, events.Spawn)]


def committed(step: int) -> NodeProgress:
    return NodeProgress(3, (step_done(1, Member(DeviceId(3, 0), 1), step, 1.0),))


def test_each_life_numbers_its_processes_in_a_range_of_its_own() -> None:
    everything = frozenset({1, 2})
    assert registered(life=3).handle(Notice.FORK_SERVER_READY) == [
        events.Spawn(Member(device, 2 * INCARNATIONS_PER_LIFE + 1), everything)
        for device in (DEVICE, OTHER)
    ]


def test_only_the_allowed_failed_spawns_in_a_row_are_replaced_at_once() -> None:
    machine = serving()
    assert started(machine.handle(ended(Member(DEVICE, 1))))
    assert started(machine.handle(ended(Member(DEVICE, 2))))
    # One that was ready begins the count anew.
    machine.handle(events.WorkerWrote(Member(DEVICE, 3), Ready(Member(DEVICE, 3))))
    for incarnation in (3, 4, 5):
        assert started(machine.handle(ended(Member(DEVICE, incarnation))))
    assert not started(machine.handle(ended(Member(DEVICE, 6))))


def test_a_gpu_that_is_not_ready_is_retried_with_growing_pauses_and_without_reports() -> None:
    machine = serving()
    machine.handle(events.WorkerWrote(Member(OTHER, 1), Ready(Member(OTHER, 1))))
    for incarnation in (1, 2, 3):
        *_, pause = machine.handle(ended(Member(DEVICE, incarnation)))
    for seconds in (2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600):
        assert pause == events.StartTimer(events.Retry(DEVICE), seconds)
        (spawn,) = started(machine.handle(events.TimerExpired(events.Retry(DEVICE))))
        assert not machine.record.starting
        (pause,) = machine.handle(ended(spawn.member))
    (spawn,) = started(machine.handle(events.TimerExpired(events.Retry(DEVICE))))
    machine.handle(events.WorkerWrote(spawn.member, Ready(spawn.member)))
    assert spawn.member in machine.record.ready
    assert started(machine.handle(ended(spawn.member)))


@pytest.mark.parametrize(("fault", "heals_at"), [(1, 5), (2, None)])
def test_a_lost_device_is_used_again_from_the_step_at_which_it_heals(
    fault: int, heals_at: int | None
) -> None:
    machine, member = serving(), Member(DEVICE, 1)
    machine.handle(events.WorkerWrote(member, Ready(member)))
    machine.handle(events.WorkerWrote(member, FaultFired(fault, member, 2, "vote", 1.0)))
    assert not started(machine.handle(ended(member)))
    again = [step for step in range(8) if started(machine.handle(committed(step)))]
    assert again == ([] if heals_at is None else [heals_at])


def test_a_fault_that_fired_may_fire_again_only_elsewhere_and_if_it_targets_several() -> None:
    machine = serving()
    machine.handle(FaultFiredNotice(1))
    machine.handle(FaultFiredNotice(2))
    (spawn,) = started(machine.handle(ended(Member(DEVICE, 1))))
    assert spawn.faults == {2}
    other = Member(OTHER, 1)
    machine.handle(events.WorkerWrote(other, FaultFired(2, other, 2, "vote", 1.0)))
    (spawn,) = started(machine.handle(ended(Member(DEVICE, 2))))
    assert spawn.faults == frozenset()


def test_without_a_fork_server_processes_go_on_and_none_is_started() -> None:
    machine = serving()
    lost = machine.handle(events.ForkServerEnded("process killed by SIGKILL"))
    assert lost == [events.WriteProgress()]
    report = machine.flush_progress()
    assert report is not None
    assert report.reports == (ForkServerLost(0, 1, 1, "process killed by SIGKILL"),)
    assert not started(machine.handle(ended(Member(DEVICE, 1))))
    # It was asked for, and the fork server was gone.
    assert not started(machine.handle(events.NotForked(Member(OTHER, 1))))
    again = machine.handle(Notice.FORK_SERVER_READY)
    assert [spawn.member for spawn in started(again)] == [Member(DEVICE, 2), Member(OTHER, 2)]
    assert not started(machine.handle(events.ForkServerEnded("process killed by SIGKILL")))
    assert not started(machine.handle(Notice.FORK_SERVER_READY)), "nothing was due"


def test_a_process_that_does_not_exist_is_no_failure_of_its_device() -> None:
    machine = serving()
    for incarnation in range(1, 10):
        effects = machine.handle(events.NotForked(Member(DEVICE, incarnation)))
        assert effects == [events.Spawn(Member(DEVICE, incarnation + 1), frozenset({1, 2}))]


def test_an_agent_that_drains_before_it_can_start_processes_starts_none() -> None:
    machine = registered()
    assert machine.handle(events.AskedToLeave(0.0))[1:] == [events.StartTimer(Timer.DRAIN, 25.0)]
    assert machine.record.draining
    assert machine.handle(Notice.FORK_SERVER_READY) == []
    assert machine.handle(events.TimerExpired(Timer.DRAIN)) == [
        events.EndLife(Departure.UNDRAINED, saves=True)
    ]


@pytest.mark.parametrize(
    ("event", "departure"),
    [
        (events.Recorded((Stop("over", "completed"),)), Departure.JOB_OVER),
        (events.Recorded((Stop("over", "saved"),)), Departure.SAVED),
        (Notice.RECORD_GONE, None),
    ],
)
def test_nothing_happens_after_the_end_of_a_life(event: Event, departure: Departure | None) -> None:
    machine = AgentMachine(0, 1, (DEVICE,), "host:1", (), HEALTH)
    assert machine.handle(event) == [events.EndLife(departure)] and machine.state is State.ENDED
    for late in (*Notice, Stop("over", "completed")):
        assert machine.handle(late) == []


def test_an_event_out_of_order_names_itself_and_the_state() -> None:
    with pytest.raises(AssertionError, match=r"Recorded\(.*\) in the state serving"):
        serving().handle(events.Recorded(()))


@pytest.mark.parametrize("has_ended", [True, False])
def test_a_user_returns_the_device_that_a_fault_took_and_no_other(has_ended: bool) -> None:
    machine, member, defective = serving(), Member(DEVICE, 1), Member(OTHER, 1)
    machine.handle(events.WorkerWrote(defective, Ready(defective, defect="wrong matmuls")))
    machine.handle(BurnInVerdict(is_trusted=True))
    assert not started(machine.handle(ended(defective)))
    machine.handle(events.WorkerWrote(member, Ready(member)))
    machine.handle(events.WorkerWrote(member, FaultFired(2, member, 2, "vote", 1.0)))
    first, last = (ended(member), HealRequested(2))[:: 1 if has_ended else -1]
    assert not started(machine.handle(first) + machine.handle(HealRequested(1)))
    assert [each.member for each in started(machine.handle(last))] == [Member(DEVICE, 2)]
    assert not started(machine.handle(HealRequested(2)))


@pytest.mark.parametrize(("second", "fabric"), [("rack", "rack"), ("other", ""), ("", "")])
def test_a_node_has_an_nvlink_domain_only_if_its_gpus_agree(second: str, fabric: str) -> None:
    machine = serving()
    for member, name in (Member(DEVICE, 1), "rack"), (Member(OTHER, 1), second):
        machine.handle(events.WorkerWrote(member, Ready(member, fabric=name)))
    assert machine.record.fabric == fabric


def test_a_node_whose_gpus_have_all_failed_does_not_report_that_workers_are_starting() -> None:
    machine = AgentMachine(0, 1, (DEVICE,), "host:1", (), HEALTH, rules=load_rules())
    machine.handle(events.Recorded(()))
    assert machine.record.starting
    effects = machine.handle(events.HardwareSeen((Message(Section.XID, 119, DEVICE, "NVML"),), 1.0))
    effects += machine.handle(events.HardwareSeen((), 3.0))
    assert events.Write(machine.record) in effects and not machine.record.starting
    rejoined = AgentMachine(0, 2, (DEVICE,), "host:1", (), HEALTH, hardware=machine.hardware)
    assert not rejoined.record.starting


def test_an_order_to_stop_that_arrives_twice_loses_no_answer() -> None:
    machine, order = serving(), Quiesce(2, True, (), "a test")
    first, second = (Quiesced(2, Member(it, 1), 0.0) for it in (DEVICE, OTHER))
    for answer in first, second:
        machine.handle(events.WorkerWrote(answer.member, Ready(answer.member)))
    for event in order, events.WorkerWrote(first.member, first), order:
        machine.handle(event)
    effects = machine.handle(events.WorkerWrote(second.member, second))
    assert effects == [events.ReportWithSnapshots(NodeReport(2, 0, (first, second)))]


def test_page_faults_in_a_recovery_in_place_do_not_degrade_the_gpu() -> None:
    machine = AgentMachine(0, 1, (DEVICE,), "host:1", (), HEALTH, rules=load_rules())
    worker, fault = Member(DEVICE, 1), Message(Section.XID, 31, DEVICE, "NVML")

    def is_degraded_by_faults(*times: float) -> bool:
        for at in times:
            machine.handle(events.HardwareSeen((fault,), at))
            machine.handle(events.HardwareSeen((), at + 2))
        return bool(machine.hardware.degraded)

    machine.handle(events.Recorded(()))
    machine.handle(Notice.FORK_SERVER_READY)
    machine.handle(events.WorkerWrote(worker, Ready(worker)))
    machine.handle(Quiesce(2, True, (), "a failure", in_place=True))
    assert not is_degraded_by_faults(0, 20)
    machine.handle(events.WorkerWrote(worker, step_done(2, worker, 5, 30)))
    assert is_degraded_by_faults(40, 60)
