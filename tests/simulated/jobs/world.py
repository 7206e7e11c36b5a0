"""A simulated cluster in virtual time around the product's own decisions.

Real: candidates for the lead, their terms, the controller, the planner and the files of the run,
and the state machines of agents and workers. Simulated: the processes of all of these
(`sim_candidate`, `sim_loop`, `sim_agent`, `sim_ranks`), the training state (`sim_snapshots`,
`sim_save`), the network, and the store (`sim_store`). The `fault_injector` decides what goes wrong.
The `oracle` checks what must hold, and its first violation ends the run.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

from builders import fault
from clock import Clock
from deadlines import AGENT_LIMITS, LIMITS, WATCH_LIMITS
from fault_injector import FaultInjector
from network import Network
from oracle import Oracle
from sim_agent import SimAgent
from sim_candidate import SimCandidate
from sim_disk import SimDisk
from sim_process import Process
from sim_ranks import Collectives, SimRank, SimWorker
from sim_save import SaveDirectory
from sim_script import Script
from sim_snapshots import SimMemory
from sim_store import SimChange, SimStore

from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.base.events import Finish
from everstep.elastic.controller.base.phases import Phase
from everstep.elastic.controller.controller import DEFAULT_RERUNS
from everstep.elastic.controller.state.saves import NO_SAVES
from everstep.elastic.faults.schema import Fault
from everstep.elastic.planning.shape.job_shape import (
    JobShape,
    PlacementRules,
    ScriptRules,
)
from everstep.elastic.protocol.keys import job_prefix
from everstep.elastic.protocol.pair_tests import RunPairTest
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.coordinate import Coordinate

STUCK_SECONDS = 120.0
"""Virtual time after the last fault, or its end, in which a job must be completed or halted."""

GRIDS = (
    *((1, 1, 3, 1, 1), (1, 1, 4, 1, 1), (2, 1, 2, 1, 1), (2, 1, 3, 1, 1), (1, 2, 3, 1, 1)),
    *((2, 2, 2, 1, 1), (1, 1, 4, 2, 2), (1, 2, 4, 2, 1), (1, 1, 6, 2, 1)),
)
"""Tensor-parallel size, stages, replicas, replicas that go together, and context-parallel size."""
SPARES = (0, 0, 0, 1, 2)
"""Devices beyond the grid."""
FAULTS_OF_A_KIND = 6
"""Injected faults with the same effect."""
RETURN_SECONDS = 20.0


@dataclass(frozen=True, slots=True)
class Ended:
    """How a simulated run ended. `leaders` counts the terms of leaders."""

    outcome: str
    reason: str
    generations: int
    leaders: int
    at: float


class World:
    """One run. With `sets_clocks`, faults set wall clocks too."""

    grids = GRIDS
    reruns = DEFAULT_RERUNS
    limits, agent_health, watch_settings = LIMITS, AGENT_LIMITS, WATCH_LIMITS
    snapshot_interval = 1
    """The steps between two snapshots, once a plan has committed one."""
    has_local_copies = False
    """Whether a copy is so cheap that the steps between two snapshots get a local one."""

    def __init__(self, seed: int, *, sets_clocks: bool = True) -> None:
        self._rng = rng = Random(f"{seed} megatron")
        self.memories: dict[str, SimMemory] = {}
        """The snapshot memories of all agents so far, by address."""
        self.has_lost_files = False
        self.notices_lost_peers = rng.random() < 0.5
        self.slow_until: dict[int, tuple[float, float]] = {}
        self._collectives: dict[int, Collectives] = {}
        self.clock = clock = self.new_clock(seed)
        self.shape = self.draw_shape()
        self.devices = self.draw_devices()
        self.disk = SimDisk(clock)
        self.save = SaveDirectory(clock)
        self.checkpoints = self.draw_checkpoints()
        self.oracle = self.new_oracle()
        self.store = SimStore(clock, self._observe)
        self.network = Network(clock, self._serves)
        self.finished: Finish | None = None
        self.exits: dict[Member, tuple[int, str]] = {}
        """The exit status and the exception of each worker that crashed and was not killed."""
        self.faults = _faults(self.shape.steps)
        nodes = sorted({device.node for device in self.devices})
        self.agents = {
            node: SimAgent(self, node, tuple(d for d in self.devices if d.node == node))
            for node in nodes
        }
        self.candidates = [SimCandidate(self, f"controller {n}") for n in ("A", "B", "C")]
        self.injector = self.new_injector(sets_clocks=sets_clocks)
        self.script = Script(self, rng)

    def new_clock(self, seed: int) -> Clock:
        """Its time."""
        return Clock(seed)

    def draw_shape(self) -> JobShape:
        """The job."""
        rng = self._rng
        tensor, stages, replicas, together, context = rng.choice(self.grids)
        rules = ScriptRules(
            replicas_together=together,
            fewest_replicas=rng.choice((together, together, together, replicas)),
            adjacent_replicas=rng.choice((0, together)),
            context=context,
        )
        batch, steps = replicas // context * rng.randint(1, 3), rng.randint(8, 14)
        placement = PlacementRules(tensor_across_nodes=rng.random() < 0.7)
        return JobShape(
            tensor=tensor,
            stages=stages,
            replicas=replicas,
            global_batch_size=batch,
            micro_batch_size=1,
            steps=steps,
            rules=placement,
            return_seconds=RETURN_SECONDS,
            megatron=rules,
        )

    def draw_devices(self) -> tuple[DeviceId, ...]:
        """Its cluster."""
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

    def new_oracle(self) -> Oracle:
        """What checks the run."""
        return Oracle(self)

    def new_injector(self, *, sets_clocks: bool) -> FaultInjector:
        """What disturbs it."""
        return FaultInjector(self, sets_clocks=sets_clocks)

    def new_worker(self, *args: Any) -> SimWorker:
        """A worker process, for an agent."""
        return SimWorker(self, *args)

    def new_memory(self, node: int, _: str, notify: Callable[..., None]) -> SimMemory:
        """The snapshot memory of an agent."""
        return SimMemory(self.agents[node], notify)

    def new_rank(self, worker: SimWorker, plan: Plan, place: Coordinate) -> SimRank:
        """The process that a worker forks."""
        return SimRank(worker, plan, place)

    def start_agent(self, agent: SimAgent) -> None:
        """Have a node come up."""
        self.clock.after(self.clock.rng.random(), agent.start)

    def run(self) -> Ended:
        """Play the whole run."""
        with TemporaryDirectory(prefix="everstep-sim-") as run_dir:
            self.run_dir = Path(run_dir)
            try:
                return self._play()
            finally:
                for host in (*self.candidates, *self.agents.values()):
                    host.kill()

    def _play(self) -> Ended:
        clock = self.clock
        for agent in self.agents.values():
            self.start_agent(agent)
        for candidate in self.candidates:
            clock.after(clock.rng.random(), candidate.start)
        self.injector.begin()
        while self.finished is None:
            clock.play()
            if clock.now > STUCK_SECONDS + max(self.oracle.calm_at, self.injector.last_fault_at):
                raise clock.violation("stuck")
        finished = self.finished
        self.oracle.reads(self.run_dir, finished)
        generations = max(self.oracle.plans, default=0)
        return Ended(finished.outcome, finished.reason, generations, self.oracle.leaders, clock.now)

    def finish(self, finish: Finish, seen: int) -> None:
        """A leader ended the job, knowing the store up to revision `seen`."""
        self.finished = finish
        self.oracle.ended(finish, seen)

    def disturb(self, seconds: float) -> None:
        """Something that slows everything down begins, and lasts so long."""
        self.oracle.calm_at = max(self.oracle.calm_at, self.clock.now + seconds)

    # Processes.

    def workers(self) -> list[SimWorker]:
        """All worker processes."""
        return [worker for agent in self.agents.values() for worker in agent.workers()]

    def kill(
        self, worker: SimWorker, returns: Sequence[str] = ("at once", "later", "later", "never")
    ) -> None:
        """A worker dies; its agent will notice. `returns`: when its device may be used again."""
        if worker.dead:
            return
        self.end_process(worker)
        clock = self.clock
        heal_at_step: int | None = 0
        match clock.rng.choice(returns):
            case "later":
                heal_at_step = worker.step + clock.rng.randint(1, 4)
            case "never":
                heal_at_step = None
        agent = self.agents[worker.member.device.node]
        if agent.processes is not None:
            agent.processes.fire_fault(worker, heal_at_step)
            clock.after(clock.delay(0.3), agent.process.call, agent.processes.ended, worker)

    def end_process(self, worker: SimWorker) -> None:
        """A worker is no more: its connections break."""
        if not worker.dead:
            self.clock.log("%s dies in step %d", worker.member, worker.step)
            worker.process.dead = True
            self.abort(worker)

    def abort(self, worker: SimWorker) -> None:
        """The connections of a worker are gone."""
        if worker.rank is not None:
            worker.rank.abort()

    # What ranks meet in.

    def collectives(self, plan: Plan) -> Collectives:
        """Where the ranks of Megatron's world meet."""
        if plan.generation not in self._collectives:
            members = (member for _, member in plan.whole_placement)
            self._collectives[plan.generation] = Collectives(self, members)
        return self._collectives[plan.generation]

    def copy_seconds(self, node: int) -> float:
        """How much longer than usual the node takes to copy a shard to its buddy."""
        until, seconds = self.slow_until.get(node, (0.0, 0.0))
        return seconds if self.clock.now < until else 0.0

    def agent_at(self, rendezvous: str) -> tuple[int, int]:
        """The node and the life of the agent whose rendezvous has that address."""
        node, life = rendezvous.removeprefix("node").split(":")
        return int(node), int(life)

    def _serves(self, rendezvous: str) -> int | None:
        node, life = self.agent_at(rendezvous)
        return node if self.agents[node].serves(life) else None

    # Triggers of faults.

    def reached(self, worker: SimWorker, point: str) -> None:
        """A worker's step came to a point."""
        self.injector.reached(worker, point)

    def entered(self, phase: Phase) -> None:
        """A controller came to a phase."""
        self.injector.happened(phase)

    def _observe(self, process: Process, change: SimChange, before: Any) -> None:
        self.oracle.observe(process, change, before)
        kind = change.key.removeprefix(job_prefix("job")).partition("/")[0]
        if kind == "leader" and change.value is not None:
            self.oracle.led()
        self.injector.happened(kind if change.value is not None else f"no {kind}")


def _faults(steps: int) -> tuple[Fault, ...]:
    """Faults that fail a worker, some for each step at which a device may heal, by id."""
    heals = [heal for heal in (None, *range(1, steps)) for _ in range(FAULTS_OF_A_KIND)]
    return tuple(fault(id=id, heal_at_step=heal) for id, heal in enumerate(heals, start=1))
