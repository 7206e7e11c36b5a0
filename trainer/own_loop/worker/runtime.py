"""The runtime inside a worker process, which performs what the worker's state machine decides.

The training thread waits for messages from the agent, adopts plans and runs steps. It passes each
event to the state machine (`trainer.own_loop.worker.machine`) and performs the resulting actions
(effects) in order.

When the agent passes on the order to stop for a new plan, the thread that reads the agent's
messages aborts the process groups that cannot continue. That ends any collective in which the
training thread is blocked. The training thread then reports its progress, waits for the plan and
adopts it. Another failure during this recovery raises an exception, after which the worker is ready
for the next plan.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from threading import TIMEOUT_MAX, Timer

import torch
import torch.distributed as dist

from everstep.elastic.checkpoint.manifest import Tier
from everstep.elastic.checkpoint.retries import StorageUnreadable
from everstep.elastic.faults.injection import injected
from everstep.elastic.faults.schema import Fault, FaultPhase
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.messages import (
    Anomaly,
    FaultFired,
    HealRequested,
    NewFault,
    Ready,
    SnapshotRequested,
    Stop,
)
from everstep.elastic.protocol.topology import Member
from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.elastic.store.job_clock import JobClock
from everstep.elastic.worker.heartbeat import HeartbeatSender
from everstep.elastic.worker.link import AgentLink, Received
from everstep.health.heartbeat import Activity
from everstep.ntp.uneven.comm.process_groups import ProcessGroups, connection_error
from everstep.ntp.uneven.comm.stable_group import StableGroup
from everstep.trainer.own_loop.worker import events
from everstep.trainer.own_loop.worker.events import Effect, Event, Order, Progress
from everstep.trainer.own_loop.worker.machine import WorkerMachine
from everstep.trainer.own_loop.worker.stack_snapshot import FlightRecorder, stack_snapshot
from everstep.trainer.own_loop.worker.trainable import CheckpointUnusable, Trainable


class StepAborted(RuntimeError):
    """The current step was abandoned because the controller told the workers to stop."""


class PlanMismatch(RuntimeError):
    """The ranks hold different plans with the same generation number."""


class Worker:
    """The runtime of one worker process, which trains an attached `Trainable` for `steps` steps.

    `save_every` has the checkpoint intervals, and `token` is the secret that the job's processes
    share. A worker that is told to stop aborts its process groups after at most
    `most_seconds_to_stop`. That time must be short enough for the worker to answer before the
    controller has it killed.
    """

    def __init__(
        self,
        member: Member,
        link: AgentLink,
        heartbeats: HeartbeatSender,
        groups: ProcessGroups,
        device: torch.device,
        steps: int,
        clock: JobClock,
        save_every: Mapping[Tier, int] | None = None,
        token: str = "",
        most_seconds_to_stop: float = TIMEOUT_MAX,
    ) -> None:
        self.member = member
        self.groups = groups
        self.machine = WorkerMachine(member, groups, steps, save_every)
        self._heartbeats = heartbeats
        self._link = link
        self._device = device
        self._clock = clock
        self._token = token
        self._most_seconds_to_stop = most_seconds_to_stop
        self.add_fault: Callable[[Fault], None] = lambda _: None
        """Receives the faults that are injected into the running job, in the link's thread."""
        self.heal_fault: Callable[[int], None] = lambda _: None
        self._rendezvous: RendezvousStore | None = None
        self._compute_began = self._valid_seconds = self._user_seconds = 0.0
        # How long the host took to launch forward and backward, if it did not wait for them.
        self._launch_seconds: float | None = None
        self._shown = Activity.AWAITING_PLAN

    def attach(self, trainable: Trainable, at: Callable[[FaultPhase], None]) -> None:
        """Set the trainer that this worker drives, and the fault injection hook `at`.

        The hook is called in each phase of a reconfiguration, while other ranks wait for this
        worker.
        """
        self._trainable = trainable
        self._at = at

    def start(self, accelerator: str = "", defect: str = "") -> None:
        """Start listening to the agent, and report that the worker is ready or has a `defect`."""
        self._link.start(self._receive)
        self._heartbeats.start(
            partial(stack_snapshot, self.member.device, self.groups, FlightRecorder()), self._clock
        )
        self._link.send(Ready(self.member, accelerator, defect))

    def adopt_next(self) -> bool:
        """Handle the agent's messages until this worker is reconfigured and has steps to run.

        Returns False if the job is over. Raises RuntimeError if the reconfiguration is interrupted.
        """
        while self.machine.awaits_plan:
            message = self._link.receive()
            if isinstance(message, Stop):
                return False
            if not isinstance(message, NewFault | HealRequested | SnapshotRequested):
                self.handle(message)
        return True

    def handle(self, event: Event) -> None:
        """Pass an event to the state machine, perform its actions, and handle follow-up events."""
        following: Event | None = event
        while following is not None:
            effects = self._decide(following)
            following = None
            for effect in effects:
                assert following is None, f"{effect} follows what leads to {following}"
                following = self._perform(effect)

    def begin_step(self) -> None:
        """Record the start of a step."""
        self._decide(Progress.STEP_BEGUN)

    def begin_validation(self) -> None:
        """Record that the step starts by computing a validation loss.

        Raises StepAborted if the worker has been told to stop, so that validation does not delay
        the recovery.
        """
        self._check()
        self._show(Activity.VALIDATION)

    def begin_computing(self, valid_seconds: float = 0.0) -> None:
        """Record the start of the forward pass, after `valid_seconds` of validation."""
        self._valid_seconds = valid_seconds
        # Stopping here costs a healthy replica its groups, which only validation justifies.
        if valid_seconds:
            self._check()
        self._show(self.machine.activity)
        self.groups.collective_log.begin_step()
        self._compute_began, self._user_seconds = time.perf_counter(), 0.0

    @contextmanager
    def in_user_code(self, activity: Activity) -> Iterator[None]:
        """Mark a block that waits for data or runs a callback.

        The block has its own deadline. It does not count as compute time, which would make this GPU
        look like a straggler.
        """
        before, began, clock = self._shown, time.perf_counter(), self.groups.collective_log.clock
        clock.pause()
        self._show(activity)
        try:
            yield
        finally:
            self._show(before)
            clock.resume()
            self._user_seconds += time.perf_counter() - began

    def reach_boundary(self, unmixed: bool) -> None:
        """Record the end of the backward pass. Raises StepAborted if this worker must stop at once.

        `unmixed` means that no other replica's gradients can have been added to this rank's.
        """
        groups = self.groups
        groups.collective_log.reach_boundary()
        runs_ahead = not self.stop_requested() and self.run_ahead(groups.tensor)
        if not runs_ahead:
            self._wait_for(groups.tensor, groups.pipeline, groups.ep_group)
        seconds = time.perf_counter() - self._compute_began - self._user_seconds
        self._launch_seconds = seconds if runs_ahead else None
        # A stop may be announced at this moment, and a queued backward pass that is aborted leaves
        # garbage. Gradients are therefore kept only if the host has waited for them.
        reached = events.BoundaryReached(
            unmixed and not runs_ahead, None if runs_ahead else seconds
        )
        for effect in self._decide(reached):
            assert isinstance(effect, events.Abort)
            raise StepAborted(effect.reason)

    def run_ahead(self, of: StableGroup) -> bool:
        """Record a CUDA event after the NCCL collectives that are queued in process group `of`.

        The host does not wait for them, so hang diagnosis uses the event to tell where the GPU is.
        Returns False, and does nothing, if the group's operations are not queued on the GPU.
        """
        if of.queues:
            self.groups.collective_log.run_ahead(of.newest, self.groups.communicators)
        return of.queues

    def _wait_for(self, *groups: StableGroup | None) -> None:
        """Wait for these process groups' queued operations. Raises GroupAborted if aborted."""
        for group in groups:
            if group is not None:
                group.settle(self._device)

    def hold_gradients(self) -> None:
        """Wait until the GPU has finished the gradient reduction, and tell the state machine."""
        collective_log = self.groups.collective_log
        if collective_log.ahead:
            self._wait_for(self.groups.stage)
        if self._launch_seconds is not None:
            on_gpu = collective_log.clock.elapsed() - self._user_seconds
            self.machine.compute_seconds = max(self._launch_seconds, on_gpu)
        self._decide(Progress.GRADIENTS_REDUCED)

    def forget_step_times(self) -> None:
        """Allow the next step to take much longer than earlier steps without counting as a hang."""
        self.machine.cold = True

    def repeat_step(self) -> None:
        """Record that all ranks run the step again, because its result is suspicious."""
        self._decide(Progress.STEP_REPEATED)
        self._compute_began, self._user_seconds = time.perf_counter(), 0.0

    def give_up_step(self, anomaly: Anomaly) -> None:
        """Abandon the step, as all ranks do, and leave the numerical fault to the controller."""
        self.handle(events.StepGivenUp(anomaly))

    def report(self, anomaly: Anomaly) -> None:
        """Report a numerical fault that does not stop the step."""
        if self.machine.reports_at_once:
            self._link.send(anomaly)

    def commit(
        self,
        vote: tuple[float, ...],
        *,
        pause: bool,
        save: frozenset[Tier] = frozenset(),
        writing: int = 0,
    ) -> None:
        """Run the step's optimizer update once all ranks have agreed to, and report the step.

        `vote` is the result of the step's final all-reduce. See `VoteHeld` for the other arguments.
        """
        self.handle(events.VoteHeld(vote, pause, save, writing))

    def interrupted(self, error: Exception) -> None:
        """Handle an `error` that ended a step or a recovery, and unblock this rank's peers."""
        self.groups.collective_log.clock.end()
        # The replica's groups count as intact only once backward has left them.
        self.groups.tensor.catch_up()
        # torch's error only describes the broken group. The root cause says what happened.
        root = connection_error(error) or error
        self.handle(events.Interrupted(f"{type(root).__name__}: {root}"))

    def leave(self) -> None:
        """Free the state and the communicators, because the job continues without this worker."""
        for effect in self.machine.leave():
            self._perform(effect)

    def announce_fault(self, fault: int, step: int, phase: str) -> None:
        """Report that an injected fault is about to fire in this process."""
        self._link.send(FaultFired(fault, self.member, step, phase, self._clock.now()))

    # This is a method so that gradient sync can poll it as a callback.
    def stop_requested(self) -> bool:
        """Return whether the controller has told the worker to abandon its step at once."""
        return self.machine.stop_requested

    def _receive(self, message: Received) -> None:
        """Act on urgent messages from the agent at once, in the thread that reads them.

        Such a message aborts process groups, finalizes a checkpoint, or injects or heals a fault.
        """
        if isinstance(message, HealRequested):
            self.heal_fault(message.fault)
            return
        fault = injected(message) if isinstance(message, NewFault) else None
        # A spare ignores an immediate fault, which would otherwise fire once it gets a position.
        if fault is not None and (fault.at_step is not None or self.machine.plan is not None):
            self.add_fault(fault)
        for effect in self.machine.receive(message):
            match effect:
                case events.AbortGroups():
                    self._abort(effect)
                    if effect.keep and self.groups.replica_queues:
                        self._abort_all_if_late()
                case events.WriteManifest(plan, finalize):
                    self._trainable.finalize(plan, finalize)

    def _abort(self, effect: events.AbortGroups) -> None:
        rendezvous = self._rendezvous
        if rendezvous is not None:
            rendezvous.abort()
        self.groups.abort(keep=effect.keep)

    def _abort_all_if_late(self) -> None:
        """Start a timer that aborts all process groups if this worker does not stop in time.

        The timer also aborts the TP and pipeline groups, which a healthy replica otherwise keeps
        (`trainer.own_loop.worker.machine`).
        """
        machine, generation = self.machine, self.machine.generation

        def check() -> None:
            if machine.generation == generation and not machine.awaits_plan:
                self.groups.abort()

        timer = Timer(machine.seconds_to_stop(self._most_seconds_to_stop), check)
        timer.daemon = True
        timer.start()

    def _decide(self, event: Event) -> list[Effect]:
        machine = self.machine
        before = machine.activity
        effects = machine.handle(event, self._clock.now())
        if machine.activity is not before:
            self._show(machine.activity)
        return effects

    def _show(self, activity: Activity) -> None:
        """Set the activity that heartbeats report."""
        machine, self._shown = self.machine, activity
        self._heartbeats.log.begin(
            activity,
            machine.session.step,
            time.monotonic(),
            generation=machine.generation,
            cold=machine.cold,
        )

    def _perform(self, effect: Effect) -> Event | None:
        """Perform one action of the state machine, and return the resulting event, if any."""
        trainable = self._trainable
        match effect:
            case events.Send(message):
                self._link.send(message)
            case events.SendLater(message):
                self._link.send_later(message)
            case events.AbortGroups():
                self._abort(effect)
            case Order.CLOSE_GROUPS:
                self.groups.close()
            case Order.PROMOTE:
                trainable.promote()
                # The old state is in torch's cache, and the first step needs memory to connect.
                self.groups.release_cached_memory()
            case Order.DISCARD:
                trainable.discard()
            case Order.RELEASE:
                trainable.release()
            case Order.DROP_SAVE:
                trainable.drop_save()
            case events.Save(checkpoint, tiers):
                trainable.save(checkpoint, tiers)
            case events.Abort(reason):
                raise StepAborted(reason)
            case events.BuildGroups():
                self._build(effect)
                return Progress.GROUPS_BUILT
            case events.Exchange(plan, place, donates):
                self._at(FaultPhase.RESHARD)
                try:
                    if donates:
                        trainable.donate(plan, place)
                    else:
                        trainable.reshard(plan, place)
                except CheckpointUnusable as error:
                    return events.CheckpointUnusable(str(error))
                except StorageUnreadable as error:
                    return events.CheckpointUnusable(str(error), is_damaged=False)
                self._wait_for(self.groups.reshard_group)
                return Progress.SHARDS_EXCHANGED
            case Order.PASS_BARRIER:
                flag = torch.zeros(1, device=self._device)
                dist.all_reduce(flag, group=self.groups.reshard_group)
                # Only this read proves that all ranks have received their shards.
                self.groups.reshard_group.read_together(flag)
                return Progress.BARRIER_PASSED
            case events.Apply(step, vote):
                trainable.apply(step, vote)
                own = self.groups.collective_log.clock.seconds()
                return events.StepApplied(trainable.describe(step, vote), self._valid_seconds, own)
        return None

    def _build(self, effect: events.BuildGroups) -> None:
        plan = effect.plan
        timeout = self.groups.build_timeout_seconds
        store = RendezvousStore(plan.rendezvous, timeout, self._token)
        self._rendezvous = store
        try:
            # The link's thread can now abort a wait for the store, but may have tried earlier.
            self._check()
            self._at(FaultPhase.REBUILD)
            self.groups.adopt(
                plan.groups_of(effect.rank),
                [str(assignment.member) for assignment in plan.participants],
                effect.rank,
                plan.generation,
                store,
                effect.kept,
            )
        finally:
            self._rendezvous = None
            store.close()
        # The link's thread may have aborted the groups before the new ones were added.
        self._check()
        self._compare_digests(plan)

    def _check(self) -> None:
        announcement = self.machine.announcement
        if announcement is not None and self.machine.stop_requested:
            raise StepAborted(announcement.reason)

    def _compare_digests(self, plan: OwnLoopPlan) -> None:
        mine = int.from_bytes(hashlib.sha256(plan.digest.encode()).digest()[:6], "big")
        both = torch.tensor([mine, -mine], dtype=torch.float64, device=self._device)
        dist.all_reduce(both, op=dist.ReduceOp.MAX, group=self.groups.reshard_group)
        most, least = self.groups.reshard_group.read_together(both).tolist()
        if most != -least:
            raise PlanMismatch(f"The ranks hold different plans for generation {plan.generation}.")
