"""A simulated cluster whose job runs Megatron's loop.

The store, the leaders, the agents and most faults are those of any `World`. The workers are in
`sim_ranks`, their state is in `sim_snapshots`, and `megatron_oracle` checks the invariants.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

from fault_injector import FaultInjector
from megatron_oracle import MegatronOracle
from random_faults import Kind, SimFault, new_megatron_faults
from sim_process import Body, Process, Task
from sim_ranks import Collectives, SimRank, SimSupervisor
from sim_save import SaveDirectory
from sim_snapshots import SimMemory
from store_port import JOB
from world import SPARES, World

from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.saves import NO_SAVES
from everstep.elastic.planning.job_shape import (
    JobShape,
    MegatronRules,
    PlacementRules,
    megatron_shape,
)
from everstep.elastic.protocol.keys import key_of
from everstep.elastic.protocol.messages import StopRequested
from everstep.elastic.protocol.pair_tests import RunPairTest
from everstep.elastic.protocol.plan import Plan
from everstep.health.events import DeviceId
from everstep.ntp.layout.groups import Coordinate

GRIDS = (
    *((1, 1, 3, 1, 1), (1, 1, 4, 1, 1), (2, 1, 2, 1, 1), (2, 1, 3, 1, 1), (1, 2, 3, 1, 1)),
    *((2, 2, 2, 1, 1), (1, 1, 4, 2, 2), (1, 2, 4, 2, 1), (1, 1, 6, 2, 1)),
)
"""Tensor-parallel size, stages, replicas, replicas that go together, and context-parallel size."""
RETURN_SECONDS = 20.0


class Script:
    """What goes wrong in the user's script, in some jobs, from `step` on.

    It raises once; or on `broken_device`; or for good (`is_hopeless`), on one rank or on all, and
    perhaps before it can save. Or its state becomes corrupt, once.
    """

    TROUBLES = ("once", "device", "one rank", "all ranks", "even to save", "corrupt", "corrupt")

    def __init__(self, world: MegatronWorld, rng: Random) -> None:
        self.trouble = rng.choice(self.TROUBLES) if rng.random() < 0.3 else ""
        self.step = rng.randrange(1, world.shape.steps)
        self.broken_device = rng.choice(world.devices) if self.trouble == "device" else None
        self.is_hopeless = self.trouble in ("device", "one rank", "all ranks", "even to save")
        self._world, self._has_raised = world, False

    def runs(self, rank: SimRank, step: int, *, only_saves: bool = False) -> None:
        """A rank runs the script's code for a step, and may raise."""
        match self.trouble:
            case "once":
                raises = step == self.step and not self._has_raised
            case "device":
                raises = step >= self.step and rank.member.device == self.broken_device
            case "one rank":
                raises = step == self.step and rank.number == 0
            case "all ranks" | "even to save":
                raises = step == self.step
            case _:
                raises = False
        if self.trouble == "even to save" and self._has_raised if only_saves else raises:
            self._has_raised = True
            self._world.oracle.avoidance.is_calm = False
            rank.raises(step, f"ValueError: rank {rank.number} has a bad sample")

    def is_wrong_under(self, plan: Plan) -> bool:
        """Some scripts silently give another loss in the least safe layout that they can have."""
        may_have_guests = self._world.shape.megatron.guests is not None
        is_smaller = len(plan.placement) < self._world.shape.workers
        return self.step % 5 == 0 and (bool(plan.guests) if may_have_guests else is_smaller)

    def corrupts(self, rank: SimRank, step: int) -> tuple[int, ...]:
        """The step, if the rank computes it wrongly without anybody noticing."""
        if self.trouble != "corrupt" or step != self.step:
            return ()
        self.trouble = ""
        self._world.oracle.avoidance.is_calm = False
        self._world.clock.log("%s corrupts step %d", rank.member, step)
        return (step,)


class MegatronWorld(World):
    """One run. `memories` are those of all agents so far, by address."""

    grids = GRIDS
    snapshot_interval = 1
    """The steps between two snapshots, once a plan has committed one."""

    def __init__(self, seed: int, *, sets_clocks: bool = True) -> None:
        self._rng = rng = Random(f"{seed} megatron")
        self.memories: dict[str, SimMemory] = {}
        self.has_lost_files = False
        self.notices_lost_peers = rng.random() < 0.5
        self.slow_until: dict[int, tuple[float, float]] = {}
        self._collectives: dict[int, Collectives] = {}
        super().__init__(seed, sets_clocks=sets_clocks)
        self.save = SaveDirectory(self.clock)
        self.script = Script(self, rng)

    def draw_shape(self) -> JobShape:
        rng = self._rng
        tensor, stages, replicas, together, context = rng.choice(self.grids)
        rules = MegatronRules(
            replicas_together=together,
            fewest_replicas=rng.choice((together, together, together, replicas)),
            adjacent_replicas=rng.choice((0, together)),
            context=context,
        )
        batch, steps = replicas // context * rng.randint(1, 3), rng.randint(8, 14)
        placement = PlacementRules(tensor_across_nodes=rng.random() < 0.7)
        return megatron_shape(
            tensor, stages, replicas, batch, 1, steps, placement, rules, None, RETURN_SECONDS
        )

    def draw_devices(self) -> tuple[DeviceId, ...]:
        shape, rng = self.shape, self._rng
        size = shape.workers + rng.choice(SPARES) * rng.choice((1, shape.tensor))
        smallest = 1 if shape.rules.tensor_across_nodes else shape.tensor
        per_node = rng.choice((smallest, shape.tensor, shape.tensor, 2 * shape.tensor, size))
        return tuple(DeviceId(rank // per_node, rank % per_node) for rank in range(size))

    def draw_checkpoints(self) -> CheckpointConfig:
        """Three of four jobs have a --save."""
        if self._rng.random() < 0.25:
            return NO_SAVES
        return CheckpointConfig(
            location="/save",
            every_steps=self._rng.choice((3, 5, 100)),
            every_seconds=self._rng.choice((None, None, 4.0)),
            timeout_seconds=40.0,
        )

    def all_reduce(self, order: RunPairTest) -> tuple[float, str]:
        """How long a pair of nodes takes for its test, and its error."""
        return 0.5, ""

    def new_oracle(self) -> MegatronOracle:
        return MegatronOracle(self)

    def new_injector(self, *, sets_clocks: bool) -> FaultInjector:
        return MegatronInjector(self, sets_clocks=sets_clocks)

    def new_worker(self, *args: Any) -> SimSupervisor:
        return SimSupervisor(self, *args)

    def new_memory(self, node: int, _: str, notify: Callable[..., None]) -> SimMemory:
        return SimMemory(self.agents[node], notify)

    def new_rank(self, worker: SimSupervisor, plan: Plan, place: Coordinate) -> SimRank:
        """The process that a worker forks."""
        return SimRank(worker, plan, place)

    def collectives(self, plan: Plan) -> Collectives:
        """Where the ranks of Megatron's world meet."""
        if plan.generation not in self._collectives:
            members = (member for _, member in plan.whole_placement)
            self._collectives[plan.generation] = Collectives(self, members)
        return self._collectives[plan.generation]

    def abort(self, worker: SimSupervisor) -> None:
        if worker.rank is not None:
            worker.rank.abort()

    def copy_seconds(self, node: int) -> float:
        """How much longer than usual the node takes to copy a shard to its buddy."""
        until, seconds = self.slow_until.get(node, (0.0, 0.0))
        return seconds if self.clock.now < until else 0.0


class MegatronInjector(FaultInjector):
    """The faults of any job, some with another meaning, and those of `new_megatron_faults`."""

    _world: MegatronWorld

    def __init__(self, world: MegatronWorld, *, sets_clocks: bool) -> None:
        # Every fault draws a rank, so those on clocks must come up even if they set nothing.
        super().__init__(world, sets_clocks=True)
        self._sets_clocks = sets_clocks
        self._rng = Random(f"{world.clock.seed} megatron strikes")
        self._faults += new_megatron_faults(self._rng, world.shape.steps)

    def reached(self, worker: SimSupervisor, point: str) -> None:
        self._spring(point, worker.step, worker)

    def _inject(self, fault: SimFault, at: SimSupervisor | None) -> None:
        world, clock, rng = self._world, self._clock, self._rng
        ranks = [w.rank for w in world.workers() if w.rank and not w.dead and not w.rank.is_idle]
        rank = rng.choice(ranks) if ranks else None
        match fault.kind:
            case Kind.CLOCK if not self._sets_clocks:
                return
            case Kind.SLOW_NETWORK:
                node = rng.choice(list(world.agents))
                clock.log("node %d copies slowly for %.1f s", node, 2 * fault.seconds)
                world.slow_until[node] = clock.now + 2 * fault.seconds, 0.5 + 2.0 * rng.random()
            case Kind.STOP:
                clock.log("the job is asked to stop")
                world.oracle.is_stopped = True
                Task(operator := Process(clock, "operator"), self._ask_to_stop(operator)).start()
            case Kind.LOCATION if world.save.checkpoints:
                clock.log("the newest checkpoint is damaged")
                world.has_lost_files = True
                del world.save.checkpoints[max(world.save.checkpoints)]
            case Kind.FORGET if rank is not None:
                self._lose_with_buddy(rank, fault.seconds)
            case Kind.DAMAGE if rank is not None:
                self._damage(rank)
            case Kind.LOSE if rank is not None:
                clock.log("the GPU of %s hangs", rank.member)
                rank.get_stuck()
            case Kind.CUT if rank is not None:
                clock.log("a connection of %s breaks", rank.member)
                if rank.waits_since is not None:
                    rank.task.advance(rank.task.token, error=ConnectionError("it was reset"))
            case Kind.LOCATION | Kind.FORGET | Kind.DAMAGE | Kind.LOSE | Kind.CUT:
                return
            case _:
                super()._inject(fault, at)
                return
        self.last_fault_at = max(self.last_fault_at, clock.now + fault.seconds)
        world.oracle.avoidance.is_calm = False

    def _ask_to_stop(self, operator: Process) -> Body:
        request = StopRequested("SIGTERM", save=True)
        yield self._world.store.put(operator, key_of(JOB, request), request)

    def _lose_with_buddy(self, rank: SimRank, seconds: float) -> None:
        """A node is lost, and at once or soon another: its buddy, or any."""
        node, agents = rank.member.device.node, self._world.agents
        buddy = rank.plan.megatron.buddies.get(node, node)
        other = self._rng.choice((buddy, self._rng.choice(list(agents))))
        self._world.disturb(seconds + 3.0)
        self._lose_node(node, seconds)
        self._clock.after(3.0 * self._rng.random() ** 2, self._lose_node, other, seconds)

    def _lose_node(self, node: int, seconds: float) -> None:
        agent = self._world.agents[node]
        if not agent.process.dead:
            self._clock.log("agent %d dies, %.1f", node, seconds)
            agent.kill()
            self._clock.after(seconds, agent.start)

    def _damage(self, rank: SimRank) -> None:
        """Bits change in a node's own copies of a rank's shards, and then the rank dies."""
        worker = next(each for each in self._world.workers() if each.rank is rank)
        memory = self._world.memories[rank.plan.megatron.servers[rank.member.device.node]]
        self._clock.log("the shards of %s are damaged on its node", rank.member)
        held = memory.shards._held.values()
        memory.damaged |= {(each.snapshot, rank.number) for each in held}
        # The agent may have given the committed one up for a newer one, which fares no better.
        memory.damaged.add((self._world.oracle._snapshot, rank.number))
        self._world.kill(worker, returns=("at once",))
