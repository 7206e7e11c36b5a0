"""The runtime inside a worker process: performs what the worker's machine decides.

The training thread waits for messages from the agent, adopts plans and runs steps; whatever happens
goes to the machine (`elastic.worker.machine`) as an event, and the machine's effects are performed
in their order. When the agent announces a new generation, the link's thread severs the groups that
cannot go on, which ends whatever collective the training thread is blocked in. That thread then
reports where it stands, waits for the plan, and adopts it. A further failure during any of this
ends it with an exception, and the worker stands ready for the next generation.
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
from everstep.elastic.faults.injection import injected
from everstep.elastic.faults.schema import Fault, FaultPhase
from everstep.elastic.protocol.messages import (
    Anomaly,
    FaultFired,
    HealRequested,
    NewFault,
    Ready,
    Stop,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.elastic.store.job_clock import JobClock
from everstep.elastic.worker import events
from everstep.elastic.worker.events import Effect, Event, Order, Progress
from everstep.elastic.worker.heartbeat import HeartbeatSender
from everstep.elastic.worker.link import AgentLink, Received
from everstep.elastic.worker.machine import WorkerMachine
from everstep.elastic.worker.stack_snapshot import FlightRecorder, stack_snapshot
from everstep.elastic.worker.trainable import CheckpointUnusable, Trainable
from everstep.health.heartbeat import Activity
from everstep.ntp.comm.process_groups import ProcessGroups, connection_error
from everstep.ntp.comm.stable_group import StableGroup


class StepAborted(RuntimeError):
    """The step in flight was given up because a new generation was announced."""


class PlanMismatch(RuntimeError):
    """The ranks of a generation hold different plans."""


class Worker:
    """One worker process in the cluster, which runs `steps` steps of what is attached to it.

    `save_every`: see `elastic.worker.machine.WorkerMachine`. `token` is that of the job.
    `most_seconds_to_stop` must leave time to answer before the controller kills a late worker.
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
        """Takes the faults that are injected while the job runs, in the link's thread."""
        self.heal_fault: Callable[[int], None] = lambda _: None
        self._rendezvous: RendezvousStore | None = None
        self._compute_began = self._valid_seconds = self._user_seconds = 0.0
        # How long the host took to launch forward and backward, if it did not wait for them.
        self._launch_seconds: float | None = None
        self._shown = Activity.AWAITING_PLAN

    def attach(self, trainable: Trainable, at: Callable[[FaultPhase], None]) -> None:
        """Train `trainable`. `at` is called in the middle of each phase of an adoption, while
        others wait for this worker: injected faults strike there."""
        self._trainable = trainable
        self._at = at

    def start(self, accelerator: str = "", defect: str = "") -> None:
        """Begin to listen, and say that this worker is ready, or that its device has a `defect`."""
        self._link.start(self._receive)
        self._heartbeats.start(
            partial(stack_snapshot, self.member.device, self.groups, FlightRecorder()), self._clock
        )
        self._link.send(Ready(self.member, accelerator, defect))

    def adopt_next(self) -> bool:
        """Handle messages until a plan is adopted that has steps for this worker.

        Returns False if the job is over. Raises RuntimeError if the adoption is interrupted.
        """
        while self.machine.awaits_plan:
            message = self._link.receive()
            if isinstance(message, Stop):
                return False
            if not isinstance(message, NewFault | HealRequested):
                self.handle(message)
        return True

    def handle(self, event: Event) -> None:
        """Pass an event to the machine, perform what follows, and so on with what that leads to."""
        following: Event | None = event
        while following is not None:
            effects = self._decide(following)
            following = None
            for effect in effects:
                assert following is None, f"{effect} follows what leads to {following}"
                following = self._perform(effect)

    def begin_step(self) -> None:
        """A step starts."""
        self._decide(Progress.STEP_BEGUN)

    def begin_validation(self) -> None:
        """The step measures the loss on some validation data first.

        Raises StepAborted if this worker is to stop: others would wait for too long.
        """
        self._check()
        self._show(Activity.VALIDATION)

    def begin_computing(self, valid_seconds: float = 0.0) -> None:
        """What precedes forward and backward is done; validation took `valid_seconds` of it."""
        self._valid_seconds = valid_seconds
        self._check()
        self._show(self.machine.activity)
        self.groups.collective_log.begin_step()
        self._compute_began, self._user_seconds = time.perf_counter(), 0.0

    @contextmanager
    def in_user_code(self, activity: Activity) -> Iterator[None]:
        """Wait for data, or run a callback. That has its own deadline, and does not count as
        compute time, which would make this GPU look like a straggler."""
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
        """Forward and backward are done. Raises StepAborted if this worker is to stop at once.

        `unmixed`: no other replica's gradients may have come into this rank's.
        """
        groups = self.groups
        groups.collective_log.reach_boundary()
        runs_ahead = not self.stop_requested() and self.run_ahead(groups.tensor)
        if not runs_ahead:
            self._wait_for(groups.tensor, groups.pipeline, groups.ep_group)
        seconds = time.perf_counter() - self._compute_began - self._user_seconds
        self._launch_seconds = seconds if runs_ahead else None
        # A stop may be announced just now, and a backward pass that is aborted later leaves any
        # numbers. So gradients are kept only after a wait for them.
        reached = events.BoundaryReached(
            unmixed and not runs_ahead, None if runs_ahead else seconds
        )
        for effect in self._decide(reached):
            assert isinstance(effect, events.Abort)
            raise StepAborted(effect.reason)

    def run_ahead(self, of: StableGroup) -> bool:
        """Continue without a wait for this group, if it queues; returns whether it does."""
        if of.queues:
            self.groups.collective_log.run_ahead(of.newest, self.groups.communicators)
        return of.queues

    def _wait_for(self, *groups: StableGroup | None) -> None:
        """Have these groups settled. Raises GroupSevered if one was severed before that."""
        for group in groups:
            if group is not None:
                group.settle(self._device)

    def hold_gradients(self) -> None:
        """The reduced gradients are held. Waits for the GPU, unless a later result was read."""
        collective_log = self.groups.collective_log
        if collective_log.ahead:
            self._wait_for(self.groups.stage)
        if self._launch_seconds is not None:
            on_gpu = collective_log.clock.elapsed() - self._user_seconds
            self.machine.compute_seconds = max(self._launch_seconds, on_gpu)
        self._decide(Progress.GRADIENTS_REDUCED)

    def forget_step_times(self) -> None:
        """The next step may take much longer than those before, and is no hang if it does."""
        self.machine.cold = True

    def repeat_step(self) -> None:
        """The result of the vote is not believed: the step runs again, on all ranks."""
        self._decide(Progress.STEP_REPEATED)
        self._compute_began, self._user_seconds = time.perf_counter(), 0.0

    def give_up_step(self, anomaly: Anomaly) -> None:
        """Leave the step to the controller, as all ranks do."""
        self.handle(events.StepGivenUp(anomaly))

    def report(self, anomaly: Anomaly) -> None:
        """Report what was wrong with a step that goes on."""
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
        """Apply the step in flight with its vote, and report it. `pause`: stop after it; `save` and
        `writing`: see `events.VoteHeld`."""
        self.handle(events.VoteHeld(vote, pause, save, writing))

    def interrupted(self, error: Exception) -> None:
        """The step or the adoption ended with `error`: wake whoever waits for this worker."""
        self.groups.collective_log.clock.end()
        # The replica's groups count as intact only once backward has left them.
        self.groups.tensor.catch_up()
        # torch's own error of a broken group describes the group; its root says what happened.
        root = connection_error(error) or error
        self.handle(events.Interrupted(f"{type(root).__name__}: {root}"))

    def leave(self) -> None:
        """Others go on without this worker."""
        for effect in self.machine.leave():
            self._perform(effect)

    def announce_fault(self, fault: int, step: int, phase: str) -> None:
        """Say that an injected fault strikes this process now."""
        self._link.send(FaultFired(fault, self.member, step, phase, self._clock.now()))

    # A method, as gradient sync asks it again and again.
    def stop_requested(self) -> bool:
        """Whether a new generation is announced that does not wait."""
        return self.machine.stop_requested

    def _receive(self, message: Received) -> None:
        """In the link's thread: what must not wait for the training thread."""
        if isinstance(message, HealRequested):
            self.heal_fault(message.fault)
            return
        fault = injected(message) if isinstance(message, NewFault) else None
        # What is to strike now is not for a spare, whenever that gets a place.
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
        """Sever the kept groups too, unless this worker stops in time. The machine says why."""
        machine, generation = self.machine, self.machine.generation

        def check() -> None:
            if machine.generation == generation and not machine.awaits_plan:
                self.groups.abort()

        timer = Timer(machine.seconds_to_stop(self._most_seconds_to_stop), check)
        timer.daemon = True
        timer.start()

    def _decide(self, event: Event) -> list[Effect]:
        decided = self.machine
        before = decided.activity
        effects = decided.handle(event, self._clock.now())
        if decided.activity is not before:
            self._show(decided.activity)
        return effects

    def _show(self, activity: Activity) -> None:
        """What heartbeats report from now on."""
        decided, self._shown = self.machine, activity
        self._heartbeats.log.begin(
            activity,
            decided.session.step,
            time.monotonic(),
            generation=decided.generation,
            cold=decided.cold,
        )

    def _perform(self, effect: Effect) -> Event | None:
        """Perform one effect; returns the event that it leads to, if any."""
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
                # The old state is in the cache now, and the first step makes new connections.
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
                self._wait_for(self.groups.meeting)
                return Progress.SHARDS_EXCHANGED
            case Order.PASS_BARRIER:
                flag = torch.zeros(1, device=self._device)
                dist.all_reduce(flag, group=self.groups.meeting)
                # Only now is it known that all have received what was sent to them.
                self.groups.meeting.read_together(flag)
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
            # From here on the link's thread can end a wait for the store; it may have tried before.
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
        # The link's thread may have severed the groups before these were among them.
        self._check()
        self._compare_digests(plan)

    def _check(self) -> None:
        announcement = self.machine.announcement
        if announcement is not None and self.machine.stop_requested:
            raise StepAborted(announcement.reason)

    def _compare_digests(self, plan: Plan) -> None:
        mine = int.from_bytes(hashlib.sha256(plan.digest.encode()).digest()[:6], "big")
        both = torch.tensor([mine, -mine], dtype=torch.float64, device=self._device)
        dist.all_reduce(both, op=dist.ReduceOp.MAX, group=self.groups.meeting)
        most, least = self.groups.meeting.read_together(both).tolist()
        if most != -least:
            raise PlanMismatch(f"generation {plan.generation}: the ranks hold different plans")
