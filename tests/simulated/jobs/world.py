"""A simulated cluster in virtual time around the product's own decisions.

Real: candidates for the lead, their terms, the controller and the files of the run; the machines of
agents and workers; planner, layouts and reshard plans. Simulated: the processes of all of these
(`sim_candidate`, `sim_loop`, `sim_agent`, `sim_worker`), communicators (`links`) over a network,
and the store (`sim_store`). The `fault_injector` decides what goes wrong; the `oracle` checks what
must hold, and its first violation ends the run.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

from builders import fault, job_shape
from clock import Clock
from fault_injector import FaultInjector
from links import Comm
from network import Network
from oracle import Oracle
from sim_agent import HEALTH, SimAgent
from sim_candidate import LIMITS, SimCandidate
from sim_disk import SimDisk
from sim_location import SimLocation
from sim_numbers import SimNumbers
from sim_process import Process
from sim_save import SaveDirectory
from sim_store import SimChange, SimStore
from sim_watch import SETTINGS
from sim_worker import SimWorker

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.config.checkpoint import CheckpointConfig, LocalCheckpointConfig
from everstep.elastic.controller.controller import DEFAULT_RERUNS
from everstep.elastic.controller.events import Finish
from everstep.elastic.controller.phases import Phase
from everstep.elastic.controller.saves import NO_SAVES
from everstep.elastic.faults.schema import Fault
from everstep.elastic.planning.job_shape import JobShape, PlacementRules, SplitBatchBy
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.keys import job_prefix
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.elastic.snapshots.server import SnapshotServer
from everstep.health.events import DeviceId
from everstep.ntp.layout.atoms import EXPERT, AtomCounts
from everstep.ntp.layout.expert_parallel import EpGroups
from everstep.ntp.layout.groups import GroupKey
from everstep.trainer.own_loop.controller.stage_updates import NO_STAGING

STUCK_SECONDS = 120.0
"""Virtual time after the last fault, or its end, in which a job must be completed or halted."""

GRIDS = ((2, 1, 2), (2, 1, 2), (3, 1, 2), (2, 1, 3), (4, 1, 2), (1, 1, 3), (2, 2, 2), (2, 3, 2))
"""Tensor-parallel degree, pipeline stages and replicas."""
MIRRORED_GRIDS = (
    *((2, 1, 4), (1, 1, 4), (1, 1, 5), (2, 1, 5)),
    *((1, 1, 6), (1, 1, 6), (1, 2, 4), (2, 2, 2)),
)
"""The same for jobs with mirrors, most of which have enough replicas for two optimizer shards."""
EP_GROUPS = (
    *((2, 1, 2, 2, 1, True), (1, 1, 4, 2, 1, True), (1, 2, 4, 2, 1, True), (2, 2, 2, 2, 1, True)),
    *((1, 1, 4, 4, 2, True), (2, 1, 4, 2, 2, True), (2, 1, 3, 3, 3, False), (1, 2, 4, 2, 2, False)),
)
"""The same, the replicas of a team and of a context group, and whether teams own experts."""
SPARES = (0, 0, 0, 1, 2)
"""Devices beyond the grid."""
FAULTS_OF_A_KIND = 6
"""Injected faults with the same effect."""


@dataclass(frozen=True, slots=True)
class Ended:
    """How a simulated run ended.

    `kept_gradient_plans` counts the plans that keep gradients of a step, `leaders` the terms of
    leaders, `checkpoints` those that were complete, `restores` how often the job went back.
    """

    outcome: str
    reason: str
    generations: int
    kept_gradient_plans: int
    leaders: int
    checkpoints: int
    restores: int
    at: float


class World:
    """One run. `sets_clocks`: faults set wall clocks too."""

    staging, reruns = NO_STAGING, DEFAULT_RERUNS
    limits, agent_health, watch_settings = LIMITS, HEALTH, SETTINGS
    """The deadlines of controllers, agents and heartbeats. They are short, as the steps are."""
    save: SaveDirectory | None = None

    def __init__(self, seed: int, *, sets_clocks: bool = True) -> None:
        self.clock = clock = self.new_clock(seed)
        self.shape = self.draw_shape()
        self.devices = self.draw_devices()
        self.disk = SimDisk(clock)
        self.location = SimLocation(clock)
        self.checkpoints = self.draw_checkpoints()
        self.oracle = self.new_oracle()
        self.store = SimStore(clock, self._observe)
        self.network = Network(clock, self._serves)
        self.numbers = SimNumbers(clock.seed, len(self.devices) > self.shape.workers)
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
        self._communicators: dict[tuple[int, GroupKey], Comm] = {}
        self._digests: dict[int, tuple[Plan, str]] = {}
        self._terms = 0

    def new_clock(self, seed: int) -> Clock:
        """Its time."""
        return Clock(seed)

    def draw_shape(self) -> JobShape:
        """The job."""
        shape, seed = _shape(self.clock), self.clock.seed
        return _in_ep_groups(shape, Random(f"{seed} teams")) if seed % 5 == 4 else shape

    def draw_devices(self) -> tuple[DeviceId, ...]:
        """Its cluster."""
        return _devices(self.clock, self.shape)

    def draw_checkpoints(self) -> CheckpointConfig:
        """When it saves."""
        return _with_local_tier(_checkpoints(self.location.rng), self.clock.seed)

    def new_oracle(self) -> Oracle:
        """What checks the run."""
        return Oracle(self.clock, self.disk, self.shape, self.location, self.checkpoints)

    def new_injector(self, *, sets_clocks: bool) -> FaultInjector:
        """What disturbs it."""
        return FaultInjector(self, sets_clocks=sets_clocks)

    def new_worker(self, *args: Any) -> SimWorker:
        """A worker process, for an agent."""
        return SimWorker(self, *args)

    def new_memory(self, *args: Any) -> Any:
        """The snapshot memory of an agent, which this job never starts."""
        return SnapshotServer(*args)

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
        return Ended(
            finished.outcome,
            finished.reason,
            max(self.oracle.plans, default=0),
            sum(
                isinstance(plan, OwnLoopPlan) and plan.kept_gradients is not None
                for plan in self.oracle.plans.values()
            ),
            self._terms,
            self.oracle.saves.finalized_ones,
            self.oracle.restores,
            clock.now,
        )

    def finish(self, finish: Finish, seen: int) -> None:
        """A leader ended the job, knowing the store up to revision `seen`."""
        self.finished = finish
        self.oracle.ended(finish, seen)

    def disturb(self, seconds: float) -> None:
        """Something that slows everything down begins, and lasts so long."""
        self.oracle.saves.disturbed(seconds)
        self.oracle.calm_at = max(self.oracle.calm_at, self.clock.now + seconds)

    def own_seconds(self, worker: SimWorker, step: int) -> float:
        """What a worker measures of its work: nothing, as these jobs are too short to judge it."""
        return 0.0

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
        for comm in self._communicators.values():
            comm.cut(worker.member)

    def removes(self, checkpoint: CheckpointId) -> None:
        """A leader removes the folder of a checkpoint. Who was cut off counts as lost, and what it
        writes there is of no use."""
        folder, is_known = (Tier.SHARED, checkpoint), self.oracle.avoidance.has_agent
        writing = (
            worker
            for worker in self.workers()
            if not worker.dead
            and worker.writer.writes == folder
            and is_known(worker.member.device.node)
        )
        self.oracle.saves.removes(checkpoint, {worker.held_at for worker in writing})

    # What workers meet in.

    def communicator(self, plan: Plan, key: GroupKey, members: tuple[Member, ...]) -> Comm:
        """The communicator that all members of a generation build together."""
        name = plan.generation, key
        if name not in self._communicators:
            star = self.clock.rng.random() < 0.5
            self._communicators[name] = Comm(
                self.clock, self.network, members, plan.rendezvous, star
            )
        return self._communicators[name]

    def digest(self, plan: Plan) -> str:
        """`Plan.digest`, likewise."""
        if id(plan) not in self._digests:
            # Kept with the plan, whose identity is its own only as long as it lives.
            self._digests[id(plan)] = plan, plan.digest
        return self._digests[id(plan)][1]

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
            self._terms += 1
            self.oracle.saves.led()
            self.oracle.led()
        self.injector.happened(kind if change.value is not None else f"no {kind}")


def _shape(clock: Clock) -> JobShape:
    rng = clock.rng
    # Half of the jobs have the distributed optimizer.
    copies = (0, 2, 0, 2, 0, 3, 1, 0)[clock.seed % 8]
    tensor, stages, replicas = rng.choice(MIRRORED_GRIDS if copies > 1 else GRIDS)
    return job_shape(
        tensor=tensor,
        stages=stages,
        replicas=replicas,
        counts=AtomCounts(4, rng.randint(4, 7), rng.randint(4, 6)),
        global_batch_size=2 * rng.randint(replicas, 6),
        steps=rng.randint(6, 12),
        split_batch_by=list(SplitBatchBy)[clock.seed % len(SplitBatchBy)],
        rules=PlacementRules(tensor_across_nodes=clock.seed % 4 != 0),
        optimizer_copies=min(replicas, copies),
    )


def _in_ep_groups(shape: JobShape, rng: Random) -> JobShape:
    """A fifth of the jobs share experts, sequences or both."""
    tensor, stages, replicas, size, context, shares_experts = rng.choice(EP_GROUPS)
    atoms = rng.randint(size * tensor, 12) * shares_experts
    mirrors = rng.choice((1, 1, 1, 2, 0)) if atoms and size == replicas else 0
    return replace(
        shape,
        tensor=tensor,
        stages=stages,
        replicas=replicas,
        sizes=(replace(shape.sizes[0], expert=4),) * stages,
        global_batch_size=max(shape.global_batch_size, replicas // context),
        split_batch_by=rng.choice((SplitBatchBy.DEGREE, SplitBatchBy.EQUAL)),
        rules=replace(shape.rules, packs_ep_groups=rng.random() < 0.5),
        optimizer_copies=min(replicas, shape.optimizer_copies),
        ep_groups=EpGroups(
            replicas, size, context, EXPERT, atoms, mirrors, tuple(range(tensor + 1))
        ),
    )


def _checkpoints(rng: Random) -> CheckpointConfig:
    """Half of the jobs save, by steps or by seconds."""
    if rng.random() < 0.5:
        return NO_SAVES
    interval = rng.choice(
        ({"every_steps": 1}, {"every_steps": 3}, {"every_seconds": 2.0}, {"every_seconds": "auto"})
    )
    return CheckpointConfig(
        **interval,
        keep=rng.choice((1, 2, 3)),
        keep_every=rng.choice((None, None, 4)),
        retry_after_failure=rng.random() < 0.7,
        timeout_seconds=40.0,
    )


def _with_local_tier(settings: CheckpointConfig, seed: int) -> CheckpointConfig:
    """A third of the jobs that save do so on the disks of the nodes too."""
    rng = Random(f"{seed} local tier")
    if not settings.is_on or rng.random() > 1 / 3:
        return settings
    interval = rng.choice(({"every_steps": 1}, {"every_steps": 2}, {"every_seconds": 1.0}))
    local = LocalCheckpointConfig(directory="/disk", keep=rng.choice((1, 2)), **interval)
    return settings.model_copy(update={"local": local})


def _faults(steps: int) -> tuple[Fault, ...]:
    """Faults that fail a worker, some for each step at which a device may heal, by id."""
    heals = [heal for heal in (None, *range(1, steps)) for _ in range(FAULTS_OF_A_KIND)]
    return tuple(fault(id=id, heal_at_step=heal) for id, heal in enumerate(heals, start=1))


def _devices(clock: Clock, shape: JobShape) -> tuple[DeviceId, ...]:
    size = shape.workers + clock.rng.choice(SPARES)
    per_node = clock.rng.choice((1, shape.tensor, shape.tensor * shape.stages, size))
    return tuple(DeviceId(rank // per_node, rank % per_node) for rank in range(size))
