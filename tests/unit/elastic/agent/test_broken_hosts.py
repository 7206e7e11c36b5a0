"""Which losses of all GPUs make an agent give up its host, and how long it waits first."""

import asyncio
import itertools
from contextlib import suppress

import pytest

from everstep.elastic.agent import events
from everstep.elastic.agent.devices import Outage
from everstep.elastic.agent.events import InjectedFault, Notice
from everstep.elastic.agent.machine import AgentMachine
from everstep.elastic.config.device_rules import load_rules
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.launch import broken_hosts
from everstep.elastic.launch.broken_hosts import HostWatch
from everstep.elastic.protocol.keys import encode, key_of
from everstep.elastic.protocol.messages import AgentRecord, BurnInVerdict, FaultFired, Ready
from everstep.elastic.protocol.topology import Member
from everstep.elastic.store.memory import MemoryStore
from everstep.health.classify import ProcessExited
from everstep.health.events import DeviceId
from everstep.health.rules import Section
from everstep.health.signals import Message, Reading

GPUS = DeviceId(0, 0), DeviceId(0, 1)
REBOOT = Message(Section.RECOVERY_ACTION, 2, GPUS[0], "NVML")
RESET = Message(Section.XID, 95, GPUS[0], "NVML")
PORTS_DOWN = [Reading("nic_down", gpu, 1) for gpu in GPUS]


@pytest.fixture
def machine():
    fault = InjectedFault(1, False, False, None, is_of_hardware=True, may_hold_device=True)
    machine = AgentMachine(0, 1, GPUS, "host:1", [fault], HealthConfig(), rules=load_rules())
    machine.handle(events.Recorded(()))
    machine.handle(Notice.FORK_SERVER_READY)
    return machine


def outage_once_workers_have_died(machine, *signals):
    for at in 1.0, 40.0:
        machine.handle(events.HardwareSeen(signals, at))
    while machine.devices.members:
        assert machine.devices.outage is None
        member = machine.devices.members[0]
        machine.handle(events.WorkerEnded(member, ProcessExited(*member, 1, ""), 41.0))
    return machine.devices.outage


@pytest.mark.parametrize(
    ("signals", "outage"),
    [
        ([REBOOT], Outage.HARDWARE),
        ([RESET], Outage.HARDWARE),
        (PORTS_DOWN, None),
        ([], Outage.NO_START),
    ],
)
def test_only_an_error_that_needs_a_repair_blames_the_hardware(machine, signals, outage):
    assert outage_once_workers_have_died(machine, *signals) is outage


def test_a_retry_does_not_interrupt_the_outage(machine):
    outage_once_workers_have_died(machine)
    (spawn,) = machine.handle(events.TimerExpired(events.Retry(GPUS[0])))
    assert machine.devices.outage is Outage.NO_START
    machine.handle(events.WorkerWrote(spawn.member, Ready(spawn.member)))
    assert machine.devices.outage is None


def test_a_gpu_that_fails_during_its_pause_gets_no_worker_until_its_reset(machine):
    outage_once_workers_have_died(machine)
    effects = machine.handle(events.HardwareSeen((RESET,), 50.0))
    assert events.Write(machine.record) in effects and machine.record.needs_repair
    assert machine.handle(events.TimerExpired(events.Retry(GPUS[0]))) == []
    healthy = Message(Section.RECOVERY_ACTION, 0, GPUS[0], "NVML")
    machine.handle(events.HardwareSeen((healthy,), 60.0))
    assert machine.record.starting and not machine.record.needs_repair


def test_an_injected_error_is_no_outage(machine):
    member = machine.devices.members[0]
    machine.handle(events.WorkerWrote(member, FaultFired(1, member, 2, "vote", 1.0)))
    assert outage_once_workers_have_died(machine, REBOOT) is None


def test_gpus_that_compute_wrong_results_stay_with_the_agent_that_knows_it(machine):
    for member in machine.devices.members:
        machine.handle(events.WorkerWrote(member, Ready(member, defect="wrong matmuls")))
    machine.handle(BurnInVerdict(is_trusted=True))
    assert outage_once_workers_have_died(machine) is None


@pytest.mark.parametrize(
    ("broke_at", "others_work", "waited"),
    [(-100, False, 60), (-86_400, True, 30), (-86_400, False, None)],
)
def test_workers_that_cannot_start_need_more_evidence_against_their_host(
    monkeypatch, broke_at, others_work, waited
):
    monkeypatch.setattr(broken_hosts, "LOOK_SECONDS", 0)
    outages = [Outage.NO_START] * 1000

    async def story():
        store = MemoryStore()
        await HostWatch(store, "job", "gpu-7", lambda: broke_at).record(0, "uid", 30)
        other = AgentRecord(1, 1, (), (Member(DeviceId(1, 0), 1),) * others_work, "host:1")
        await store.put(key_of("job", other), encode(other))
        watch = HostWatch(store, "job", "gpu-7", itertools.count(step=5).__next__)
        # An agent that stays uses up the list.
        with suppress(IndexError):
            return await watch.until_broken(outages.pop)

    assert asyncio.run(story()) == waited


def test_each_pod_on_a_broken_host_waits_twice_as_long(monkeypatch):
    monkeypatch.setattr(broken_hosts, "LOOK_SECONDS", 0)
    now = itertools.count(step=5).__next__

    async def give_up(store, node, host):
        watch = HostWatch(store, "job", host, now)
        began = now()
        waited = await watch.until_broken(lambda: Outage.HARDWARE)
        assert now() - began >= waited
        await watch.record(node, "uid", waited)
        return waited

    async def story():
        store = MemoryStore()
        waits = [await give_up(store, pod % 2, "gpu-10") for pod in range(8)]
        assert waits == [30, 60, 120, 240, 480, 960, 1800, 1800]
        assert await give_up(store, 0, "gpu-1") == 30

    asyncio.run(story())
