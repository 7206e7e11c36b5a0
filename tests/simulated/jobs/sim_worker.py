"""A simulated worker process around the real worker machine.

The machine (`trainer.own_loop.worker.machine`) decides; this file is the world that its effects
meet: communicators, shards, a step that takes virtual time, and a process that may be stopped or
killed anywhere. The training thread is a generator that yields what it blocks on. `receive` is the
link's thread: it runs whenever a message arrives, also while the training thread is blocked.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator
from functools import partial
from typing import TYPE_CHECKING, Any

import pieces
from links import Broken, Comm, StepAborted
from pieces import Values, comes_from, mix
from sim_clocks import SimClocks
from sim_gradient import Gradient
from sim_groups import Groups
from sim_link import SimLink
from sim_node_disk import saved_values
from sim_numbers import Verdict
from sim_process import Mailbox, Process, Task, Wait
from sim_writer import SimWriter

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.protocol.messages import (
    Adopt,
    AgentMessage,
    Quiesce,
    Ready,
    StepMetrics,
    Stop,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.plan_history import PlanHistory
from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.geometry import SlotRef
from everstep.ntp.layout.groups import Coordinate, GroupAxis
from everstep.trainer.own_loop.worker import events
from everstep.trainer.own_loop.worker.events import Effect, Event, Order, Progress
from everstep.trainer.own_loop.worker.machine import WorkerMachine
from everstep.trainer.own_loop.worker.trainable import StepOutcome

if TYPE_CHECKING:
    from world import World

Thread = Generator[Wait, Any, None]


class SimWorker:
    """One process. `wrote` is called when it has written to its agent, into `link.pipe`.

    `clocks` are those of its host, `values` the shards of the place `held_at`, `pending` those
    received for another plan.
    """

    def __init__(
        self, world: World, member: Member, clocks: SimClocks, wrote: Callable[[SimWorker], None]
    ) -> None:
        self.member = member
        self.clocks = clocks
        self.world = world
        self.clock = world.clock
        self.oracle = world.oracle
        self.process = Process(world.clock, str(member))
        self.link = SimLink(partial(wrote, self))
        self.groups = Groups(member)
        every = world.checkpoints.steps_between_saves
        self.machine = WorkerMachine(member, self.groups, world.shape.steps, every)
        self.excused_until = 0.0
        # Until then it may have waited for another that took its time.
        self.waited_until = -math.inf
        self.plan_due = 0.0
        self.answered = 0
        self.values: Values = {}
        self.gradient = Gradient()
        self.held_at = self.pending_at = Coordinate(0, 0, 0)
        self.pending: Values | None = None
        self._restored: Values = {}
        self._pending_gradient = Gradient()
        self.writer = SimWriter(self)
        self._plans = PlanHistory()
        self._inbox = Mailbox()
        self._thread = Task(self.process, self._life())

    def start(self) -> None:
        """Run the training thread up to its first wait."""
        self._thread.start()

    @property
    def dead(self) -> bool:
        """Whether the process is no more."""
        return self.process.dead

    @property
    def hung(self) -> bool:
        """Whether the process is stopped."""
        return self.process.stopped

    @property
    def step(self) -> int:
        """The step that it works on."""
        return self.machine.session.step

    def waits_since(self) -> float | None:
        """Since when it has been waiting for others, if it is."""
        return self.groups.waits_since()

    def doing(self) -> tuple[int, int, bool, None] | None:
        """Step, generation, whether the step is cold, and whereabouts; None: it awaits a plan."""
        machine = self.machine
        return None if machine.awaits_plan else (self.step, machine.generation, machine.cold, None)

    @property
    def slot(self) -> SlotRef:
        """This worker's slot, as the geometry of its stage names it."""
        return self.machine.coordinate.slot_ref

    def receive(self, message: AgentMessage) -> None:
        """The link's thread: end what cannot complete any more, then queue the message."""
        if isinstance(message, Adopt | PlanChange):
            self._plans.add(message)
            plan = self._plans.newest()
            assert plan is not None
            message = Adopt(plan)
        for effect in self.machine.receive(message):
            match effect:
                case events.AbortGroups(keep):
                    self.groups.stop(keep)
                case events.WriteManifest(plan, finalize):
                    self.writer.finalize(plan, finalize)
        self._inbox.put(message)

    # The training thread.

    def _life(self) -> Thread:
        self.link.send(Ready(self.member))
        while True:
            try:
                while self.machine.awaits_plan:
                    message = yield self._inbox.get
                    if isinstance(message, Stop):
                        return
                    yield from self._handle(message)
                yield from self._step()
            except (Broken, StepAborted) as error:
                yield from self._handle(events.Interrupted(str(error)))

    def _handle(self, event: Event) -> Thread:
        yield from self._follow(self._decide(event))

    def _decide(self, event: Event) -> list[Effect]:
        if isinstance(event, Quiesce):
            self.answered = event.generation
        effects = self.machine.handle(event, self.clocks.now())
        if isinstance(event, events.StepApplied):
            self.oracle.committed(self)
        return effects

    def _follow(self, effects: list[Effect]) -> Thread:
        """Perform effects, and those of the event that the last of them leads to, and so on."""
        while effects:
            following = None
            for effect in effects:
                following = yield from self._perform(effect)
            effects = [] if following is None else self._decide(following)

    def _perform(self, effect: Effect) -> Generator[Wait, Any, Event | None]:
        match effect:
            case events.Send(message):
                self.link.send(message)
            case events.SendLater(message):
                self.link.send_later(message)
            case events.AbortGroups(keep):
                self.groups.abort(keep)
            case Order.CLOSE_GROUPS:
                self.groups.close()
            case Order.PROMOTE:
                self._promote()
            case Order.DISCARD:
                self.pending = None
            case Order.RELEASE:
                self.values, self.pending, self.gradient = {}, None, Gradient()
            case Order.DROP_SAVE:
                self.writer.drop()
            case events.Save(checkpoint, tiers):
                self.writer.save(checkpoint, tiers)
            case events.Abort(reason):
                raise StepAborted(reason)
            case events.BuildGroups():
                yield from self._build(effect)
                return Progress.GROUPS_BUILT
            case events.Exchange(plan):
                if plan.checkpoint is not None:
                    problem = yield from self._read(plan, plan.checkpoint, effect.place)
                    if problem is not None:
                        return events.CheckpointUnusable(problem)
                yield from self._exchange(effect)
                return Progress.SHARDS_EXCHANGED
            case Order.PASS_BARRIER:
                yield self.groups.reshard_group.join(self.member)
                return Progress.BARRIER_PASSED
            case events.Apply(step, vote):
                return self._apply(step, vote)
        return None

    def _build(self, effect: events.BuildGroups) -> Thread:
        plan = effect.plan
        self.clock.check(
            plan.generation >= self.answered,
            "%s acts on plan %d, overtaken by %d",
            *(self.member, plan.generation, self.answered),
        )
        yield self._sleep(0.1)
        wanted = {
            (spec.axis, spec.index): tuple(plan.participants[r].member for r in spec.ranks)
            for spec in plan.groups_of(effect.rank)
        }
        yield from self.groups.adopt(effect, wanted, self.world.communicator)
        if self.machine.stop_requested:
            raise StepAborted("a new generation was announced")
        digests = yield self.groups.reshard_group.join(self.member, self.world.digest(plan))
        self.clock.check(len(set(digests)) == 1, "the ranks hold different plans")

    def _read(
        self, plan: Plan, checkpoint: CheckpointId, place: Coordinate
    ) -> Generator[Wait, Any, str | None]:
        """Read this worker's values from a checkpoint, if it is to; returns why it cannot."""
        self._restored = {}
        if not (wanted := pieces.read(self.world.shape, plan, place)):
            return None
        self.world.injector.happened("restoring")
        location = self.world.location
        yield self.process.sleep(location.delay())
        if plan.sources:
            disks = {str(agent.node): agent.disk for agent in self.world.agents.values()}
            found = saved_values(disks, plan, checkpoint, place.stage)
            if found is None:
                return "a node does not have its part"
            self._restored = {piece: found[piece] for piece in wanted}
            return None
        if (problem := location.problem(checkpoint)) is not None:
            return problem
        saved = location.folders[checkpoint].values(place.stage)
        self._restored = {piece: saved[piece] for piece in wanted}
        return None

    def _exchange(self, effect: events.Exchange) -> Thread:
        plan, place = effect.plan, effect.place
        # A mover sends what it holds of its old place.
        old = place if effect.donates else comes_from(plan, place)
        held = self._restored if plan.checkpoint is not None else self.values
        try:
            sent = pieces.sent(self.world.shape, plan, self.member, old, held)
            sent |= pieces.experts_sent(plan, self.member, old, held)
        except KeyError as piece:
            raise self.clock.violation(f"{self.member} is to send {piece}, lacks it") from piece
        sources = frozenset(pieces.senders(plan, self.member, place))
        sources |= pieces.expert_senders(plan, self.member, old, place)
        posted = yield self.groups.reshard_group.exchange(self.member, sent, sources)
        if effect.donates:
            return
        after = pieces.begun(self.world.shape, plan, self.member, place, held)
        for each in posted:
            gained = pieces.received(each, place.slot_ref)
            twice = sorted(map(str, gained.keys() & after.keys()))
            self.clock.check(not twice, "%s gets %s twice", place.slot_ref, twice)
            after |= gained
        self.pending, self.pending_at = after, place
        stays = bool(self.values) and self.held_at == place
        self._pending_gradient = self.gradient.under(plan, place.replica, stays)

    def _promote(self) -> None:
        assert self.pending is not None
        self.values, self.pending = self.pending, None
        self.gradient, self.held_at = self._pending_gradient, self.pending_at
        plan = self.machine.plan
        assert plan is not None
        if self.machine.layout_generation == plan.generation:
            self.oracle.switched(self, plan)

    def _apply(self, step: int, vote: tuple[float, ...]) -> Event:
        size = self.oracle.sizes[step]
        self.clock.check(vote[0] == size, "step %d had %s samples", step, vote[0])
        for piece, value in self.values.items():
            self.values[piece] = mix(value, step, self.world.shape.global_batch_size)
        step_metrics = StepMetrics(0.0, 0.0, int(vote[0]), "")
        return events.StepApplied(
            StepOutcome(step_metrics, None, None), 0.0, self.world.own_seconds(self, step)
        )

    # A step of the trainer, in time instead of tensors.

    def _step(self) -> Thread:
        plan, place, step = self.machine.plan, self.machine.coordinate, self.machine.session.step
        assert plan is not None
        inside = [self.groups.comms[GroupAxis.TENSOR, (place.replica, place.stage)]]
        pipeline = self.groups.comms.get((GroupAxis.PIPELINE, (place.replica, place.slot)))
        if pipeline is not None:
            inside.append(pipeline)
        if plan.ep_groups is not None:
            inside.append(
                self.groups.comms[
                    GroupAxis.EP_GROUP, (plan.ep_group_of(place.replica), place.stage)
                ]
            )
        self._decide(Progress.STEP_BEGUN)
        run = 0
        while True:
            vote = yield from self._run(plan, place, step, inside, again=run > 0)
            verdict = self.world.numbers.verdict(plan, step, run)
            if verdict is not Verdict.RUN_AGAIN:
                break
            self._decide(Progress.STEP_REPEATED)
            run += 1
        if verdict is Verdict.GIVEN_UP:
            self.oracle.avoidance.is_calm = False
            anomaly = self.world.numbers.anomaly(plan, step, self.member, self.clocks.now())
            yield from self._handle(events.StepGivenUp(anomaly))
            return
        asked = frozenset(tier for tier, ranks in zip(Tier, vote[2:], strict=False) if ranks)
        held = events.VoteHeld(vote, vote[1] > 0, asked, int(vote[4]))
        effects = self._decide(held)
        self.world.reached(self, "voted")
        yield self._sleep(0.1)
        self.oracle.votes(self)
        yield from self._follow(effects)
        self.world.reached(self, "committed")

    def _run(
        self, plan: Plan, place: Coordinate, step: int, inside: list[Comm], again: bool
    ) -> Generator[Wait, Any, tuple[float, ...]]:
        """Run the step up to its vote, and return that."""
        self.gradient.begin(self.clock, plan, place.replica, step, again)
        self.world.reached(self, "computing")
        for comm in inside:
            yield comm.join(self.member)
        yield self._sleep(0.5)
        # Backends differ in whether a sync that begins within backward reduces at once.
        self.gradient.mixed = self.clock.seed % 2 == 0 and not self.machine.stop_requested
        for comm in inside:
            yield comm.join(self.member)
        self.gradient.complete()
        unmixed, seconds = not self.gradient.mixed, 0.5 + 0.3 * place.replica
        yield from self._follow(self._decide(events.BoundaryReached(unmixed, seconds)))
        self.gradient.mixed = True
        yield from self._synchronize(plan, place)
        self._decide(Progress.GRADIENTS_REDUCED)
        self.oracle.prepared(self)
        self.world.reached(self, "prepared")
        return (yield from self.vote(plan, place))

    def _synchronize(self, plan: Plan, place: Coordinate) -> Thread:
        if (home := self.groups.comms.get((GroupAxis.HOME, (place.stage, place.slot)))) is not None:
            yield home.join(self.member)
        if any(replica.degree < plan.layout.tp_base for replica in plan.layout.replicas):
            # The exchange with the replicas where a slot is vacant.
            yield self.groups.stage(place.stage).join(self.member)
        if plan.experts is not None:
            own = plan.experts.held[place.slot_ref][0].slot
            if home := self.groups.comms.get((GroupAxis.EXPERT_HOME, (place.stage, own))):
                yield home.join(self.member)
            # The exchange with reduced teams, and with mirrors.
            yield self.groups.stage(place.stage).join(self.member)

    def vote(self, plan: Plan, place: Coordinate) -> Generator[Wait, Any, tuple[float, ...]]:
        """The all-reduce over all ranks; one slot of each replica gives its number of samples."""
        counts = place.stage == 0 and place.slot == plan.layout.replica(place.replica).active[0]
        samples = float(len(self.gradient.samples)) if counts else 0.0
        machine = self.machine
        flags = machine.wants_pause, *map(machine.wants_save, Tier), self.writer.busy
        given = yield self.groups.world.join(self.member, (samples, *map(float, flags)))
        return tuple(map(sum, zip(*given, strict=True)))

    def _sleep(self, mean: float) -> Wait:
        return self.process.sleep(mean * (0.5 + self.clock.rng.random()))
