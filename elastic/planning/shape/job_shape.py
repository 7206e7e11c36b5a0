"""The description of a job and its cluster that the planner works with. Pure.

`JobShape` describes the job, and `preferred_devices` gives the preferred GPU of each position
(replica, pipeline stage, TP rank). Failures change neither of them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.planning.shape.model_sizes import ModelSizes
from everstep.elastic.planning.shape.module_grids import ModuleGrid
from everstep.elastic.protocol.bans import Ban
from everstep.elastic.protocol.gpu_memory import MemoryProfile
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.protocol.updates import Update
from everstep.health.events import DeviceId
from everstep.ntp.layout.coordinate import Coordinate
from everstep.ntp.layout.ranges import Range

CudaGraphs = Literal["transformer_engine", "local", "full_iteration", "full_size_only"]
EAGER_RATIO = 1.1
"""The assumed time of a microbatch without a job's CUDA graphs, relative to its time with them."""


@dataclass(frozen=True, slots=True)
class PlacementRules:
    """The constraints on how the planner may use GPUs."""

    tensor_across_nodes: bool = True
    """Whether a worker on another node may replace a lost rank of a TP group that still has others.
    The hosts of one NVLink domain count as one node."""
    least_gain: float = 0.02
    """The throughput that a plan must gain to take a working GPU from its TP rank, as a fraction of
    the throughput of one replica at full TP."""
    device_memory_bytes: int = 0
    """The memory of each GPU that the model's state may use. 0 means unlimited."""


@dataclass(frozen=True, slots=True)
class GuestRules:
    """The rules by which replicas that lost a GPU continue at reduced TP."""

    degrees: tuple[int, ...]
    """The tensor-parallel degrees that a reduced-TP guest replica may have."""
    why_no_other_degrees: str = ""
    always: bool = False
    """Whether every possible reduced-TP guest replica runs, even if the job is estimated to be
    faster without it."""
    why_same_stages: str = ""
    """The reason why a guest cannot have fewer pipeline stages than the job, if there is one."""


@dataclass(frozen=True, slots=True)
class ScriptRules:
    """What the planner knows about the script, and about the state from which it starts."""

    replicas_together: int = 1
    """The number of replicas by which the job shrinks and grows at a time. These replicas share
    sequences (context parallelism) or experts."""
    fewest_replicas: int = 1
    """The smallest number of replicas that the job can run with. `why_not_fewer` says why."""
    why_not_fewer: str = ""
    adjacent_replicas: int = 0
    """The number of replicas whose ranks of one pipeline stage are consecutive, or 0 for all."""
    first_step: int = 0
    """The first step since the job was last started, which equals the iteration that it loads."""
    is_new_run: bool = False
    """Whether it is known that no earlier launch of the run has trained."""
    saved: CheckpointId | None = None
    """The checkpoint in the run's own --save directory from which the job resumes.

    With None, the job starts as the script's flags say. The checkpoint is assigned the journal's
    latest recovery generation, so that only rollbacks in later generations can discard it."""
    snapshot_on_disk: SnapshotId | None = None
    """The snapshot that the job loads instead of `saved`, if the agents wrote one to disk that is
    newer than every checkpoint."""
    context: int = 1
    """The context-parallel size, which is the number of replicas that compute the same samples."""
    microbatch_group: int = 0
    """The microbatches that a virtual pipeline stage runs in a row; 0 without virtual stages."""
    keeps_microbatch_group: bool = False
    """Whether plans may use no other group, because a larger one has failed."""
    why_no_recomputation: str = ""
    """The reason why plans may not add activation recomputation, if there is one."""
    guests: GuestRules | None = None
    """The rules for reduced-TP guest replicas. With None, replicas that lose a GPU are dropped
    (`why_no_guests`)."""
    why_no_guests: str = ""
    model: ModelSizes | None = None
    """The model sizes from which times and memory are estimated, if they are known."""
    memory: MemoryProfile | None = None
    """What the ranks have measured of their GPUs' memory, once they have trained."""
    guest_slowdown: float = 1.0
    """The ratio of measured to estimated time for reduced-TP guest replicas.

    One factor covers all TP degrees, because a step does not show which guest was late."""
    update: Update | None = None
    """The `everstep update` from before the job's restart that still applies, if any."""
    operating: str = "{}"
    """The same for the operating settings, as in `SettingsChanged`."""
    modules: tuple[ModuleGrid, ...] = ()
    """The modules of a MIMO model, if each has its own GPUs (`placing.module_choice`)."""
    abandoned: int = 0
    """The last iteration that this start goes back from, as after an unfinished rollback, or 0."""
    shares_save: bool = False
    """Whether --save may have checkpoints that the run does not continue, as with --finetune."""
    only_restarts: bool = False
    """Whether the command runs without hooks, so that its steps and checkpoints are unknown."""
    why_no_restart: str = ""
    """The reason why that command may start only once, if there is one."""
    why_exact_batch: str = ""
    """The reason why the script cannot take a smaller batch, whatever the job's tolerance."""
    fabrics: tuple[tuple[int, str], ...] = ()
    """The nodes whose NVLink domain spans several hosts, each with the domain's name. Every other
    node is a domain of its own."""
    neighbors: int = 0
    """The size of the aligned blocks of global ranks that DeepEP or Userbuffers expects to share an
    NVLink domain, or 0."""
    neighbors_share_host: bool = False
    """Whether each block of `neighbors` must even be on one host, because it uses CUDA IPC."""
    why_new_processes: str = "megatron.recovery is restart"
    """The reason why no rank keeps its process through a recovery, or "" if healthy ones may."""
    may_train_on: bool = False
    """Whether the job may shrink for as long as a new process warms up, instead of waiting."""
    cuda_graphs: CudaGraphs | None = None
    """The graphs that replay the job's forward and backward passes, if any."""
    eager_ratio: float = EAGER_RATIO
    wrong_layouts: tuple[Ban, ...] = ()
    """The layouts that failed their check in an earlier launch. They stay banned until this one
    has trained, since it has no result to check them against before that."""
    why_no_plain_resume: str = ""
    """The reason why the command would not resume from --save without hooks, if there is one."""
    loads_base_model: bool = False
    """Whether the run begins with weights from outside its --save."""
    error_with_hooks: str = ""
    """The error for which the job now tries its command without hooks, if it does."""
    could_not_save: bool = False
    """Whether the run has lost its hooks over failed saves, and has not saved with them since."""

    @property
    def keeps_every_guest(self) -> bool:
        """Whether replicas that lost a GPU continue at reduced TP even if that may slow the job."""
        return self.guests is not None and self.guests.always


@dataclass(frozen=True, slots=True)
class ReplicaRange:
    """The numbers of replicas that a running job may be scaled to (`elastic.planning.sizes`)."""

    first: int
    fewest: int
    most: int
    spares: int = 0
    """The number of spare GPUs that the job keeps in addition to its replicas."""
    why_fixed: str = ""
    """The reason why the job must keep its initial size, or empty if it can be scaled."""


@dataclass(frozen=True, slots=True)
class LaunchedNodes:
    """What is known about a job's nodes, if they have met in the run directory before its start."""

    count: int
    """The number of nodes that came. The rendezvous has already waited for the others."""
    may_be_fewer: bool
    """Whether the job may start with fewer GPUs than it needs at its full size."""
    are_final: bool
    """Whether only a new allocation can replace a lost node, as under Slurm."""


@dataclass(frozen=True, slots=True)
class JobShape:
    """A job as the planner sees it: the parallelism, batch, length and placement rules."""

    tensor: int
    stages: int
    replicas: int
    """The job's current number of replicas (DP x CP), which may change within `scaling`."""
    global_batch_size: int
    micro_batch_size: int
    steps: int
    chunks: int = 1
    """The number of model chunks (virtual stages) in each pipeline stage."""
    left_out: tuple[Range, ...] = ()
    """The indices of the global batches that training skips."""
    rules: PlacementRules = field(default_factory=PlacementRules)
    start_seconds: float | None = None
    """The time that a new job waits for all GPUs before it starts with fewer. With None, it never
    starts with fewer."""
    return_seconds: float | None = None
    """The time that a job that cannot continue waits for nodes to return. With None, the job ends
    when a node that it needs drains."""
    batch_tolerance: float = 0.0
    """The fraction of its samples that a step may defer to the next step."""
    megatron: ScriptRules = field(default_factory=ScriptRules)
    scaling: ReplicaRange | None = None
    bad_hosts: tuple[str, ...] = ()
    """The hosts whose hardware failed in earlier jobs, the worst first."""
    launched: LaunchedNodes | None = None

    @property
    def most_replicas(self) -> int:
        """The largest number of replicas that the job can have. Replica indices are below it."""
        return self.scaling.most if self.scaling else self.replicas

    @property
    def full_replicas(self) -> int:
        """The job's number of replicas when no GPU is missing, as a plan records it.

        The value is 0 if the job also started with that number and cannot grow beyond it.
        """
        first = self.scaling.first if self.scaling else self.replicas
        return 0 if first == self.replicas == self.most_replicas else self.replicas

    @property
    def workers(self) -> int:
        """The number of workers when no GPU is missing."""
        return self.tensor * self.stages * self.replicas

    def with_megatron(self, **changes: Any) -> JobShape:
        """Return the shape with these changes to `megatron`."""
        return replace(self, megatron=replace(self.megatron, **changes))

    def fewest_samples(self, slots: int) -> int:
        """Return the smallest global batch allowed when the replicas' TP degrees add up to `slots`.

        If all replicas run at the full TP degree, a step always has the full global batch.
        """
        is_reduced = slots < self.tensor * self.replicas
        # In floating point, 0.29 * 100 is less than 29.
        left = int(self.batch_tolerance * self.global_batch_size + 1e-9)
        return self.global_batch_size - left if is_reduced else self.global_batch_size


def cluster_devices(nodes: int, devices_per_node: int) -> tuple[DeviceId, ...]:
    """Return the devices of a cluster in order. Those beyond the job's ranks are spares."""
    return tuple(
        DeviceId(node, index) for node in range(nodes) for index in range(devices_per_node)
    )


def preferred_devices(shape: JobShape, devices: Sequence[DeviceId]) -> dict[Coordinate, DeviceId]:
    """Return the preferred device of each position (replica, pipeline stage, TP slot).

    Rank r is on device r, as with torchrun. The remaining devices are spares.
    """
    grid = [
        Coordinate(replica, stage, slot)
        for replica in range(shape.replicas)
        for stage in range(shape.stages)
        for slot in range(shape.tensor)
    ]
    size = shape.megatron.adjacent_replicas or shape.replicas
    packed = sorted(grid, key=lambda place: (place.replica // size, place.stage))
    return dict(sorted(zip(packed, devices, strict=False)))
