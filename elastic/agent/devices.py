"""The agent's decisions about the devices of its node: when to start, kill and replace workers.

This module is pure, like `elastic.agent.machine`, which passes it the events that concern devices.

- **Failures** are reported only after the process is gone, so a reported worker can do no more
  harm. A worker that failed by itself leaves a healthy device, which gets a new worker at once,
  long before a plan needs it. A device that computes wrong results gets no new worker until the
  agent registers again.
- **A failed burn-in** may be the test's fault, so its worker counts as starting until the
  controller has compared the job's GPUs (`elastic.controller.burn_in`).
- **A GPU that is not ready**, as before its fabric manager runs, is tried again with growing
  pauses. The controller hears nothing of these retries until one succeeds, so they delay no
  recovery and prolong no quarantine.
- **Hardware** is assessed by `health.hardware`. The worker of a failed device is killed, and the
  device gets no new worker until the driver reports it healthy. The agent's record in the store
  lists the degraded devices, and says whether the node needs a repair.
- **Injected faults** define the step at which their device heals, unless a user heals it sooner.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Protocol

from everstep.elastic.agent import events
from everstep.elastic.agent.events import Effect, InjectedFault
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.protocol.messages import (
    AgentRecord,
    BurnInVerdict,
    DeviceNotice,
    Failed,
    FaultFired,
    FaultFiredNotice,
    NodeNotice,
    NodeProgress,
    Ready,
    SignsDropped,
    StepDone,
    StepTrained,
)
from everstep.elastic.protocol.topology import INCARNATIONS_PER_LIFE, Member
from everstep.health.classify import Fenced, Signal, classify
from everstep.health.events import DeviceId, FailureEvent, FaultKind, Scope, Severity
from everstep.health.hardware import Cleared, Dropped, HardwareHealth
from everstep.health.memory_margin import MemoryMargin
from everstep.health.signals import HardwareSignal, may_be_from_neighbor

FIRST_RETRY_SECONDS = 2.0
MAX_RETRY_SECONDS = 600.0


class Outage(StrEnum):
    """Why a node has no worker, and is unlikely to get one without help."""

    HARDWARE = "its GPUs need a reset or a reboot"
    NO_START = "its workers cannot start"


class DeviceState(StrEnum):
    """The state of a device, as its agent sees it."""

    READY = "ready"
    DEGRADED = "degraded"
    """The device's worker is ready, but plans prefer other devices."""
    STARTING = "starting"
    FAILED = "failed"
    EMPTY = "empty"
    """The device has no worker, and none is starting."""


@dataclass(slots=True)
class WorkerEntry:
    """The agent's state for one worker process.

    `fault` is the injected fault that made the worker fail, and `killed_for` is the reason why the
    agent killed the worker.
    """

    member: Member
    ready: bool = False
    fault: FaultFired | None = None
    killed_for: Signal | None = None
    failed_burn_in: Ready | None = None
    """The worker's report, while it waits for the controller's verdict."""


@dataclass(slots=True)
class DeviceEntry:
    """The agent's state for one device."""

    incarnations: int
    """The sequence number (incarnation) of the device's latest worker process."""
    is_due: bool = True
    """Whether a worker must be started once a fork server is ready."""
    failed_spawns: int = 0
    retry_seconds: float = 0.0
    """The latest pause between two workers, or 0 unless health.spawn_attempts are used up."""
    worker: WorkerEntry | None = None
    heals_at: int | None = None
    """The step from which a lost device may be used again."""
    is_on_trial: bool = False
    """Whether the device must pass all burn-in checks before it is used."""
    is_out: bool = False
    """Whether the device gets no more workers until the agent joins the job again."""
    injected: FaultFired | None = None
    """The injected hardware fault that the probes report for the device."""
    held_by: int | None = None
    """The ID of the latest injected fault that may keep the device out of the job."""
    fabric: str = ""
    """The NVLink domain that its latest ready worker has reported."""

    @property
    def is_starting(self) -> bool:
        """Whether a worker will soon be ready on the device."""
        if self.retry_seconds:
            return False
        return self.is_due if self.worker is None else not self.worker.ready


class Owner(Protocol):
    """The interface through which the code that manages a node's GPUs calls the node's agent.

    `AgentMachine` implements this interface, and `NodeDevices` uses it.
    """

    @property
    def is_serving(self) -> bool:
        """Whether the agent can start worker processes at once."""

    @property
    def awaits_fork_server(self) -> bool:
        """Whether the agent is waiting for its fork server, the process that starts workers."""

    @property
    def record(self) -> AgentRecord:
        """The agent's current registration record, which lists its ready workers."""

    def notify(self, notice: NodeNotice) -> list[Effect]:
        """Send the controller a report at once. The report comes from the agent, not a worker."""


class NodeDevices:
    """The devices of a node and their worker processes, during one registration of its agent."""

    def __init__(
        self,
        owner: Owner,
        node: int,
        life: int,
        devices: tuple[DeviceId, ...],
        faults: Iterable[InjectedFault],
        health: HealthConfig,
        hardware: HardwareHealth,
        failures: Counter[tuple[DeviceId, FaultKind]],
    ) -> None:
        self._owner = owner
        self._node = node
        self._health = health
        self._hardware = hardware
        self._failures = failures
        self._faults = {fault.id: fault for fault in faults}
        # Each life of the agent has its own range of incarnation numbers.
        first = (life - 1) * INCARNATIONS_PER_LIFE
        self.by_id = {id: DeviceEntry(first, is_due=id not in hardware.failed) for id in devices}
        self._may_fire = frozenset(self._faults)
        self.burn_in: BurnInVerdict | None = None
        self._memory_margin = MemoryMargin()

    @property
    def members(self) -> tuple[Member, ...]:
        """All worker processes that have not ended, including those that are still starting."""
        return tuple(worker.member for worker in self._workers())

    @property
    def ready(self) -> tuple[Member, ...]:
        """The worker processes that have finished starting and can be given work."""
        return tuple(worker.member for worker in self._workers() if worker.ready)

    @property
    def is_starting(self) -> bool:
        """Whether a new worker process is starting on any GPU of this node."""
        return any(device.is_starting for device in self.by_id.values())

    @property
    def failed_burn_ins(self) -> tuple[Ready, ...]:
        """The reports of the workers that wait for the controller's verdict."""
        return tuple(it.failed_burn_in for it in self._workers() if it.failed_burn_in)

    @property
    def is_testing(self) -> bool:
        """Whether a starting worker has yet to finish its burn-in."""
        starting = (device.worker for device in self.by_id.values() if device.is_starting)
        return any(worker is None or worker.failed_burn_in is None for worker in starting)

    @property
    def outage(self) -> Outage | None:
        """Why no GPU is usable. It is None if that may pass, or comes from an injected fault."""
        devices = self.by_id.values()
        broken = self._hardware.broken
        held = {id for id, device in self.by_id.items() if device.held_by is not None}
        may_return = (self._hardware.failed | held) - broken
        is_injected = any(device.injected for device in devices)
        if self.ready or self.is_starting or may_return or is_injected:
            return None
        if broken:
            return Outage.HARDWARE
        # A new agent would not know that a GPU computes wrong results, and might use it again.
        cannot_start = all(device.failed_spawns and not device.is_out for device in devices)
        return Outage.NO_START if cannot_start else None

    @property
    def needs_progress(self) -> bool:
        """Whether an injected fault ends at a set step, so the agent must watch job progress."""
        return any(fault.heal_at_step for fault in self._faults.values())

    @property
    def awaits_healing(self) -> bool:
        """Whether an injected fault keeps a GPU disabled until training reaches a given step."""
        return any(device.heals_at is not None for device in self.by_id.values())

    @property
    def fabric(self) -> str:
        """The NVLink domain that all ready workers have reported, or "" if they disagree."""
        names = {self.by_id[member.device].fabric for member in self.ready}
        return names.pop() if len(names) == 1 else ""

    def states(self) -> dict[DeviceId, DeviceState]:
        """Return the state of each device."""
        return {id: self._state(id, device) for id, device in self.by_id.items()}

    def _state(self, id: DeviceId, device: DeviceEntry) -> DeviceState:
        if id in self._hardware.failed or device.is_out:
            return DeviceState.FAILED
        if device.is_starting:
            return DeviceState.STARTING
        if device.worker is None:
            return DeviceState.EMPTY
        return DeviceState.DEGRADED if id in self._hardware.degraded else DeviceState.READY

    # Workers.

    def spawn_due(self) -> list[Effect]:
        """Start the workers that were waiting for a fork server."""
        effects: list[Effect] = []
        for id in [id for id, device in self.by_id.items() if device.is_due]:
            effects += self._spawn(id)
        return effects

    def not_forked(self, member: Member) -> list[Effect]:
        """Replace a worker whose fork server ended before it could fork the worker."""
        self.by_id[member.device].worker = None
        return self._spawn(member.device)

    def bar(self, report: Ready) -> list[Effect] | None:
        """Keep a new worker out of the job if its burn-in stands in the way, or return None."""
        if not report.defect:
            return None
        member = report.member
        if self.burn_in is None:
            worker = self.worker(member)
            if worker is not None and worker.killed_for is None:
                worker.failed_burn_in = report
            return [events.Write(self._owner.record)]
        if not self.burn_in.is_trusted:
            return None
        scope = Scope.DEVICE if report.defect_kind is FaultKind.SDC else Scope.PROCESS
        signal = Fenced(*member, report.defect_kind, report.defect, scope)
        # The journal needs the GPU's UUID before its failure.
        return [events.Write(self._owner.record), *self.kill(member, signal)]

    def mark_ready(self, report: Ready) -> None:
        """Record that a worker has started, so its device needs no further thorough burn-in."""
        device = self.by_id[report.member.device]
        assert device.worker is not None
        device.fabric = report.fabric
        device.worker.ready = True
        device.worker.failed_burn_in = None
        device.failed_spawns = 0
        device.is_on_trial = False
        device.held_by = None
        device.retry_seconds = 0.0

    def kill(self, member: Member, signal: Signal) -> list[Effect]:
        """Kill a worker because of `signal`. The failure is reported once the process is gone."""
        worker = self.worker(member)
        if worker is None:
            return []
        worker.killed_for = signal
        worker.failed_burn_in = None
        is_hung = not isinstance(signal, Fenced) or signal.kind is FaultKind.HANG
        return [events.Kill(member, is_hung)]

    def free_memory(self, short: events.MemoryShort, committed: int) -> list[Effect]:
        """Kill all workers before Linux does. Killing one is too slow if the others leak too."""
        workers = filter(None, map(self.worker, self.ready))
        alive = [worker.member for worker in workers if worker.killed_for is None]
        if not (alive and self._memory_margin.is_used_up(short.room, committed)):
            return []
        why = (
            f"killed to keep the node's snapshots, with {short.room >> 20} MiB of host memory left "
            f"({short.limit}); look for a leak, as in a data loader, or give the pod more memory"
        )
        kind = FaultKind.PROCESS_EXIT
        return [it for each in alive for it in self.kill(each, Fenced(*each, kind, why))]

    def worker_ended(self, event: events.WorkerEnded) -> tuple[Failed | None, list[Effect]]:
        """Return the report of a worker's failure, if it is news, and the actions to replace it."""
        member = event.member
        worker = self.worker(member)
        device = self.by_id[member.device]
        assert worker is not None, f"{member} ended twice"
        device.worker = None
        fired = worker.fault
        is_broken = member.device in self._hardware.failed
        # A device that computes wrong results would do so for a new worker too.
        is_wrong = isinstance(worker.killed_for, Fenced) and worker.killed_for.kind is FaultKind.SDC
        heal = None if is_broken or is_wrong else 0
        if device.retry_seconds and heal == 0 and fired is None:
            return None, self._retry_later(member.device)
        if fired is not None and self._has_real_error(member.device):
            # The real error is reported, but its end does not end the injected fault.
            until = self._faults[fired.fault].heal_at_step
            device.heals_at = until or None
            device.is_out = until is None
        if is_broken:
            fired = device.injected
        if fired is not None:
            heal = self._faults[fired.fault].heal_at_step
        failure = classify(
            worker.killed_for or event.exited, device_healthy=heal == 0, now=event.at
        )
        failure = replace(failure, log=event.exited.log)
        if worker.killed_for is None:
            same_as = self._hardware.exited(member.device, failure.id, event.at)
            failure = replace(failure, same_as=same_as)
        self._count(failure)
        failed = Failed(
            failure,
            fired.fault if fired else None,
            fired.at if fired else None,
            fired.phase if fired else None,
            fired.step if fired else None,
            event.step,
        )
        replacement: list[Effect] = []
        if not worker.ready:
            device.failed_spawns += 1
        if heal == 0 and is_broken:
            replacement = self._readmit(member.device)
        elif heal == 0 and device.failed_spawns < self._health.spawn_attempts:
            replacement = self._spawn(member.device)
        elif heal == 0:
            replacement = self._retry_later(member.device)
        elif heal:
            device.heals_at = heal
        elif heal is None and not is_broken:
            device.is_out = True
        return failed, replacement

    def _retry_later(self, id: DeviceId) -> list[Effect]:
        device = self.by_id[id]
        doubled = min(2 * device.retry_seconds, MAX_RETRY_SECONDS)
        device.retry_seconds = doubled or FIRST_RETRY_SECONDS
        return [events.StartTimer(events.Retry(id), device.retry_seconds)]

    def retry(self, id: DeviceId) -> list[Effect]:
        """Start another worker on a GPU whose pause is over."""
        return self._spawn(id)

    def _spawn(self, id: DeviceId) -> list[Effect]:
        device = self.by_id[id]
        is_broken = id in self._hardware.failed
        device.is_due = self._owner.awaits_fork_server and not is_broken
        if is_broken or not self._owner.is_serving:
            return []
        device.incarnations += 1
        device.worker = WorkerEntry(Member(id, device.incarnations))
        skips = self.burn_in is not None and not self.burn_in.is_trusted
        return [events.Spawn(device.worker.member, self._may_fire, device.is_on_trial, skips)]

    def worker(self, member: Member) -> WorkerEntry | None:
        """Return the agent's state for a worker process, or None if the process has ended."""
        device = self.by_id.get(member.device)
        worker = device.worker if device is not None else None
        return worker if worker is not None and worker.member == member else None

    def _workers(self) -> list[WorkerEntry]:
        return [d.worker for d in self.by_id.values() if d.worker is not None]

    # Hardware.

    def see_hardware(self, signals: tuple[HardwareSignal, ...], at: float) -> list[Effect]:
        """Act on new readings of the hardware probes."""
        effects: list[Effect] = []
        before = self._hardware.degraded, self._hardware.broken
        was_starting = self.is_starting
        for outcome in self._hardware.observe(signals, at):
            match outcome:
                case FailureEvent():
                    effects += self._hardware_failed(outcome)
                case Cleared(device):
                    effects += self._readmit(device)
                case Dropped(count):
                    effects += self._owner.notify(SignsDropped(self._node, count))
        has_changed = (self._hardware.degraded, self._hardware.broken) != before
        # Recoveries would otherwise wait for workers that never start.
        if has_changed or (was_starting and not self.is_starting):
            effects.append(events.Write(self._owner.record))
        return effects

    def _hardware_failed(self, failure: FailureEvent) -> list[Effect]:
        self._count(failure)
        affected = tuple(self.by_id) if failure.scope.has_all_devices else (failure.device,)
        effects: list[Effect] = []
        if failure.severity is Severity.FATAL:
            for id in affected:
                device = self.by_id[id]
                device.is_due = False
                if device.worker is not None:
                    signal = Fenced(
                        id,
                        device.worker.member.incarnation,
                        failure.kind,
                        failure.evidence,
                        failure.scope,
                        failure.signals,
                        (failure.id, *failure.same_as),
                        failure.first_gpu,
                    )
                    effects += self.kill(device.worker.member, signal)
        if effects:
            return effects
        fired = self.by_id[failure.device].injected
        if fired is None:
            return self._owner.notify(DeviceNotice(failure))
        return self._owner.notify(
            DeviceNotice(failure, fired.fault, fired.at, fired.phase, fired.step)
        )

    def _count(self, failure: FailureEvent) -> None:
        """Count a device's failure, unless it repeats an earlier report or may be a neighbor's."""
        if not (failure.same_as or may_be_from_neighbor(failure.signals, failure.severity)):
            self._failures[failure.device, failure.kind] += 1

    def _readmit(self, id: DeviceId) -> list[Effect]:
        """Put a device back into service once its hardware is healthy again."""
        device = self.by_id[id]
        effects: list[Effect] = []
        if device.injected is not None:
            device.injected = None
            effects.append(events.Inject(id, None))
        self._hardware.readmit(id)
        if device.worker is not None or device.is_out or device.heals_at is not None:
            return [*effects, events.Write(self._owner.record)]
        if device.retry_seconds:
            device.retry_seconds = 0.0
            effects.append(events.CancelTimer(events.Retry(id)))
        device.is_on_trial = True
        return effects + self._spawn(id)

    # Injected faults.

    def add_fault(self, fault: InjectedFault, waits: bool) -> None:
        """Register a fault to inject into the running job.

        `waits` is true if the fault is due at a later step. Worker processes that start from now on
        then get the fault too.
        """
        self._faults[fault.id] = fault
        self._may_fire |= {fault.id} if waits else set()

    def fault_fired(self, member: Member, fired: FaultFired) -> list[Effect]:
        """Record that an injected fault fired in a worker.

        If the fault imitates a hardware error, the hardware probes are told to report it.
        """
        self._may_fire -= {fired.fault}
        fault = self._faults[fired.fault]
        device = self.by_id[member.device]
        assert device.worker is not None
        if fault.fails_worker:
            device.worker.fault = fired
        if fault.may_hold_device:
            device.held_by = fault.id
        if not fault.is_of_hardware:
            return []
        device.injected = fired
        if fault.heal_at_step:
            device.heals_at = fault.heal_at_step
        return [events.Inject(member.device, fault.id)]

    def exclude_fault(self, notice: FaultFiredNotice) -> None:
        """Keep an injected fault that has already fired from firing again in new workers.

        This applies to faults that target a single worker, and to faults that fired in an earlier
        run of the job.
        """
        known = self._faults.get(notice.fault)
        if notice.everywhere or (known is not None and known.fires_once):
            self._may_fire -= {notice.fault}

    def heal(self, progress: NodeProgress) -> list[Effect]:
        """Use GPUs again once training reaches the step at which their injected fault ends."""
        lost = {id: d.heals_at for id, d in self.by_id.items() if d.heals_at is not None}
        steps = (
            report.step
            for report in progress.reports
            if lost and isinstance(report, StepDone | StepTrained)
        )
        reached = max(steps, default=-1)
        effects: list[Effect] = []
        for device, heals_at in lost.items():
            if reached >= heals_at:
                self.by_id[device].heals_at = None
                if not self._has_real_error(device):
                    effects += self._readmit(device)
        return effects

    def _has_real_error(self, id: DeviceId) -> bool:
        return id in self._hardware.failed and self.by_id[id].injected is None

    def heal_now(self, fault: int) -> list[Effect]:
        """Use the devices again that an injected fault disabled, unless they have a real fault."""
        if not any(device.held_by == fault for device in self.by_id.values()):
            return []
        # A worker in which the fault fired may not have ended yet.
        known = self._faults[fault] = replace(self._faults[fault], heal_at_step=0)
        # An NVSwitch error also takes out the devices in whose workers the fault did not fire.
        has_node = known.is_of_hardware and not known.fires_once
        effects: list[Effect] = []
        for id, device in self.by_id.items():
            if not (has_node if self._has_real_error(id) else device.held_by == fault):
                continue
            device.held_by = None
            device.heals_at = None
            device.is_out = False
            effects += self._readmit(id)
        return effects
