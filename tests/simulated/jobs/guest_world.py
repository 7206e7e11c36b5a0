"""A simulated job that loses a GPU early, and may run guests.

The ranks are in `sim_guests`, and `guest_oracle` checks the invariants. In addition to the faults
of any job, guests die, hang, raise, run out of memory or lose their node at any moment.
"""

from __future__ import annotations

from dataclasses import replace

from fault_injector import FaultInjector
from guest_oracle import GuestOracle
from sim_guests import GuestLinks, GuestRank, WholeRank
from sim_ranks import SimRank, SimWorker, Stopped
from small_model import small_model
from world import World

from everstep.elastic.planning.shape.job_shape import GuestRules, JobShape
from everstep.elastic.protocol.plan import Plan
from everstep.health.events import DeviceId
from everstep.ntp.layout.coordinate import Coordinate

GRIDS = (
    *((2, 1, 2, 1, 1), (2, 1, 3, 1, 1), (3, 1, 2, 1, 1), (4, 1, 2, 1, 1), (3, 1, 3, 1, 1)),
    *((2, 2, 2, 1, 1), (1, 1, 4, 2, 1), (1, 1, 6, 3, 1), (1, 2, 4, 2, 1), (2, 1, 4, 2, 2)),
)
"""As in `world`."""
FLAWS = ("model", "raises", "hangs")
"""Why guests never work: the whole ranks find that, or the guests raise, or they hang."""
MISHAPS = ("dies", "dies", "stops", "hangs", "raises", "runs out of memory", "loses its node")


class GuestWorld(World):
    """One run. In a third of them `only_guests_fail` after the first loss, and a fifth have a
    `flaw`. `has_refused`: some rank has refused guests."""

    oracle: GuestOracle
    grids = GRIDS

    def __init__(self, seed: int, *, sets_clocks: bool = True) -> None:
        self.only_guests_fail = seed % 3 == 0
        self._tolerance = 0.25 if seed % 5 == 4 else 0.0
        self._knows_layers = seed % 2 == 1
        """Only then may guests have fewer stages."""
        self.has_refused = False
        self._guest_links: dict[int, GuestLinks] = {}
        super().__init__(seed, sets_clocks=sets_clocks)
        self.flaw = self._rng.choice(FLAWS) if self._rng.random() < 0.2 else ""
        self.oracle.avoidance.is_calm = False
        if self.only_guests_fail:
            self.script.trouble, self.script.is_hopeless = "", False

    def draw_shape(self) -> JobShape:
        shape, rng = super().draw_shape(), self._rng
        degrees = tuple(d for d in range(1, shape.tensor + 1) if d != 2 or rng.random() < 0.8)
        guests = GuestRules(degrees, always=rng.random() < 0.7)
        together = shape.megatron.replicas_together
        if shape.stages > 1 and self._knows_layers:
            shape = shape.with_megatron(model=small_model(shape.tensor, layers=4))
        return replace(
            shape,
            megatron=replace(shape.megatron, guests=guests, fewest_replicas=together),
            global_batch_size=shape.global_batch_size * rng.choice((1, 4, 8)),
            steps=shape.steps + 3,
            batch_tolerance=self._tolerance,
        )

    def draw_devices(self) -> tuple[DeviceId, ...]:
        """Mostly there are no spares."""
        devices = super().draw_devices()
        return devices if self._rng.random() < 0.2 else devices[: self.shape.workers]

    def new_oracle(self) -> GuestOracle:
        return GuestOracle(self)

    def new_injector(self, *, sets_clocks: bool) -> FaultInjector:
        return GuestInjector(self, sets_clocks=sets_clocks)

    def new_rank(self, worker: SimWorker, plan: Plan, place: Coordinate) -> SimRank:
        return (GuestRank if plan.guest_of(place.replica) else WholeRank)(worker, plan, place)

    def guest_links(self, plan: Plan) -> GuestLinks:
        """Where the ranks of a plan meet their guests."""
        if plan.generation not in self._guest_links:
            self._guest_links[plan.generation] = GuestLinks(self, plan)
            if plan.guests:
                self.injector.guests_start()
        return self._guest_links[plan.generation]


class GuestInjector(FaultInjector):
    """Takes a GPU early in the job, and injects faults into the guests of some generations."""

    _world: GuestWorld

    def __init__(self, world: GuestWorld, *, sets_clocks: bool) -> None:
        super().__init__(world, sets_clocks=sets_clocks)
        if world.only_guests_fail:
            self._faults = []
        self._first_loss: int | None = self._rng.randint(0, 3)
        self._mishaps = self._rng.choices(MISHAPS, k=self._rng.randint(0, 3))

    def reached(self, worker: SimWorker, point: str) -> None:
        super().reached(worker, point)
        if worker.step == self._first_loss:
            self._first_loss = None
            self._clock.after(self._rng.random(), self._lose_a_gpu)

    def _lose_a_gpu(self) -> None:
        if workers := [each for each in self._world.workers() if each.rank and not each.dead]:
            self.last_fault_at = max(self.last_fault_at, self._clock.now)
            self._world.kill(self._rng.choice(workers), returns=("later", "later", "never"))

    def guests_start(self) -> None:
        """A generation with guests begins. Most mishaps come soon."""
        if self._mishaps:
            self._clock.after(8.0 * self._rng.random() ** 2, self._befall, self._mishaps.pop())

    def _befall(self, mishap: str) -> None:
        world, rng = self._world, self._rng
        workers = [
            each
            for each in world.workers()
            if isinstance(each.rank, GuestRank)
            and not (each.dead or each.hung or each.rank.is_idle or each.rank.is_stuck)
        ]
        if not workers:
            return
        worker, seconds = rng.choice(workers), 1.0 + 7.0 * rng.random()
        rank, node = worker.rank, worker.member.device.node
        self._clock.log("the guest on %s %s", worker.member, mishap)
        self.last_fault_at = max(self.last_fault_at, self._clock.now + seconds)
        hosts_whole = any(member.device.node == node for _, member in rank.plan.whole_placement)
        # The node may have had a full replica before, and still hold the last copy of its shards.
        has_last_copy = (node,) in rank.plan.megatron.holders
        is_needed = hosts_whole or (has_last_copy and world.only_guests_fail)
        match mishap:
            case "stops":
                self._hang(worker, seconds)
            case "hangs":
                rank.get_stuck()
            case "raises" | "runs out of memory":
                self._stop_rank(rank, mishap)
            case "loses its node" if not is_needed:
                world.disturb(seconds)
                self._lose_node(node, seconds)
            case _:
                world.kill(worker)

    def _stop_rank(self, rank: GuestRank, mishap: str) -> None:
        try:
            if mishap == "raises":
                rank.raises(rank.state.step + 1, "IndexError: a bad sample")
            rank.refuse("a guest ran out of memory")
        except Stopped as stopped:
            rank.task.advance(rank.task.token, error=stopped)
