"""Small jobs, plans and messages that the tests of several packages start from.

Each builder returns a valid value, and a test overrides only the fields that matter to it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from msgspec import structs

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.faults.schema import Fault, FaultInjection, SlotTarget
from everstep.elastic.planning.planner import Restart, plan_restart
from everstep.elastic.planning.restore_points import RestorePoint
from everstep.elastic.planning.shape.job_shape import (
    JobShape,
    preferred_devices,
)
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.messages import AgentRecord, Failed, StepDone, StepMetrics
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.elastic.store.job_clock import HostClocks, JobClock
from everstep.health.classify import Fenced, ProcessExited, classify
from everstep.health.events import DeviceId, FaultKind
from everstep.health.heartbeat import Activity
from everstep.health.liveness import Stalled
from everstep.health.policy import Deadline

CONFIGS = Path(__file__).parents[2] / "configs"
DEMO = Path(__file__).with_name("job.yaml")
LIMITS = HealthConfig(
    spawn_timeout_seconds=60.0,
    quiesce_timeout_seconds=10.0,
    rebuild_timeout_seconds=5.0,
    collective_timeout_seconds=5.0,
    corroboration_seconds=1.0,
    agent_timeout_seconds=0.5,
    max_recoveries=5,
    max_fruitless_recoveries=4,
    flap_window_seconds=100.0,
    quarantine_seconds=20.0,
    quarantine_max_seconds=60.0,
)
STEP_METRICS = StepMetrics(loss=2.0, grad_norm=1.0, tokens=64, sample_digest="cafe")


def job_clock(now: Callable[[], float] = lambda: 0.0) -> JobClock:
    """A clock of a host whose clocks all show `now`, in seconds."""
    return JobClock(HostClocks("boot", now, now), booted_at=0.0)


def limits(**changes: Any) -> HealthConfig:
    return HealthConfig(**(LIMITS.model_dump() | changes))


# Jobs and plans.


def job_shape(
    tensor: int = 2, replicas: int = 2, steps: int = 10, stages: int = 1, **changes: Any
) -> JobShape:
    """Two replicas of two ranks, with 8 samples a step."""
    return replace(JobShape(tensor, stages, replicas, 8, 2, steps), **changes)


def first_plan(shape: JobShape | None = None, per_node: int = 0, **part: Any) -> Plan:
    """The plan with which a job starts on `devices_of`, with these fields in `plan.megatron`."""
    shape = shape or job_shape()
    devices = devices_of(shape, per_node)
    workers = {device: Member(device, 1) for device in devices}
    preferred = preferred_devices(shape, devices)
    situation = PlannerInput(1, workers, {}, "node0:7", preferred)
    agents = {device.node: AgentRecord(device.node, 1, (), (), "") for device in devices}
    plan = plan_restart(shape, situation, Restart(RestorePoint(-1), -1, agents))
    assert isinstance(plan, Plan), plan
    part = {"servers": {}, "buddies": {}} | part
    return structs.replace(plan, megatron=structs.replace(plan.megatron, **part))


# Devices, processes and what they report.


def devices_of(shape: JobShape, per_node: int = 0, spares: int = 0) -> tuple[DeviceId, ...]:
    """Nodes of so many devices each, by default those of one replica, filled in order."""
    per_node = per_node or shape.tensor * shape.stages
    total = shape.workers + spares
    return tuple(DeviceId(number // per_node, number % per_node) for number in range(total))


def member_on(node: int, index: int, incarnation: int = 1) -> Member:
    return Member(DeviceId(node, index), incarnation)


def step_done(generation: int, member: Member, step: int, at: float, **changes: Any) -> StepDone:
    fields: dict[str, Any] = {
        "generation": generation,
        "member": member,
        "replica": member.device.node,
        "step": step,
        "step_metrics": STEP_METRICS,
        "sharded_digest": None,
        "replicated_digest": None,
        "started_at": at - 1,
        "compute_seconds": 0.5,
        "at": at,
    }
    return StepDone(**(fields | changes))


def fault(**changes: Any) -> Fault:
    """A worker of the second replica is to be killed in step 3, in whatever phase, for good."""
    fields: dict[str, Any] = {
        "id": 1,
        "at_step": 3,
        "at_seconds": None,
        "phase": None,
        "target": SlotTarget(replica=1, slot=2),
        "kind": FaultInjection.SIGKILL,
        "heal_at_step": None,
    }
    return Fault(**(fields | changes))


def failed(member: Member, at: float, *, hang: bool = False) -> Failed:
    """A worker was killed, or hung and was killed for it; no injected fault was the cause."""
    signal = (
        Fenced(member.device, member.incarnation, FaultKind.HANG, "did not stop")
        if hang
        else ProcessExited(member.device, member.incarnation, -9, "")
    )
    return Failed(classify(signal, device_healthy=False, now=at), None, None, None)


def stall(node: int = 0, generation: int = 2, seconds: float = 11.0) -> Stalled:
    """A worker of `node` waits that long, and no other there can go on."""
    return Stalled(
        device=DeviceId(node, 0),
        incarnation=1,
        activity=Activity.GRADIENT_SYNC,
        step=4,
        generation=generation,
        waiting_seconds=seconds,
        deadline=Deadline(10.0, "floor"),
    )
