"""The recovery policies, with the layouts that they run and the costs of a change. Pure."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from functools import cache
from math import inf
from statistics import median_low

from everstep.elastic.planning.costs.memory import whole_memory_problem
from everstep.elastic.planning.costs.step import plan_step
from everstep.elastic.planning.payoff import RECENT_PAUSES, pays
from everstep.elastic.planning.planner import is_better
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.planning.waiting import time_lost
from everstep.elastic.snapshots.pace import WINDOW_STEPS
from everstep.trainer.tools.simulation.costs import CONTEXT, FREE, HANDOVER_SECONDS
from everstep.trainer.tools.simulation.damage import changes
from everstep.trainer.tools.simulation.estimates import EstimatedLayouts
from everstep.trainer.tools.simulation.failures import Failure
from everstep.trainer.tools.simulation.layouts import (
    Layout,
    PlannedLayouts,
    cluster_of,
    without_replicas,
)
from everstep.trainer.tools.simulation.pauses import Pauses
from everstep.trainer.tools.simulation.scenario import OURS, Batch, Policy, Scenario


class Strategy(ABC):
    """The reaction of a recovery policy to simulated failures and repairs. Times are seconds."""

    block: int
    """The number of GPUs in each of the blocks for which the policy counts healthy GPUs."""
    detect: float
    """The mean time until a failure is detected."""
    restart: float
    """The time to start the job again from a checkpoint."""
    shared_restart: float
    """The same from shared storage, as in a new allocation."""
    own_start = 0.0
    """The time that the policy adds to a start for which a node's launcher must start too."""
    write: float
    """The time after a save until the checkpoint can be loaded."""
    interval: float | None = None
    """The time between checkpoints, or None for the one that loses the least time."""
    shared_interval = inf
    """The time between saves to shared storage, if the other checkpoints are node-local."""
    recovery: float
    """The time for which training pauses after a failure is detected."""
    rejoin: float
    """The time for which training pauses to take repaired GPUs back."""
    warm_up = 0.0
    """The time for which the job trains on without a repaired node, while that warms up."""
    has_snapshots = False
    """Whether the state is in host memory, from where it is written before a requeue."""
    requeues_after_loss = False
    """Whether a loss of hardware ends the job's allocation, even if it has a spare."""
    is_job_array = False
    """Whether each node is a Slurm job of its own, and so can join the others as they run."""
    replaces_nodes = False
    """Whether the job asks Slurm for a single node in the place of a lost one."""
    step_ratio = 1.0
    """The step time relative to stock Megatron."""

    def recovery_from(self, hits: Collection[Failure], present: Layout) -> float:
        """Return the pause after these failures are detected."""
        return self.recovery

    def repeated(self, failures: Collection[Failure]) -> float:
        """Return the time for the finished steps that the recovery from these runs again."""
        return 0.0

    def pause_to_grow(self, present: Layout, possible: Layout) -> float:
        """Begin the switch to a better layout after a repair, and return its pause."""
        return self.rejoin

    def adopt(self, layout: Layout) -> None:  # noqa: B027
        """Record that the job now runs in `layout`."""

    def leave_out(self, present: Layout) -> float:
        """Return for how long the job trains without what has just failed and now starts again."""
        return 0.0

    def take_back(self) -> None:  # noqa: B027
        """Record that what was left out is ready."""

    @abstractmethod
    def note(self, block: int, before: int, after: int) -> None:
        """Record a change in the number of healthy GPUs in a block."""

    @abstractmethod
    def layout(self) -> Layout:
        """Return the best layout for the GPUs that are healthy and not left out."""

    @abstractmethod
    def grows(self, present: Layout, possible: Layout) -> bool:
        """Return whether to pause the job and switch to a better layout after a repair."""

    @abstractmethod
    def loses_state(self, failures: Collection[Failure], present: Layout) -> bool:
        """Return whether these failures within one recovery destroy every copy of some shard."""


class Everstep(Strategy):
    """Under everstep, the ranks resume from a snapshot in host memory.

    Healthy ranks keep their processes, and replicas that lost GPUs may continue as guests.
    """

    def __init__(self, scenario: Scenario, shape: JobShape) -> None:
        costs = scenario.all_costs
        self._scenario = scenario
        self._shape = shape
        self._workers = shape.workers
        source = (
            PlannedLayouts(cluster_of(scenario, shape))
            if scenario.asks_planner
            else EstimatedLayouts(scenario, shape)
        )
        self.block = source.block
        self.is_job_array = scenario.job_array
        self.replaces_nodes = scenario.gets_single_nodes
        self._source = source
        self._healthy: dict[int, int] = {}
        self.detect = costs.detection(costs.hang)
        sooner = costs.read_ahead + scenario.warm_up_gain
        self.restart = self.shared_restart = max(0.0, costs.restart - sooner)
        self.write = costs.write
        self._nodes = scenario.nodes
        self.has_snapshots = scenario.snapshots
        self.interval = scenario.job_interval
        self._pauses = Pauses(scenario)
        if scenario.warms_up:
            cold = (1 - CONTEXT) * costs.cold_rank - costs.warm_loader
            self.warm_up = costs.own_start + costs.imports + cold + costs.step
        self._may_train_on = shape.megatron.may_train_on and scenario.warms_up
        self._left_out = 0
        """The groups of replicas that are dropped while a killed rank's successor warms up."""
        self._successor_seconds = 0.0
        self.rejoin = costs.save + self.restart
        self._recent = deque[float](maxlen=RECENT_PAUSES)
        every = scenario.snapshot_interval
        local = scenario.local_copy_cost
        saved = (scenario.snapshot_cost - (local or 0.0)) * (1 - 1 / every)
        if self.has_snapshots:
            self.step_ratio = costs.megatron_ratio - saved
        # A snapshot is complete a step late, and a failure comes anywhere between two of them.
        self._since_backup = (1 + (every - 1) / 2) * costs.step
        self._since_copy = (
            self._since_backup if local is None else min(HANDOVER_SECONDS, costs.step)
        )
        # The first steps of each plan all get a snapshot.
        self._first_snapshots = WINDOW_STEPS * saved * costs.step
        self.own_start = costs.own_start
        if self.has_snapshots:
            self.own_start += self._first_snapshots

    def note(self, block: int, before: int, after: int) -> None:
        self._healthy[block] = after
        self._source.note(block, before, after)

    def repeated(self, failures: Collection[Failure]) -> float:
        node = self._scenario.node
        loses_host = any(it.gpus >= node and it.seconds and not it.drains for it in failures)
        return self._since_backup if loses_host else self._since_copy

    def recovery_from(self, hits: Collection[Failure], present: Layout) -> float:
        """Return the pause, and a second one if ranks stay on a node until it is drained."""
        after = self.layout()
        if self._trains_on(hits, after):
            pause = self._pauses.after_failures(hits, present, self.layout(), trains_on=True)
            self._recent.append(pause)
            return pause + self._first_snapshots
        if after.gpus < self._workers:
            failed, drained = _without_drains(hits, self._scenario.gpus, self.block)
            staying = self._layout_with(drained) if drained else after
            if staying != after and is_better(staying, after):
                first = self._pauses.after_failures(failed, present, staying)
                second = self._pauses.to_drain(sum(drained.values()), staying, after)
                self._recent += first, second
                return first + second + 2 * self._first_snapshots
        self._recent.append(pause := self._pauses.after_failures(hits, present, after))
        return pause + self._first_snapshots

    def _trains_on(self, hits: Collection[Failure], whole: Layout) -> bool:
        """Drop the replica of a killed rank for a while, if the planner would, and say whether."""
        for hit in hits:
            if hit.seconds or not hit.gpus:
                return False
        if not (hits and self._may_train_on) or self._scenario.spares:
            return False
        if not (smaller := without_replicas(self._shape, whole, 1)).throughput:
            return False
        timings = self._pauses.timings(whole, smaller)
        speed = smaller.throughput / whole.throughput
        if not time_lost(timings, speed, inf, self._scenario.between_failures).trains_on:
            return False
        self._left_out += 1
        self._successor_seconds = timings.warm_up
        return True

    def leave_out(self, present: Layout) -> float:
        seconds, self._successor_seconds = self._successor_seconds, 0.0
        return seconds

    def take_back(self) -> None:
        self._left_out = 0

    def _layout_with(self, drained: Mapping[int, int]) -> Layout:
        """Return the layout that the job could have with so many more GPUs in each block."""
        for block, gpus in drained.items():
            self._source.note(block, self._healthy[block], self._healthy[block] + gpus)
        layout = self.layout()
        for block, gpus in drained.items():
            self._source.note(block, self._healthy[block] + gpus, self._healthy[block])
        return layout

    def pause_to_grow(self, present: Layout, possible: Layout) -> float:
        if not self.has_snapshots:
            return self.rejoin
        self._recent.append(pause := self._pauses.to_grow(present, possible))
        return pause + self._first_snapshots

    def adopt(self, layout: Layout) -> None:
        self._pauses.adopt(layout)

    def layout(self) -> Layout:
        layout = self._source.layout()
        return without_replicas(self._shape, layout, self._left_out) if self._left_out else layout

    def grows(self, present: Layout, possible: Layout) -> bool:
        """Return whether a better layout gains enough to pause all ranks.

        The rules are the controller's. GPUs that it refuses join with the next recovery.
        """
        shape = self._shape
        gain = possible.throughput - present.throughput
        if shape.megatron.keeps_every_guest:
            return possible.gpus > present.gpus
        if possible.guests and gain <= shape.rules.least_gain / shape.replicas:
            return False
        # It knows only how long its last pauses took, and at first how long a start takes.
        pause = median_low(self._recent or [self.rejoin])
        return pays(present.throughput, possible.throughput, pause, self._scenario.between_failures)

    def loses_state(self, failures: Collection[Failure], present: Layout) -> bool:
        """Return whether both a node and the buddy node that backs up its snapshots have failed.

        The buddy is assumed to be half the cluster away. Without snapshots, every failure loses the
        training state.
        """
        node = self._scenario.node
        nodes = self._nodes
        lost = set[int]()
        for _, gpu, gpus, seconds, _ in failures:
            if gpus >= node and seconds:
                lost.update(range(gpu // node, (gpu + gpus - 1) // node + 1))
        for number in lost:
            if (number + nodes // 2) % nodes in lost:
                return True
        return not self.has_snapshots


class WholeReplicas(Strategy):
    """The base of everstep's peers, which run only full replicas on healthy nodes.

    They have no overhead per step, and regroup the healthy nodes of broken replicas for free. They
    leave a node as soon as one of its GPUs fails, so its drain pauses nothing.
    """

    def __init__(self, scenario: Scenario, policy: Policy) -> None:
        self._shape = scenario.shape_for(policy).with_megatron(eager_ratio=1.0)
        self._batch = scenario.batch
        self.shared_restart = scenario.all_costs.restart
        self._replica = self._shape.tensor * self._shape.stages
        self._most_replicas = self._shape.replicas
        self._together = self._shape.megatron.replicas_together
        self._layout = cache(self._layout_with)
        self._between_failures = scenario.between_failures
        self.block = scenario.node
        self._gpus = scenario.gpus
        self._linked = scenario.linked
        self._domain = domain = max(scenario.domain, scenario.node)
        whole, rest = divmod(self._gpus, domain)
        self._healthy = [domain] * whole + [rest]
        self._groups = domain // self._linked * whole + rest // self._linked

    def _save_locally(self, scenario: Scenario) -> None:
        """Restart from node-local checkpoints. The job still needs some that outlast its nodes."""
        costs = scenario.all_costs
        self.restart = costs.local_restart
        self.write = costs.local_write
        self.shared_interval = scenario.torchrun_interval or scenario.job_interval

    def note(self, block: int, before: int, after: int) -> None:
        first = block * self.block
        size = min(self.block, self._gpus - first)
        domain = first // self._domain
        had = self._healthy[domain]
        self._healthy[domain] = has = had + size * ((after == size) - (before == size))
        self._groups += has // self._linked - had // self._linked

    def layout(self) -> Layout:
        replicas = min(self._most_replicas, self._groups * self._linked // self._replica)
        return self._layout(replicas - replicas % self._together)

    def _layout_with(self, replicas: int) -> Layout:
        shape = self._shape
        throughput = replicas / self._shape.replicas
        if replicas and self._batch is Batch.KEEP:
            throughput = plan_step(shape, replicas).throughput
        return Layout.of(shape, replicas, (), throughput)

    def grows(self, present: Layout, possible: Layout) -> bool:
        return pays(present.throughput, possible.throughput, self.rejoin, self._between_failures)


class Restarts(WholeReplicas):
    """The job restarts from shared storage, on whichever nodes are healthy."""

    def __init__(self, scenario: Scenario, policy: Policy) -> None:
        super().__init__(scenario, policy)
        costs = scenario.all_costs
        self.detect = costs.detection(costs.peer_timeout)
        self.rejoin = costs.save + costs.restart
        self.restart = costs.restart
        self.write = costs.write

    def loses_state(self, failures: Collection[Failure], present: Layout) -> bool:
        return True


class FullSizeRestarts(Restarts):
    """The job restarts only with all its replicas, so it waits for nodes when spares run out.

    Under torchrun, it loads the script's last checkpoint, after a requeue if it has lost a node.
    nvidia-resiliency-ext restarts it inside its allocation, from node-local checkpoints.
    """

    def __init__(self, scenario: Scenario, policy: Policy) -> None:
        super().__init__(scenario, policy)
        costs = scenario.all_costs
        if policy is Policy.NVRX:
            self.is_job_array = True
            self._save_locally(scenario)
        else:
            self.detect = costs.detection(costs.torchrun_timeout)
            self.interval = scenario.torchrun_interval
            self.requeues_after_loss = True

    def _layout_with(self, replicas: int) -> Layout:
        return super()._layout_with(replicas) if replicas == self._shape.replicas else Layout()


class Dropping(WholeReplicas):
    """The other replicas continue while the failed one restarts, as in torchft and FT-HSDP.

    With published stalls, they notice every failure by a timeout. With ideal ones, they are told,
    pause only to change their communicators and send state, and have node-local checkpoints.
    """

    def __init__(self, scenario: Scenario, policy: Policy) -> None:
        super().__init__(scenario, policy)
        costs = scenario.all_costs
        of_replica = scenario.replica_costs
        self.recovery = costs.regroup
        self.rejoin = costs.regroup + costs.reshard
        if policy is Policy.IDEAL_DROP:
            self.detect = costs.detection(costs.ideal_timeout)
            self._save_locally(scenario)
            self._replica_restart = of_replica.local_restart
        else:
            self.detect = max(costs.detect, costs.peer_timeout)
            self.recovery = max(self.recovery, costs.drop_stall - self.detect - costs.redo)
            self.rejoin = max(self.rejoin, costs.drop_rejoin)
            self.restart = costs.restart
            self.write = costs.write
            self._replica_restart = of_replica.restart

    def leave_out(self, present: Layout) -> float:
        """The failed replica is missing while it restarts, even if there is a spare."""
        if not self._replica_restart or self._most_replicas < self._shape.replicas:
            return 0.0
        self._most_replicas = len(present.full_tp_replicas) - 1
        return self._replica_restart

    def take_back(self) -> None:
        self._most_replicas = self._shape.replicas

    def loses_state(self, failures: Collection[Failure], present: Layout) -> bool:
        if any(not failure.gpus for failure in failures):
            return True
        size = self._replica * self._together
        return len({failure.gpu // size for failure in failures}) >= present.gpus / size


def _without_drains(
    hits: Iterable[Failure], gpus: int, size: int
) -> tuple[list[Failure], dict[int, int]]:
    """Split `hits` into what has really failed, and the drained GPUs in each block of `size`."""
    failed = []
    drained = set[int]()
    for hit in hits:
        failed.append(Failure(hit.at, hit.gpu, 1, hit.seconds, True) if hit.drains else hit)
        drained.update(range(hit.gpu, min(gpus, hit.gpu + hit.gpus)))
    for hit in failed:
        drained.difference_update(range(hit.gpu, hit.gpu + hit.gpus))
    blocks: dict[int, int] = {}
    for gpu in drained:
        blocks[gpu // size] = blocks.get(gpu // size, 0) + 1
    return failed, blocks


def strategy(scenario: Scenario, policy: Policy) -> Strategy:
    """Create the object that simulates a recovery policy, starting from a healthy cluster."""
    if policy in OURS:
        return Everstep(scenario, scenario.shape_for(policy))
    if policy in (Policy.DROP, Policy.IDEAL_DROP):
        return Dropping(scenario, policy)
    return (Restarts if policy is Policy.RESTART else FullSizeRestarts)(scenario, policy)


def why_not(scenario: Scenario, policy: Policy) -> str:
    """Explain why a recovery policy cannot run the job even with all GPUs, or return ""."""
    if policy is Policy.TOLERANT and (why := scenario.shape.megatron.why_exact_batch):
        return why
    return whole_memory_problem(scenario.shape, scenario.shape.replicas)


def layout_after(scenario: Scenario, policy: Policy, lost: Iterable[int]) -> Layout:
    """Return the layout that `policy` chooses without the `lost` GPUs, ignoring recovery costs."""
    job = strategy(replace(scenario, costs=FREE), policy)
    failures = [Failure(0, gpu, 1, inf) for gpu in lost]
    for _, block, before, after, *_ in changes(scenario, failures, job.block):
        job.note(block, before, after)
    return job.layout()
