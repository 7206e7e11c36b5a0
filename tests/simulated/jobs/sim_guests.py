"""Simulated ranks of a generation that may have guests.

`GuestRank` simulates `trainer.features.reduced_tp.guest`, and `WholeRank` adds the behavior of
`trainer.features.reduced_tp.guest_exchange` to a `SimRank`. A guest holds no state, and takes
part in no save and no vote. It waits for rank 0's order for each step, and the ranks of full
replicas wait for its gradients.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from msgspec import structs
from sim_process import Body, Wait
from sim_ranks import Collectives, SimRank, SimWorker, Stopped
from sim_snapshots import Shard

from everstep.elastic.protocol.messages import GuestsRefused, RecoveryPhase, StepDone
from everstep.elastic.protocol.plan import Plan
from everstep.health.error_causes import cause_in
from everstep.health.hangs import StackSnapshot
from everstep.ntp.layout.coordinate import Coordinate

if TYPE_CHECKING:
    from guest_world import GuestWorld

UNFIT = "its layers cannot be padded"


@dataclass(frozen=True, slots=True)
class Order:
    """The guests are to compute `step`; without one, to stop."""

    step: int | None
    committed: tuple[StepDone, ...] = ()
    pauses: bool = False


class GuestLinks:
    """Where the whole ranks and the guests of a plan meet. Orders and goodbyes are in rank 0's
    store, which ends with rank 0 alone."""

    def __init__(self, world: GuestWorld, plan: Plan) -> None:
        self.link = Collectives(world, (member for _, member in plan.placement))
        self.orders = Collectives(world, (plan.whole_placement[0].member,))
        self.goodbyes = Collectives(world, sorted(plan.guest_members))


def samples_of(plan: Plan, replica: int, context: int, batch: int) -> range:
    """The samples of a step that a replica computes, with microbatches of one. Whole replicas count
    from the first by the plan's batch split, and guests from the last by their microbatches."""
    stream = replica - replica % context
    if plan.guest_of(replica) is None:
        split = dict(zip(plan.rows, plan.batch_split, strict=True))
        first = sum(split[each] for each in plan.full_tp_replicas if each < stream)
        return range(first, first + sum(split[stream + each] for each in range(context)))
    counts = {each: g.microbatches for g in plan.guests for each in g.replicas[::context]}
    stop = batch - sum(count for each, count in counts.items() if each > stream)
    return range(stop - counts[stream], stop)


class _Linked(SimRank):
    """What both kinds of ranks have."""

    _world: GuestWorld

    def __init__(self, worker: SimWorker, plan: Plan, place: Coordinate) -> None:
        super().__init__(worker, plan, place)
        self._guest_links = self._world.guest_links(plan)
        self._orders, self._next_step = 0, plan.resume_step

    def stack_snapshot(self) -> StackSnapshot:
        guest = self.plan.guest_of(self.place.replica)
        return StackSnapshot(
            self.member.device,
            rank=self.number,
            is_waiting=self.waits_since is not None and not self.is_stuck,
            guest=guest.replicas[0] if guest else None,
            next_step=self._next_step,
            awaits_step=self.awaits_step,
        )

    def refuse(self, reason: str) -> None:
        """It stops, as the job cannot have guests."""
        self._world.has_refused = True
        raise Stopped(GuestsRefused(self.plan.generation, self.member, reason, cause_in(reason)))

    def _give_gradients(self, step: int) -> None:
        shape = self._world.shape
        replica, context = self.place.replica, shape.megatron.context
        batch = shape.global_batch_size - self.plan.megatron.deferred
        samples = samples_of(self.plan, replica, context, batch)
        words = ((replica // context, sample) for sample in samples)
        self._guest_links.link.give(("gradients", step), self.member, words)


class WholeRank(_Linked):
    """A rank of Megatron's world."""

    def __init__(self, worker: SimWorker, plan: Plan, place: Coordinate) -> None:
        super().__init__(worker, plan, place)
        self._committed: list[StepDone] = []

    def abort(self) -> None:
        super().abort()
        self._guest_links.link.cut()
        if self.number == 0:
            self._guest_links.orders.cut()

    def _order(self, step: int | None, *, pauses: bool = False) -> None:
        if self.number == 0 and self.plan.guests:
            order = Order(step, tuple(self._committed), pauses)
            self._guest_links.orders.give(self._orders, self.member, (order,))
        self._orders, self._committed = self._orders + 1, []

    def _training_begins(self) -> Body:
        plan, is_unfit = self.plan, self._world.flaw == "model"
        if is_unfit and self.number == 0 and not plan.megatron.why_no_guests:
            if plan.guests:
                self.refuse(UNFIT)
            self._world.has_refused = True
            self._worker.hear(GuestsRefused(plan.generation, self.member, UNFIT))
        if plan.guests:
            self._guest_links.link.give("connected", self.member)
            yield from self._wait("connected", self._guest_links.link)

    def _compute(self, step: int) -> Body:
        if self.number == 0:
            self._world.oracle.step_begins(self.plan, step)
        self._order(step)
        self._next_step = step + 1
        self._guest_links.link.give(("weights", step), self.member)
        yield from super()._compute(step)
        self._give_gradients(step)
        words = yield from self._wait(("gradients", step), self._guest_links.link)
        self._world.oracle.computed(self.plan, step, [sample for _, sample in words])

    def _report(self, committed: int, *, is_saved: bool = False) -> None:
        self._committed += [each for each in self._unreported if each.step <= committed]
        super()._report(committed, is_saved=is_saved)

    def _leave(self, *, pauses: bool) -> Body:
        self._order(None, pauses=pauses)
        if self.number == 0 and self.plan.guests:
            yield from self._wait("gone", self._guest_links.goodbyes)
        yield from super()._leave(pauses=pauses)


class GuestRank(_Linked):
    """A rank of a guest. Its `state` only says which step it works on."""

    def __init__(self, worker: SimWorker, plan: Plan, place: Coordinate) -> None:
        super().__init__(worker, plan, place)
        self._has_computed = False

    def abort(self) -> None:
        self._guest_links.link.cut()

    def raises(self, step: int, error: str) -> None:
        if not self._has_computed:
            self.refuse(f"a guest raised {error}")
        super().raises(step, error)

    def _start(self) -> Body:
        yield from self._join()
        if self._world.flaw == "raises":
            self.refuse("a guest raised ValueError")
        self._phase_done(RecoveryPhase.REBUILD)
        self._phase_done(RecoveryPhase.RESHARD)
        self._guest_links.link.give("connected", self.member)
        yield from self._wait("connected", self._guest_links.link)
        self._phase_done(RecoveryPhase.RESUME)

    def _train(self) -> Body:
        while (order := (yield from self._next_order())).step is not None:
            self._next_step = order.step + 1
            yield from self._guest_step(order.step)
        self._guest_links.goodbyes.give("gone", self.member)
        if order.pauses:
            self._worker.rank_paused()
        else:
            # No order follows. It waits like that until it is killed.
            yield from self._next_order()

    def _next_order(self) -> Generator[Wait, Any, Order]:
        self.awaits_step = True
        (order,) = yield from self._wait(self._orders, self._guest_links.orders)
        self.awaits_step, self._orders = False, self._orders + 1
        for done in order.committed:
            own = structs.replace(done, member=self.member, replica=self.place.replica)
            self._worker.hear(own, is_awaited=False)
        return order

    def _guest_step(self, step: int) -> Body:
        self.state = Shard(step - 1)
        self._guest_links.link.give(("weights", step), self.member)
        yield from self._wait(("weights", step), self._guest_links.link)
        if self._world.flaw == "hangs":
            self._clock.after(0.0, self.get_stuck)
        yield from self._compute(step)
        self._give_gradients(step)
        self._has_computed = True
