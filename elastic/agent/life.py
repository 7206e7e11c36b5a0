"""One registration of an agent in the store, which performs what `elastic.agent.machine` decides.

A *life* keeps the agent's record under its lease, reports failures, and passes the leader's
commands on to the workers. When the controller orders the workers to stop (`Quiesce`), it answers
once for all of them.

An error in a side job, such as a probe, is only logged. Any other error ends the life, because the
agent may no longer know the state of its workers.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine
from dataclasses import replace
from typing import Any, assert_never
from uuid import uuid4

import msgspec

from everstep.elastic.agent import events
from everstep.elastic.agent.events import Departure, Effect, Event, InjectedFault, Notice, Timer
from everstep.elastic.agent.hardware import NodeHardware
from everstep.elastic.agent.machine import AgentMachine
from everstep.elastic.agent.processes import NodeProcesses, NodeSpec
from everstep.elastic.agent.registration import Dropped, Registration
from everstep.elastic.agent.snapshot_keeper import SnapshotKeeper
from everstep.elastic.agent.spawn import Spawner
from everstep.elastic.config.operating import adopt
from everstep.elastic.faults.injection import injected
from everstep.elastic.faults.schema import Fault, fires_once
from everstep.elastic.faults.storage import StorageFaults
from everstep.elastic.linux.threads import Threads
from everstep.elastic.protocol.keys import (
    decode,
    encode,
    job_prefix,
    key_of,
    life_key,
    whole_plan_key,
)
from everstep.elastic.protocol.messages import (
    Adopt,
    AgentRecord,
    LeaderAlive,
    NewFault,
    NodeProgress,
    SnapshotRequested,
    StepDone,
    StoreMessage,
)
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.updates import SettingsChanged
from everstep.elastic.rendezvous.server import RendezvousServer
from everstep.elastic.run_files.debug_log import DebugLog
from everstep.elastic.run_files.own_errors import ErrorLog
from everstep.elastic.store.port import (
    AlreadyExists,
    Change,
    Lease,
    Store,
)
from everstep.health.events import DeviceId, FaultKind
from everstep.health.hardware import HardwareHealth

_OF_SIDE_JOBS = events.HardwareSeen | events.ProbeNews | events.StallChecked


class Life:
    """One registration of an agent (a *life*), which ends when the job has dropped it."""

    def __init__(
        self,
        spec: NodeSpec,
        store: Store,
        spawner: Spawner,
        make_processes: Callable[..., NodeProcesses],
        make_hardware: Callable[..., NodeHardware],
        snapshots: SnapshotKeeper,
        rendezvous: RendezvousServer,
        failures: Counter[tuple[DeviceId, FaultKind]],
    ) -> None:
        # Updates change this copy, which all parts of the life share.
        self._spec = spec = replace(spec, health=spec.health.model_copy())
        self._operating = SettingsChanged()
        self._store = store
        self._spawner = spawner
        self._debug_log = DebugLog.open(spec.logs, f"node{spec.node}")
        spec = replace(spec, debug_log=self._debug_log.address)
        self._processes = make_processes(spec, spawner, self.deliver, self._call)
        self._hardware = make_hardware(spec, self.deliver)
        self.machine: AgentMachine
        self._outbox: asyncio.Queue[events.Write | events.WriteProgress] = asyncio.Queue()
        self._being_written: StoreMessage | None = None
        self._rendezvous = rendezvous
        self._snapshots = snapshots
        self._saves = False
        self._errors = ErrorLog(spec.logs)
        self._failures = failures
        self._follows_progress = self._has_new_faults = False
        self._registration: Registration | None = None
        self._timers: dict[Timer | events.Retry, asyncio.TimerHandle] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._loop = asyncio.get_running_loop()
        self._end: asyncio.Future[Departure | None] = self._loop.create_future()

    @property
    def lease(self) -> Lease | None:
        """The agent's latest lease, once it has registered."""
        return self._registration.lease if self._registration is not None else None

    @property
    def lease_seconds(self) -> float:
        """The time for which the agent's registration in the store is guaranteed to last."""
        return self.lease.lasts_until - self._loop.time() if self.lease is not None else 0.0

    @property
    def is_over(self) -> bool:
        """Whether the agent has decided to exit, or to register again."""
        return self._end.done()

    @property
    def refused(self) -> int:
        """The number of clients that were rejected at the node's ports."""
        return self._rendezvous.refused + self._snapshots.server.refused

    async def run(
        self,
        asked_to_leave: asyncio.Event,
        leader_is_alive: asyncio.Event,
        hardware: HardwareHealth | None,
    ) -> Departure | None:
        """Run the node's workers until the agent's registration in the store ends.

        Returns why the agent exits, or None if the job has dropped the node and the agent must
        register again. `hardware` is the hardware's health as of the previous registration. All
        workers are dead when this call ends, however it ends.
        """
        store = self._store
        spec = self._spec
        self._leader_is_alive = leader_is_alive
        self.machine = AgentMachine(
            spec.node,
            await _next_life(store, spec.job, spec.node),
            spec.devices,
            await self._rendezvous.start(spec.host),
            map(_injected, spec.faults),
            spec.health,
            spec.kube_node,
            spec.rules,
            hardware,
            self._failures,
            self._snapshots.address,
            spec.rack,
            spec.host_name,
            spec.absent,
        )
        self._processes.rendezvous = self.machine.record.rendezvous
        seconds = spec.health.lease_seconds
        lease = await store.lease(seconds)
        registration = Registration(store, spec.job, self.machine.record, lease, seconds)
        try:
            await registration.begin()
            self._registration = registration
            prefix = job_prefix(spec.job)
            commands = await store.get_prefix(f"{prefix}commands/")
            plans = await store.get_prefix(f"{prefix}plan/")
            # The complete plan is read last, so that none of the changes after it are missing.
            whole = await store.get(whole_plan_key(spec.job))
            found = {**commands.values, **plans.values}
            if whole is not None:
                found[whole_plan_key(spec.job)] = whole
            recorded = tuple(self._decoded(found))
            for message in recorded:
                if isinstance(message, SettingsChanged):
                    self._adopt(message)
            self.deliver(events.Recorded(recorded))
            self._snapshots.deliver = self.deliver
            watched = [f"{prefix}commands/", f"{prefix}plan/"]
            if self.machine.devices.needs_progress:
                watched.append(f"{prefix}progress/")
                self._follows_progress = True
            for watched_prefix in watched:
                self._start(self._read(store.watch(watched_prefix, after=commands.revision)))
            self._start(self._write(registration))
            self._start(registration.follow_lease())
            self._start(registration.follow_record())
            self._start(self._drain_once(asked_to_leave))
            self._start(self._processes.watch())
            self._start(self._hardware.watch())
            self._spawner.add_listener(self.deliver)
            departure = await self._end
            if self._saves:
                # The node stays registered, so that the leader finds the files once it is gone.
                await self._snapshots.save()
            return departure
        except Dropped:
            return None
        finally:
            self._spawner.remove_listener(self.deliver)
            for timer in self._timers.values():
                timer.cancel()
            for task in self._tasks:
                task.cancel()
            with self._errors.contained("Stopping the probes"):
                self._hardware.close()
            self._processes.kill_all()
            self._snapshots.notice_period.record_end_of_training()
            self._snapshots.deliver = lambda _: None
            await asyncio.gather(*self._tasks, return_exceptions=True)
            await self._rendezvous.close()
            await registration.lease.revoke()

    def kill_workers(self) -> None:
        """Kill the workers that still run."""
        self._processes.kill_each()

    async def report_last_steps(self, token: str) -> None:
        """Write the step reports that `run` could not, unless a new launch has changed the `token`.

        Ranks train on while their agent cannot reach the store. The job may continue from their
        snapshot, which lacks the reports that they had already passed to the agent.
        """
        if token != self._spec.token:
            return
        for unsent in self._being_written, self._flush_progress():
            if not isinstance(unsent, NodeProgress):
                continue
            steps = tuple(it for it in unsent.reports if isinstance(it, StepDone) and it.awaited)
            if steps and not await self._is_trained_again(steps[-1]):
                late = msgspec.structs.replace(unsent, reports=steps, stall=None)
                await self._store.put(key_of(self._spec.job, late), encode(late))

    async def _is_trained_again(self, done: StepDone) -> bool:
        """Return whether a newer plan was made without a step."""
        stored = await self._store.get_prefix(f"{job_prefix(self._spec.job)}plan/")
        found = (it for it in self._decoded(stored.values) if isinstance(it, Adopt | PlanChange))
        plans = (it.plan if isinstance(it, Adopt) else it for it in found)
        return any(it.generation > done.generation and it.resume_step <= done.step for it in plans)

    # Events.

    def deliver(self, event: Event) -> None:
        """Pass an event to the state machine, and perform what it decides."""
        if isinstance(event, _OF_SIDE_JOBS):
            with self._errors.contained("Assessing the node's health"):
                self._handle(event)
        else:
            self._call(self._handle, event)

    def _handle(self, event: Event) -> None:
        if isinstance(event, events.WorkerWrote):
            self._snapshots.notice_period.record(event.message)
        for effect in self._debug_log.decide(self.machine.handle, event):
            self._perform(effect)
        if (
            self._has_new_faults
            and not self._follows_progress
            and self.machine.devices.awaits_healing
        ):
            # Only nodes with a fired fault watch, because thousands of agents cannot all do so.
            self._follows_progress = True
            self._start(self._read(self._store.watch(f"{job_prefix(self._spec.job)}progress/")))

    async def _read(self, changes: AsyncIterator[Change]) -> None:
        async for change in changes:
            if change.value is not None:
                for message in self._decoded({change.key: change.value}):
                    if isinstance(message, NewFault) and self.machine.orders.has_seen(message):
                        continue
                    if isinstance(message, SettingsChanged) and not self._adopt(message):
                        continue
                    self.deliver(message)
                    if isinstance(message, LeaderAlive):
                        self._leader_is_alive.set()
                    if isinstance(message, NewFault) and (fault := injected(message)) is not None:
                        self._add_fault(fault, message)
        raise AssertionError("A store watch of the agent ended unexpectedly.")

    def _adopt(self, changed: SettingsChanged) -> bool:
        """Take up the timeouts that an update has changed, and return whether they are news."""
        if not changed.is_newer_than(self._operating):
            return False
        self._operating = changed
        adopt(changed.values, health=self._spec.health)
        seconds = changed.values.get("checkpoint.timeout_seconds", self._spec.save_seconds)
        self._snapshots.save_seconds = seconds
        return True

    def _add_fault(self, fault: Fault, order: NewFault) -> None:
        self._has_new_faults = True
        self._processes.faults.append(fault)
        self._hardware.add_fault(fault)
        if fault.targets_storage:
            Threads().submit(storage_faults(self._spec).expect, fault)
        self.deliver(events.FaultAdded(_injected(fault), order, fault.at_step is not None))

    async def _drain_once(self, asked_to_leave: asyncio.Event) -> None:
        await asked_to_leave.wait()
        self.deliver(events.AskedToLeave(self._spec.clock.now()))

    def _expire(self, timer: Timer | events.Retry) -> None:
        self._timers.pop(timer, None)
        self.deliver(events.TimerExpired(timer))

    def _decoded(self, values: dict[str, bytes]) -> list[StoreMessage]:
        decoded = [decode(self._spec.job, key, value) for key, value in values.items()]
        return [message for message in decoded if message is not None]

    # Effects.

    def _perform(self, effect: Effect) -> None:
        match effect:
            case events.Write() | events.WriteProgress():
                self._outbox.put_nowait(effect)
            case events.SendToWorkers():
                self._processes.send(effect.message, effect.members)
                if isinstance(effect.message, SnapshotRequested) and effect.message.is_urgent:
                    self._snapshots.notice_period.begin(effect.message.generation)
            case events.Spawn():
                self._processes.spawn(
                    effect.member,
                    effect.faults,
                    thorough=effect.thorough,
                    skips_burn_in=effect.skips_burn_in,
                )
            case events.Inject(device, fault):
                self._hardware.inject(device, fault)
            case events.Identify(device, accelerator):
                with self._errors.contained("Naming a GPU for the probes"):
                    self._hardware.identify(device, accelerator)
            case events.Kill():
                self._processes.kill(effect.member, is_hung=effect.is_hung)
            case events.ReportWithSnapshots(report):
                held = self._snapshots.server.fence(report.generation)
                self._perform(events.Write(msgspec.structs.replace(report, snapshots=held)))
            case events.KeepSnapshot(generation, restore, fallback):
                self._snapshots.server.keep(generation, restore, fallback)
            case events.WriteShards(order):
                self._snapshots.write(order)
            case events.StartTimer():
                loop = asyncio.get_running_loop()
                self._timers[effect.timer] = loop.call_later(
                    effect.seconds, self._call, self._expire, effect.timer
                )
            case events.CancelTimer():
                # An error in a side job may have come between a decision and its effects.
                if timer := self._timers.pop(effect.timer, None):
                    timer.cancel()
            case events.EndLife():
                self._snapshots.notice_period.record_end_of_training()
                if not self._end.done():
                    self._saves = effect.saves
                    self._end.set_result(effect.departure)
            case _:
                assert_never(effect)

    async def _write(self, registration: Registration) -> None:
        while True:
            effect = await self._outbox.get()
            if isinstance(effect, events.Write):
                message: StoreMessage | None = effect.message
            else:
                message = self._flush_progress()
            if isinstance(message, AgentRecord):
                await registration.write(message)
            elif message is not None:
                self._being_written = message
                await self._store.put(key_of(self._spec.job, message), encode(message))
                self._being_written = None

    def _flush_progress(self) -> NodeProgress | None:
        with self._errors.contained("Thinning the workers' reports"):
            return self.machine.flush_progress()
        return self.machine.flush_progress(thins=False)

    # Errors in tasks and callbacks end the life. The event loop would only log them.

    def _start(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(coroutine)
        task.add_done_callback(self._finished)
        self._tasks.append(task)

    def _finished(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            return
        if isinstance(task.exception(), Dropped):
            self.deliver(Notice.RECORD_GONE)
        else:
            self._call(task.result)

    def _call(self, callback: Callable[..., None], *args: object) -> None:
        try:
            callback(*args)
        except Exception as error:
            if not self._end.done():
                self._end.set_exception(error)


def storage_faults(spec: NodeSpec) -> StorageFaults:
    """Return the injected faults of the storage, as the agent of a node sees them."""
    return StorageFaults(spec.logs.parent, spec.save, spec.clock.now)


def _injected(fault: Fault) -> InjectedFault:
    return InjectedFault(
        id=fault.id,
        fires_once=fires_once(fault),
        fails_worker=fault.fails_worker,
        heal_at_step=fault.heal_at_step,
        is_of_hardware=fault.is_of_hardware,
        may_hold_device=fault.may_hold_device,
    )


async def _next_life(store: Store, job: str, node: int) -> int:
    """Claim and return a registration (life) number that no agent of this node has had before."""
    while True:
        prefix = f"{life_key(job, node)}/"
        known = (await store.get_prefix(prefix)).values
        number = max((int(key.removeprefix(prefix)) for key in known), default=0) + 1
        try:
            # The value is unique, so a retried request can recognize its own earlier write.
            await store.create(f"{prefix}{number}", uuid4().bytes)
        except AlreadyExists:
            continue
        return number
