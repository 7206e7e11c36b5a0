"""The values that describe snapshots of the training state in plans and messages.

No state on a GPU survives a failure. Instead, between steps each rank copies its shard of the state
into memory that its agent owns, and the agent copies the shard to a second node, its buddy
(`elastic.snapshots`). A plan says which snapshot its ranks load, and where it is.
"""

from __future__ import annotations

from typing import Literal, NamedTuple, TypeAlias

import msgspec

from everstep.elastic.protocol.gpu_memory import NOTHING, MemoryProfile, Recomputed
from everstep.elastic.protocol.journal.training import RollbackEntry
from everstep.elastic.protocol.proofs import CheckLevel
from everstep.elastic.protocol.recovery_checks import Check, RecoveryVerdict, StepResult
from everstep.elastic.protocol.updates import SettingsChanged, Update
from everstep.health.events import DeviceId

NO_NODE = -1
"""The holder of a shard that is on disk, and the writer of a shard that needs none."""

IntervalCause: TypeAlias = Literal["copying", "memory", "overhead"]
"""What can keep a job from taking a snapshot after every step."""


class SnapshotId(NamedTuple):
    """The ID of a snapshot: the plan number (`generation`) and the step after which it was taken.

    The IDs of newer snapshots compare greater.
    """

    generation: int
    step: int

    @property
    def folder(self) -> str:
        """The name of the directory to which agents write this snapshot."""
        return f"snapshot-{self.step:09}-g{self.generation}"

    def folder_in(self, save: str) -> str:
        """Return the path of the snapshot's directory in a job whose --save directory is `save`."""
        return f"{save.rstrip('/')}/everstep/{self.folder}"


class HeldSnapshot(msgspec.Struct, frozen=True, array_like=True):
    """A node's record of one snapshot, which lists the `ranks` whose shards the node has in full.

    `world_size` is the number of ranks that wrote the snapshot.
    """

    snapshot: SnapshotId
    world_size: int
    ranks: tuple[int, ...]
    results: tuple[StepResult, ...] = ()
    """The results of the snapshot's last steps, if the node has the shard of the last rank."""


class Guest(msgspec.Struct, frozen=True, array_like=True):
    """A replica or expert-parallel group that continues on fewer GPUs.

    All `replicas` have the same TP degree. They form their own torch.distributed world, and have no
    optimizer. `microbatches` is the number that each replica runs per step when the global batch is
    at its largest.
    """

    replicas: tuple[int, ...]
    microbatches: int
    recomputed: Recomputed = NOTHING
    stages: int = 0
    """Its number of pipeline stages, or 0 if it has the script's own pipeline."""
    chunks: int = 0
    """The virtual stages of each of those `stages`."""


class RankSetup(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The part of a plan that says how its ranks load their state, and how they train."""

    servers: dict[int, str]
    """The host:port of the snapshot server of each node with ranks, `restore` or `fallback`."""
    buddies: dict[int, int]
    """The node that gets the second copy of each node's snapshots. Empty with a single node."""
    restore: SnapshotId | None = None
    """The snapshot to load. If None, the plan's checkpoint or else the script's flags decide."""
    holders: tuple[tuple[int, ...], ...] = ()
    """For each rank that wrote the snapshot `restore`, the nodes that have its shard."""
    folder: str = ""
    """The directory of the snapshot `restore` if it is read from disk, in which case `holders` is
    empty."""
    saves_first: bool = False
    """Whether the job is ending, so that the ranks only save the loaded state as a checkpoint."""
    adjacent_replicas: int = 0
    """The number of replicas whose ranks of one pipeline stage are consecutive, or 0 for all."""
    fallback: SnapshotId | None = None
    """An older snapshot that the agents also keep, because `restore` lacks some backup copies."""
    awaits_backup: bool = False
    """Whether `restore` has steps that are not committed, and a shard on only one of many nodes."""
    guests: tuple[Guest, ...] = ()
    """The reduced-TP guest replicas, which run outside Megatron's process groups. They hold no
    optimizer state, and take no snapshots."""
    why_no_guests: str = ""
    """The reason why replicas that lost a GPU cannot run as reduced-TP guests, worded as part of a
    sentence. Empty if they can."""
    guest_slowdown: float = 1.0
    """The ratio of measured to estimated time for reduced-TP guest replicas."""
    full_step_seconds: float = 0.0
    """The step time that was measured under earlier plans with no GPU missing, or 0."""
    update: Update | None = None
    """The latest applied `everstep update`, or None if the job still has its original command."""
    trial: Update | None = None
    """A new `everstep update` that this plan tries out. If no step is committed with it, the next
    plan returns to `update`."""
    check: Check | None = None
    """The check of this recovery, if it is the first of its kind."""
    verdicts: tuple[RecoveryVerdict, ...] = ()
    """What earlier checks have found since the job was started."""
    microbatch_group: int = 0
    """The largest group with which the full replicas run their interleaved pipelines, or 0 for the
    script's own (`elastic.protocol.interleaving`)."""
    deferred: int = 0
    """The microbatches by which a step falls short of the job's largest global batch. Their samples
    come first in the next step (train.batch_tolerance)."""
    deferred_before: tuple[tuple[int, ...], ...] = ()
    """What replaces `deferred` and `caught_up` in steps that must have the samples of their first
    attempt (`elastic.protocol.deferral`)."""
    memory: MemoryProfile | None = None
    """What the ranks of earlier plans have measured of their GPUs' memory."""
    in_place: bool = False
    """Whether processes that have already run the script may become the plan's ranks."""
    stage_seconds: float = 0.0
    """The time that the ranks of such a plan get for each phase of their start."""
    start_seconds: float = 0.0
    """The measured time that new processes last took from their plan to its first step."""
    is_warm: bool = False
    """Whether the plan needs no new process."""
    warm_pauses: tuple[float, ...] = ()
    """The measured times from the latest such plans to their first steps."""
    warm_up_seconds: float = 0.0
    """The time of the latest warm-up that succeeded, or 0."""
    has_warm_up_failed: bool = False
    shrunk_at: int | None = None
    """The first step of this launch that has run without some full replica, if the plan keeps it or
    begins with it. From there on, the job's last bits are not those of torchrun."""
    awaited: tuple[DeviceId, ...] = ()
    """The GPUs that the plan does without only until their processes have warmed up."""
    rendezvous: dict[int, str] = msgspec.field(default_factory=dict)
    """The host:port of the rendezvous store of each node that has ranks, if these may stay. They
    compare there what they have launched in each communicator."""
    hung_steps: tuple[int, ...] = ()
    """The step of each earlier plan that was ended as hung, unless the job has got past it."""
    rollbacks: tuple[RollbackEntry, ...] = ()
    """The job's recent rollbacks and skipped batches, oldest first."""
    abandoned: int = 0
    """The last iteration that a rollback has abandoned, or 0 once the job has trained since. The
    first rank moves what was saved between the loaded state and that iteration aside."""
    between_failures: float = 0.0
    """The expected seconds between two failures of the job, from which the ranks choose the
    interval of their snapshots, or 0 if that is unknown."""
    recomputed: Recomputed = NOTHING
    """The activations that the full replicas recompute to fit into memory."""
    caught_up: int = 0
    """The microbatches by which a step that catches up exceeds the largest global batch."""
    catch_up_group: int = 0
    catch_up_recomputed: Recomputed = NOTHING
    """These two replace `microbatch_group` and `recomputed` in such a step."""
    checked_changes: tuple[str, ...] = ()
    """The changes to the script's model that `verdicts` cover, such as fewer stages."""
    banned_features: dict[str, str] = msgspec.field(default_factory=dict)
    """The features that are banned for bugs, as `ScriptRaised` names them, with the reasons."""
    check_level: CheckLevel = CheckLevel()
    """How closely the ranks check their GPUs at first."""
    reads_other_copies: bool = False
    """Whether a rank prefers the copy of a shard that it would normally try last."""
    is_recovery: bool = False
    """Whether this launch has had an earlier plan."""
    operating: SettingsChanged = SettingsChanged()
    """The operating settings that updates have changed so far."""

    def schedule_for(self, change: int) -> tuple[int, Recomputed]:
        """Return the group and the recomputation for a step of `change` more microbatches."""
        if self.caught_up and change > -self.deferred:
            return self.catch_up_group, self.catch_up_recomputed
        return self.microbatch_group, self.recomputed

    @property
    def may_go_back(self) -> bool:
        """Whether a lost node could take the job back to `fallback`, or to a state on disk."""
        return len(self.servers) > 1 and (self.fallback is not None or self.awaits_backup)

    @property
    def commits_on_load(self) -> bool:
        """Whether the steps in `restore` are final as soon as all ranks have loaded it."""
        return self.trial is None and not self.may_go_back

    @property
    def command(self) -> Update | None:
        """The `everstep update` changes that the ranks run with, even if not yet final, or None."""
        return self.trial or self.update

    @property
    def changed_files(self) -> bytes:
        """The differences between the code that the ranks run and the job's original code."""
        return self.command.files if self.command else b""
