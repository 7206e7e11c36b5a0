"""What a plan must know of the job and of its cluster: what stays the same for the whole run.

Pure. `JobShape` is the job, `home_devices` the device that each place prefers.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

from everstep.elastic.checkpoint.manifest import CheckpointId, PendingRerunRecord
from everstep.elastic.planning.megatron_model import MegatronModel
from everstep.elastic.planning.module_grids import ModuleGrid
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.protocol.updates import Update
from everstep.health.events import DeviceId
from everstep.ntp.layout.atoms import AtomCounts, AtomSizes
from everstep.ntp.layout.expert_parallel import EpGroups
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.ranges import Range


class SplitBatchBy(StrEnum):
    """What decides how many samples a replica takes."""

    DEGREE = "degree"
    SPEED = "speed"
    EQUAL = "equal"


@dataclass(frozen=True, slots=True)
class ElementBytes:
    """Bytes that one element of the model takes: in a move, and in all that a slot keeps of it.
    That is `resident` for an element that is not sharded, and `guest` for one outside the
    replica's optimizer shard. One of a team's experts takes `expert`, with its mirrors. `frozen`
    has the same for an element of a frozen parameter."""

    parameter: int
    optimizer: int
    resident: int
    guest: int = 0
    expert: int = 0
    frozen: ElementBytes | None = None

    @property
    def moved(self) -> int:
        """Bytes that travel: the parameter and its optimizer state."""
        return self.parameter + self.optimizer

    def held(self, share: float | None) -> float:
        """Bytes that a slot keeps for an element of its atoms, on average, with this share of the
        optimizer's state; None: that is not sharded."""
        return self.resident if share is None else self.guest + self.moved * share


@dataclass(frozen=True, slots=True)
class PlacementRules:
    """What the planner may do with devices.

    `tensor_across_nodes`: a tensor-parallel group that has members may be completed by a worker of
    another node. `least_gain`: share of a whole replica's throughput that a plan must gain before
    it takes a worker from an active slot. `device_memory_bytes`: what the model's state may take
    of each device (0: unlimited). An element takes `element_bytes` of that if its optimizer state
    is not sharded. Otherwise it takes `guest_bytes`, and `part_bytes` more if it is in the
    replica's shard. One of a team's experts takes `expert_bytes`, with its mirrors. A frozen
    element takes `frozen_bytes`. `packs_ep_groups`: see `home_devices`.
    """

    tensor_across_nodes: bool = True
    least_gain: float = 0.02
    device_memory_bytes: int = 0
    element_bytes: int = 1
    guest_bytes: int = 0
    part_bytes: int = 0
    expert_bytes: int = 0
    packs_ep_groups: bool = False
    frozen_bytes: ElementBytes | None = None

    @property
    def element(self) -> ElementBytes:
        """These bytes together; `part_bytes` are what is `moved`."""
        held = self.element_bytes, self.guest_bytes, self.expert_bytes
        return ElementBytes(0, self.part_bytes, *held, self.frozen_bytes)


@dataclass(frozen=True, slots=True)
class GuestRules:
    """How the damaged replicas of a job on Megatron's own loop may run as guests."""

    degrees: tuple[int, ...]
    """The tensor-parallel degrees that a guest may have."""
    why_no_other_degrees: str = ""
    always: bool = False
    """Every guest that can run does, even if the job is estimated to be faster without it."""


@dataclass(frozen=True, slots=True)
class MegatronRules:
    """What the planner must know of a job that runs Megatron's own loop."""

    replicas_together: int = 1
    """The job shrinks and grows by so many replicas at a time: those that share sequences (context
    parallelism) or experts."""
    fewest_replicas: int = 1
    """The job cannot run with fewer, for the reason `why_not_fewer`."""
    why_not_fewer: str = ""
    adjacent_replicas: int = 0
    """As in `elastic.protocol.snapshots.SnapshotPlan`."""
    first_step: int = 0
    """The step with which this start of the job begins, which is the iteration that it loads."""
    saved: CheckpointId | None = None
    """The checkpoint in the run's own --save from which it resumes; None: it starts as the script's
    flags say. Its generation is the newest in the journal, so that only later ones take it back."""
    snapshot_on_disk: SnapshotId | None = None
    """What it loads instead, if agents wrote a snapshot that is newer than every checkpoint."""
    context: int = 1
    """The context-parallel size: so many replicas compute the same samples."""
    microbatch_group: int = 0
    """The microbatches that a virtual pipeline stage runs in a row; 0 without virtual stages."""
    guests: GuestRules | None = None
    """None: damaged replicas are dropped, for the reason `why_no_guests`."""
    why_no_guests: str = ""
    model: MegatronModel | None = None
    """What pace and memory are estimated from, if it is known."""
    guest_slowdown: float = 1.0
    """The measured time of guests over the estimated one, as `JobShape.calibration` is for
    everstep's loop. It is one factor for all degrees: a step does not show which guest was late."""
    update: Update | None = None
    """The update of an earlier start of the run, with which this one begins."""
    modules: tuple[ModuleGrid, ...] = ()
    """Those of a MIMO model, if they have GPUs of their own (`elastic.planning.module_choice`)."""

    @property
    def keeps_every_guest(self) -> bool:
        """Whether `GuestRules.always` holds."""
        return self.guests is not None and self.guests.always


@dataclass(frozen=True, slots=True)
class ReplicaRange:
    """The sizes that a running job may be given (`elastic.planning.sizes`)."""

    first: int
    fewest: int
    most: int
    spares: int = 0
    """The devices that it keeps beside its replicas."""
    why_fixed: str = ""
    """Why it can have no other size than its first, if so."""


@dataclass(frozen=True, slots=True)
class JobShape:
    """The model in atoms, the grid, the batch, the job's length, and the rules of placement.

    `sizes` are those of each pipeline stage, whose number is `stages`; each has `chunks` chunks
    of layers. `max_skipped_updates`: steps in a row without an update that end the
    job. `each_replica_reads`: where a job goes back to a checkpoint, every replica reads all of its
    state, instead of getting it from the first one. `left_out`: data steps that no step takes.
    `unsettled`: what an earlier run of the job left for this one to find out. `start_seconds`: how
    long a new job waits for all devices before it begins with fewer; None: it does not.
    `optimizer_copies`: how many replicas hold each shard of the optimizer's state; 0: each replica
    holds all of it. `return_seconds`: how long a job that cannot go on waits for nodes to come
    back; None: it ends for one that drains. `draws_by_counters`, `keeps_kernels`: as in a plan.

    `works` are the multiplications for a token in the place of `sizes`; (): one for each element of
    an atom. `calibration` has degrees, each with its measured pace over the one that follows from
    these. `batch_tolerance`: the share of its samples that a step may leave to the next one.
    `ramp`: the steps with smaller batches that the job begins with, and all their samples.
    Experts that `ep_groups` own are in `sizes` and `works`, and not in `counts`. `megatron` is set
    if the job runs Megatron's own loop. `replicas` is its present size, which `scaling` may change.
    With `fixed_microbatches`, workers round their shares to whole microbatches. `frozen` is the
    part of each of the `sizes` that is frozen; (): nothing is.
    """

    counts: AtomCounts
    sizes: tuple[AtomSizes, ...]
    tensor: int
    stages: int
    replicas: int
    global_batch_size: int
    micro_batch_size: int
    steps: int
    split_batch_by: SplitBatchBy = SplitBatchBy.DEGREE
    chunks: int = 1
    max_skipped_updates: int = 20
    each_replica_reads: bool = False
    left_out: tuple[Range, ...] = ()
    unsettled: PendingRerunRecord | None = None
    rules: PlacementRules = field(default_factory=PlacementRules)
    start_seconds: float | None = None
    return_seconds: float | None = None
    optimizer_copies: int = 0
    draws_by_counters: bool = True
    keeps_kernels: bool = False
    works: tuple[AtomSizes, ...] = ()
    calibration: tuple[tuple[int, float], ...] = ()
    batch_tolerance: float = 0.0
    ramp: tuple[int, int] = (0, 0)
    ep_groups: EpGroups | None = None
    megatron: MegatronRules | None = None
    fixed_microbatches: bool = False
    scaling: ReplicaRange | None = None
    frozen: tuple[AtomSizes, ...] = ()

    @property
    def most_replicas(self) -> int:
        """Its largest size. Replicas have numbers below it."""
        return self.scaling.most if self.scaling else self.replicas

    @property
    def full_replicas(self) -> int:
        """As in a plan."""
        first = self.scaling.first if self.scaling else self.replicas
        return 0 if first == self.replicas == self.most_replicas else self.replicas

    @property
    def workers(self) -> int:
        """Workers at full strength."""
        return self.tensor * self.stages * self.replicas

    @property
    def stage_works(self) -> tuple[AtomSizes, ...]:
        """`works`, default resolved."""
        return self.works or tuple(replace(each, replicated=0) for each in self.sizes)

    def copies_in(self, replicas: Iterable[int]) -> int:
        """How often these replicas hold the state, without mirrors: a team has its experts once."""
        ep_groups = self.ep_groups
        size = (
            ep_groups.size
            if ep_groups and ep_groups.atoms and ep_groups.size < ep_groups.replicas
            else 1
        )
        return len({replica // size for replica in replicas})

    def fewest_samples(self, slots: int) -> int:
        """The smallest step of a job with so many active slots. At full strength it is exact."""
        is_reduced = slots < self.tensor * self.replicas
        # 0.29 * 100 is less than 29.
        left = int(self.batch_tolerance * self.global_batch_size + 1e-9)
        return self.global_batch_size - left * is_reduced

    def from_step(self, step: int) -> JobShape:
        """The job as a plan sees it that begins with `step`. The smaller batches of a ramp are
        spread over the places of a full one, so there is no tolerance before its end."""
        return replace(self, batch_tolerance=0.0) if step < self.ramp[0] else self

    def first_sample(self, step: int) -> int:
        """The number of the first sample of a step behind the ramp, if no step left any."""
        steps, samples = self.ramp
        return samples + (step - steps) * self.global_batch_size

    def full_step_of(self, sample: int) -> int:
        """The step that has a sample behind the ramp, if no step left any."""
        steps, samples = self.ramp
        return steps + (sample - samples) // self.global_batch_size


def megatron_shape(
    tensor: int,
    stages: int,
    replicas: int,
    global_batch_size: int,
    micro_batch_size: int,
    steps: int,
    rules: PlacementRules,
    megatron: MegatronRules,
    start_seconds: float | None,
    return_seconds: float | None,
) -> JobShape:
    """The shape of a job that runs Megatron's own loop; `replicas` is DP x CP.

    Megatron shards the model itself, so each tensor-parallel rank counts as one atom here.
    """
    return JobShape(
        counts=AtomCounts(kv_groups=tensor, mlp_columns=0, vocab_rows=0),
        sizes=(AtomSizes(kv_group=1, mlp_column=0, vocab_row=0, replicated=0),) * stages,
        tensor=tensor,
        stages=stages,
        replicas=replicas,
        global_batch_size=global_batch_size,
        micro_batch_size=micro_batch_size,
        steps=steps,
        split_batch_by=SplitBatchBy.EQUAL,
        rules=rules,
        start_seconds=start_seconds,
        return_seconds=return_seconds,
        megatron=megatron,
    )


def cluster_devices(nodes: int, devices_per_node: int) -> tuple[DeviceId, ...]:
    """The devices of a cluster, in order; those beyond the grid are spares."""
    return tuple(
        DeviceId(node, index) for node in range(nodes) for index in range(devices_per_node)
    )


def home_devices(shape: JobShape, devices: Sequence[DeviceId]) -> dict[Coordinate, DeviceId]:
    """The device that each place prefers, over `devices` in order: replica by replica, stage by
    stage, so that the slots of a stage, and a replica's stages, lie next to each other. Where teams
    are packed, a stage of all replicas of a team comes before their next one. Under Megatron's own
    loop, rank r is on device r, as under torchrun.

    Devices beyond the grid are spares.
    """
    grid = [
        Coordinate(replica, stage, slot)
        for replica in range(shape.replicas)
        for stage in range(shape.stages)
        for slot in range(shape.tensor)
    ]
    if shape.megatron is not None:
        size = shape.megatron.adjacent_replicas or shape.replicas
    elif shape.ep_groups is not None and shape.rules.packs_ep_groups:
        size = shape.ep_groups.size
    else:
        return dict(zip(grid, devices, strict=False))
    packed = sorted(grid, key=lambda place: (place.replica // size, place.stage))
    return dict(sorted(zip(packed, devices, strict=False)))
