"""The inputs of a simulation: the job, its cluster, the failures and the costs. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property
from math import ceil, gcd, inf, lcm

from numpy.random import default_rng

from everstep.elastic.planning.costs.memory import snapshot_bytes, whole_peak
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.snapshots.pace import Limit, is_cheap, snapshot_interval
from everstep.trainer.tools.simulation import groups
from everstep.trainer.tools.simulation.costs import (
    COPY_SECONDS,
    FREE,
    HOST_LINK_BYTES,
    HOST_SECONDS,
    Costs,
    costs_at,
)
from everstep.trainer.tools.simulation.failures import (
    DAY,
    HOUR,
    PRESETS,
    Failure,
    Poisson,
    Scope,
    Trace,
)

MAX_FAILURES = 2_000_000
"""The most failures in one simulated run. More would take several GB of memory."""

# The most GPUs, and failures per seed, for which the real planner is fast enough.
PLANNED_GPUS = 2048
PLANNED_FAILURES = 100

FREE_FOR_CONTEXT = 0.1
"""The share of a GPU that its rank must leave free, for the standby to take a CUDA context."""
TOLERANCE = 0.02
"""The train.batch_tolerance of the policy megatron-tolerant."""


class Policy(StrEnum):
    """The way in which a job recovers from a failure (`trainer.tools.simulation.policies`)."""

    MEGATRON = "megatron-loop"
    TOLERANT = "megatron-tolerant"
    NVRX = "nvrx"
    RESTART = "restart"
    DROP = "drop"
    IDEAL_DROP = "drop-ideal"
    TORCHRUN = "torchrun"


OURS = Policy.MEGATRON, Policy.TOLERANT
PEERS = tuple(policy for policy in Policy if policy not in OURS)
SHRINKING = Policy.RESTART, Policy.DROP, Policy.IDEAL_DROP
"""The peers that can train with fewer replicas."""


class Batch(StrEnum):
    """What happens to the global batch size while a simulated job lacks replicas.

    - SHRINK: Under the `SHRINKING` policies, the batch shrinks in proportion to the replicas.
    - KEEP: Under those policies, the remaining replicas run more microbatches.
    - PAUSE: Under every policy, including everstep's, training pauses until it can run at full
      speed.
    """

    SHRINK = "shrink"
    KEEP = "keep"
    PAUSE = "pause"


@dataclass(frozen=True)
class Scenario:
    """The inputs of a simulation. Construction raises ValueError if they cannot be simulated."""

    shape: JobShape
    failures: Poisson | Trace = PRESETS["llama3"]
    domain: int = 8  # the GPUs of an NVLink domain
    hosts: int = 1  # the hosts of a domain, each with its own agent
    node: int = 8  # the GPUs that fail together
    spares: int = 0  # spare GPUs
    days: float = 30.0
    live_repairs: bool = False  # whether a node's other GPUs train while one is being repaired
    single_gpu_share: float | None = None  # implies live repairs
    costs: Mapping[str, float] = field(default_factory=dict)  # these replace the published costs
    interval: float | None = None  # seconds between checkpoints; None: each policy's own
    job_interval: float = 1800.0  # everstep's, from the job's settings
    torchrun_interval: float | None = None  # the script's; None: the best one, as for other peers
    batch: Batch = Batch.SHRINK
    snapshots: bool = True  # whether everstep keeps snapshots in host memory
    in_place: bool = True  # whether its healthy ranks keep their processes
    deterministic: bool = False  # whether the script has --deterministic-mode
    planner: bool | None = None  # whether the real planner chooses the layouts; None: if it is fast
    snapshot_limit: Limit = "auto"  # megatron.max_snapshot_overhead
    warm_up: str = "model"  # megatron.warm_up
    time_limit: float | None = None  # of a Slurm allocation; None: nodes can join the running job
    requeue_to_grow: bool = False  # slurm.requeue_to_grow
    replace_nodes: bool = False  # slurm.replace_nodes
    job_array: bool = False  # whether everstep runs as a Slurm job array, as NVRx does
    fixed_nodes: bool = False  # whether an allocation waits for the full size: --nodes is no range

    def __post_init__(self) -> None:
        source = self.failures
        share = self.single_gpu_share
        most = round(1 - source.share(Scope.JOB), 2)
        if not 0 <= source.rate < inf:
            raise ValueError(f"--rate {source.rate:g} must be 0 or more. Llama 3's rate was 3.79.")
        for name, value in {"days": self.days, "interval": self.interval}.items():
            if value is not None and not 0 < value < inf:
                raise ValueError(f"--{name} {value:g} must be above 0.")
        if self.time_limit is not None and not self.time_limit >= 60:
            raise ValueError(
                f"--time-limit {self.time_limit / HOUR:g} (hours) must be a minute or more."
            )
        if share is not None and not 0 <= share <= most:
            why = ""
            if most < 1:
                why = f", because {1 - most:.0%} of these failures affect the whole job"
            raise ValueError(f"--single-gpu-share {share:g} must be from 0 to {most:g}{why}.")
        for name, value in self.costs.items():
            if name not in FREE:
                raise ValueError(
                    f"--cost {name}: There is no such cost. Use one of {', '.join(FREE)}."
                )
            if not 0 <= value < inf or (FREE[name] and not value):
                raise ValueError(
                    f"--cost {name}={value:g}: A time must be 0 seconds or more, and a ratio must "
                    "be above 0."
                )
        if (fallback := self.costs.get("fallback", 0)) > 1:
            raise ValueError(f"--cost fallback={fallback:g} is a share, and must be from 0 to 1.")
        if (expected := source.rate / 1000 * self.nodes * max(self.days, 7)) > MAX_FAILURES:
            raise ValueError(
                f"{self.gpus:,} GPUs would fail {expected:,.0f} times, but a seed can have at most "
                f"{MAX_FAILURES:,} failures. Lower --days or --rate, or use fewer GPUs."
            )
        trace = source if isinstance(source, Trace) and source.replayed else None
        if trace and (self.nodes > trace.nodes or self.days * DAY > trace.seconds):
            raise ValueError(
                f"{trace.source}. This trace is too small for {self.nodes} nodes and "
                f"{self.days:g} days. Remove --replay to resample it."
            )

    @cached_property
    def gpus(self) -> int:
        """The number of GPUs in the cluster. The spares are the last ones."""
        return self.shape.workers + self.stranded + self.spares

    @cached_property
    def host(self) -> int:
        """The number of GPUs of a host, which is cluster.devices_per_node."""
        return self.domain // self.hosts

    @cached_property
    def linked(self) -> int:
        """The number of consecutive ranks that need one NVLink domain, such as a TP group."""
        shape = self.shape
        tensor = 1 if shape.rules.tensor_across_nodes else shape.tensor
        rules = shape.megatron
        asked = lcm(tensor, gcd(rules.neighbors or 1, shape.tensor * rules.replicas_together))
        # Like the planner, keep them together in torchrun's pieces if no domain can hold them.
        return asked if asked <= self.domain else gcd(asked, self.domain)

    @property
    def stranded(self) -> int:
        """The GPUs that the job leaves over in its racks, such as 8 of each 72 at TP16."""
        if self.hosts == 1:
            return 0
        left_over = self.domain % self.linked
        return self.shape.workers // (self.domain - left_over) * left_over

    @property
    def trains_during_repairs(self) -> bool:
        """Whether a failed GPU leaves the rest of its node in service."""
        return self.live_repairs or self.single_gpu_share is not None

    @property
    def nodes(self) -> int:
        """The number of nodes in the cluster."""
        return ceil(self.gpus / self.node)

    @property
    def failures_per_second(self) -> float:
        """The rate of failures on the job's GPUs."""
        return self.failures.rate / 1000 / DAY * self.shape.workers / 8

    @cached_property
    def between_failures(self) -> float:
        """The mean seconds between two failures of the job's GPUs."""
        return 1 / self.failures_per_second if self.failures.rate else inf

    @property
    def asks_planner(self) -> bool:
        """Whether the real planner chooses everstep's layouts. Otherwise they are estimated."""
        failures = self.failures_per_second * self.days * DAY
        is_fast = (
            max(self.shape.workers, self.spares) <= PLANNED_GPUS and failures <= PLANNED_FAILURES
        )
        return is_fast if self.planner is None else self.planner

    def for_sweeps(self) -> Scenario:
        """Return the scenario for a sweep of many simulations, which must be fast.

        Only small jobs then use the real planner, and larger ones use estimates.
        """
        is_small = self.shape.workers <= PLANNED_GPUS // 4
        return replace(self, planner=None if is_small and self.planner is not False else False)

    @cached_property
    def all_costs(self) -> Costs:
        """The published recovery and checkpoint costs for this job size, overridden by `costs`."""
        shape = self.shape
        rules = shape.megatron
        model = rules.model
        has_experts = model.sizes.experts > 0 if model else rules.replicas_together > rules.context
        return costs_at(shape, self.costs, groups.of_job(shape), has_experts=has_experts)

    @cached_property
    def replica_costs(self) -> Costs:
        """The same for the smallest number of replicas that can train alone."""
        return self.resized(self.shape.megatron.replicas_together).all_costs

    @property
    def gets_single_nodes(self) -> bool:
        """Whether Slurm replaces everstep's lost nodes one by one. In racks, it is not asked to."""
        return self.replace_nodes and self.hosts == 1

    @property
    def warms_up(self) -> bool:
        """Whether a new process warms up beside the job before it joins."""
        return self.warm_up != "imports" and self.in_place and self.snapshots

    @cached_property
    def standby_has_context(self) -> bool:
        """Whether the ranks are known to leave enough memory for their standbys to start CUDA."""
        memory = self.shape.megatron.memory
        if memory is None or not self.in_place:
            return False
        return whole_peak(self.shape, self.shape.replicas) <= (1 - FREE_FOR_CONTEXT) * memory.total

    @property
    def warm_up_gain(self) -> float:
        """The seconds that everstep's start saves if all stages warm up side by side.

        The last stage then runs the script's set-up and a step twice more, so a job does so only
        where it pays.
        """
        costs = self.all_costs
        gain = costs.later_stages - 2 * (costs.script_rerun + costs.step)
        return max(0.0, gain) if self.warm_up == "script" and self.in_place else 0.0

    @property
    def snapshot_cost(self) -> float:
        """The share of a step that everstep saves if it takes no snapshot of it."""
        costs = self.all_costs
        return max(0.0, costs.megatron_ratio - 1 - HOST_SECONDS / costs.step) if costs.step else 0.0

    @property
    def snapshot_interval(self) -> int:
        """The steps from one snapshot to the next, as the ranks would choose them.

        They measure a single cost. If it is that of a cheap local copy, they do not see the rest.
        """
        measured = self.local_copy_cost or self.snapshot_cost
        step = self.all_costs.step
        return snapshot_interval(self.snapshot_limit, measured, step, self.between_failures)

    @property
    def local_copy_cost(self) -> float | None:
        """The share of a step that a local copy takes, or None if the job takes none."""
        size = snapshot_bytes(self.shape)
        step = self.all_costs.step
        if not (self.snapshots and size and step):
            return None
        cost = min(self.snapshot_cost, (COPY_SECONDS + size / HOST_LINK_BYTES) / step)
        return cost if is_cheap(self.snapshot_limit, cost) else None

    def shape_for(self, policy: Policy) -> JobShape:
        """Return the job with its racks, and with this policy's batch tolerance."""
        shape = self.shape
        tolerances = {Policy.MEGATRON: shape.batch_tolerance, Policy.TOLERANT: TOLERANCE}
        shape = shape.with_megatron(
            fabrics=self.fabrics(shape.workers), eager_ratio=self.all_costs.eager_ratio
        )
        return replace(shape, batch_tolerance=tolerances.get(policy, 0.0))

    def fabrics(self, gpus: int) -> tuple[tuple[int, str], ...]:
        """Return each host of the first `gpus` GPUs with its rack, if NVLink spans hosts."""
        hosts = range(ceil(gpus / self.host)) if self.hosts > 1 else ()
        return tuple((host, f"rack{host // self.hosts}") for host in hosts)

    def resized(self, replicas: int) -> Scenario:
        """Return the scenario with this number of replicas.

        The batch and the spares are scaled in proportion, and a failure trace is resampled.
        """
        shape = self.shape
        rules = shape.megatron
        factor = replicas / shape.replicas
        if rules.fewest_replicas > rules.replicas_together:
            shape = shape.with_megatron(fewest_replicas=ceil(rules.fewest_replicas * factor))
        batch = max(replicas, round(shape.global_batch_size * factor))
        shape = replace(shape, replicas=replicas, global_batch_size=batch, scaling=None)
        spares = ceil(self.spares * factor / self.host) * self.host
        source = self.failures
        source = replace(source, replayed=False) if isinstance(source, Trace) else source
        return replace(self, shape=shape, spares=spares, failures=source)

    def draw(self, seed: int) -> list[Failure]:
        """Draw the failures of one seed, in time order. Idle and failed GPUs can fail too."""
        rng = default_rng(seed)
        node = self.node
        share = self.single_gpu_share
        outages = sorted(self.failures.outages(self.nodes, self.gpus, self.days * DAY, rng))
        widths = {Scope.GPU: 1, Scope.NODE: node, Scope.TWO_NODES: 2 * node, Scope.JOB: 0}
        indexes = rng.integers(node, size=len(outages)).tolist()
        draws = rng.random(len(outages))
        draws *= 1 - self.failures.share(Scope.JOB)
        failures = []
        for (at, host, scope, seconds), index, drawn in zip(outages, indexes, draws, strict=True):
            gpus = widths[scope]
            if share is not None and gpus:
                gpus = 1 if drawn < share else max(gpus, node)
            drains = 0 < gpus < node and seconds > 0 and not self.trains_during_repairs
            if drains:
                gpus = node
            first_gpu = host * node + (index if gpus == 1 else 0)
            failures.append(Failure(at, first_gpu, gpus, seconds, drains))
        return failures
