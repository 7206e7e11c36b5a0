"""Journal entries about recoveries and the plans that they lead to."""

from collections.abc import Mapping, Sequence

from msgspec import UNSET, Struct, UnsetType

from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.recovery_checks import CheckOutcome, RecoveryKind
from everstep.health.formatting import duration


class QuiesceEntry(JournalEntry, frozen=True, kw_only=True, tag="quiesce"):
    """The controller told the workers to stop and wait for a new plan."""

    identified_by = ("generation",)

    generation: int
    """The generation number of the plan for which the workers will wait."""
    urgent: bool
    """Whether the workers stop at once. Otherwise they finish their step first."""
    lost: Sequence[str]
    """The workers that were lost."""
    awaited: int
    """The number of workers that must confirm that they have stopped."""
    reason: str
    """The reason why the job needs a new plan."""


class AlternativeAction(Struct, frozen=True, kw_only=True):
    """An action that the planner considered and rejected."""

    action: str
    """The name of the rejected action, such as `DROP_REPLICA`."""
    throughput: float
    """The estimated throughput with this action, relative to the job with all its GPUs."""
    why_not: str
    """The reason why the action was rejected."""


class PlannedGuest(Struct, frozen=True, kw_only=True):
    """A replica, or a group of replicas, that trains on fewer GPUs."""

    replicas: Sequence[int]
    """The numbers of the replicas that form this reduced-TP guest."""
    degree: int
    """The TP degree at which the guest replica trains."""
    samples: int
    """The number of samples that the reduced-TP guest replica computes in each step."""
    batch: int
    """The global batch size."""
    stages: int | UnsetType = UNSET
    """The guest's number of pipeline stages, if it has fewer than the job."""


class PlanEntry(JournalEntry, frozen=True, kw_only=True, tag="plan"):
    """The controller published a new plan, which gives each worker its rank and its work."""

    identified_by = ("generation",)

    generation: int
    """The plan's generation number, which rises with each reconfiguration of the job."""
    action: str
    """The kind of reconfiguration: `CONTINUE`, `REDUCE_TP`, `GROW_TP`, `SWAP_SPARE`,
    `DROP_REPLICA`, `RESIZE`, `RESTORE` or `HALT`."""
    reason: str
    """The reason why the planner chose this plan."""
    resume_step: int
    """The first step that runs under this plan."""
    applies_vote: bool = False
    """Always false."""
    redone: bool
    """Whether a step was interrupted and is run again."""
    kept_samples: int = 0
    """Always 0."""
    redone_samples: int
    """The number of samples of the interrupted step that are computed again."""
    lost_steps: int
    """The number of committed steps that must be repeated."""
    degrees: Sequence[Sequence[int]]
    """The TP degree of each pipeline stage of each replica."""
    batch_split: Sequence[int]
    """The local batch size of each replica. If the global batch grows, it is given for the
    largest, and smaller batches are split in the same proportions."""
    first_sample: int | None = None
    """Always null."""
    kept_replicas: Sequence[int] = ()
    """Always empty."""
    moves: int = 0
    """Always 0."""
    moved_elements: int = 0
    """Always 0."""
    slots: Mapping[str, str | None]
    """The worker of each slot (TP rank) that changed since the previous plan, or null for a slot
    that became vacant."""
    throughput: float
    """The estimated throughput, relative to the job with all its GPUs."""
    alternatives: Sequence[AlternativeAction]
    """The other actions that the planner considered."""
    digest: str
    """A digest of the whole plan."""
    full_replicas: int | UnsetType = UNSET
    """The job's size in replicas, if the job has a range of sizes or was scaled."""
    state_source: str | UnsetType = UNSET
    """The source of the training state: `initialize`, `peers` (a snapshot) or `checkpoint`."""
    snapshot: int | UnsetType | None = UNSET
    """The step of the snapshot that the ranks load, or null."""
    snapshot_folder: str | UnsetType | None = UNSET
    """The directory of the snapshot if the ranks load it from disk, or null."""
    snapshot_copies: int | UnsetType = UNSET
    """The number of nodes that keep each snapshot."""
    saves_first: bool | UnsetType = UNSET
    """Whether the ranks save a checkpoint before they train."""
    guests: Sequence[PlannedGuest] | UnsetType = UNSET
    """The replicas that train at a reduced TP degree."""
    why_no_guests: str | UnsetType | None = UNSET
    """The reason why replicas that lost a GPU must be dropped, or null."""
    has_warning: bool | UnsetType = UNSET
    """True if `reason` contains a warning that a worker may run out of memory."""
    allocatable_bytes: int | UnsetType = UNSET
    """The GPU memory that CUDA and NCCL leave to torch, once it is measured."""
    expected_peak_bytes: int | UnsetType = UNSET
    """The most of it that a rank of a full replica is expected to allocate."""
    expected_guest_peak_bytes: int | UnsetType = UNSET
    """The most that a rank of a guest is expected to allocate."""
    deferred_samples: int | UnsetType = UNSET
    """The samples by which a step falls short of the largest global batch
    (train.batch_tolerance)."""
    caught_up_samples: int | UnsetType = UNSET
    """The samples by which a step exceeds that batch when it catches up."""
    recomputed_layers: int | UnsetType = UNSET
    """The most layers that a rank recomputes to fit into memory, beyond the script's settings."""
    recomputes_swiglu: bool | UnsetType = UNSET
    """Whether ranks also recompute the activation functions of their MLPs."""


class PhaseDoneEntry(JournalEntry, frozen=True, kw_only=True, tag="phase_done"):
    """All workers finished a phase of a recovery."""

    identified_by = ("generation", "phase")

    generation: int
    """The recovery generation that is starting."""
    phase: str
    """The finished phase of the recovery: `quiesce` (stopping the workers), `rebuild`, `reshard` or
    `resume`."""
    done_at: float
    """The time at which the last worker finished the phase."""


class RunningEntry(JournalEntry, frozen=True, kw_only=True, tag="running"):
    """All workers are training under a new plan."""

    identified_by = ("generation",)

    generation: int
    """The generation number of the plan under which the workers train."""


class ResumedEntry(JournalEntry, frozen=True, kw_only=True, tag="resumed"):
    """The job committed its first step under a new plan. The entry has the time of that commit."""

    identified_by = ("generation",)

    generation: int
    """The generation number of the new plan."""
    step: int
    """The first step that was committed under the new plan."""


class RanksKeptEntry(JournalEntry, frozen=True, kw_only=True, tag="ranks_kept"):
    """A recovery has led to a committed step, and kept this much of the job.

    The entry is missing if the leader changed during the recovery.
    """

    identified_by = ("generation",)

    generation: int
    """The generation number of the new plan."""
    ranks: int
    """The number of ranks in the plan."""
    kept_ranks: int
    """The number of ranks that survived in their process."""
    warm_spares: int
    """The number of ranks that warm spares took. All others are new processes."""
    communicators: int
    """The number of communicators before the first step, or 0 if the job never keeps any."""
    kept_communicators: int
    """The number of them that did not have to connect again."""
    reasons: Sequence[str]
    """The main reasons why no more was kept, as clauses."""
    seconds: Mapping[str, float]
    """The duration of each stage on its slowest rank: `leave` (the old step), `rebuild` (process
    groups and model), `reshard` (loading the state), `resume` and `first_step`."""


class InPlaceFailedEntry(JournalEntry, frozen=True, kw_only=True, tag="in_place_failed"):
    """A recovery in the surviving processes committed no step, so all ranks get new processes.

    No GPU is blamed for it.
    """

    generation: int
    """The recovery generation that failed."""
    reason: str
    """The first sign of the failure."""
    restarts_seconds: float
    """Always 0, except in journals of version 0.5, which counted time instead of `recoveries`."""
    recoveries: int = 1
    """The number of recoveries that use new processes, including this one."""

    def __str__(self) -> str:
        how_long = f" for {self.recoveries} recoveries" if self.recoveries > 1 else ""
        return f"the recovery in place failed, so ranks get new processes{how_long}: {self.reason}"


class SpareWarmedEntry(JournalEntry, frozen=True, kw_only=True, tag="spare_warmed"):
    """An idle GPU has run the script alone so that it can join quickly, or has failed to."""

    generation: int
    """The generation that was running."""
    member: str
    """The idle worker."""
    seconds: float
    """The duration of the warm-up, or 0 if the process is warm because it has been a rank."""
    why_not: str | None
    """The reason why the spare is cold, or null if it is warm."""

    def __str__(self) -> str:
        if self.why_not:
            return f"{self.member} is a cold spare, because {self.why_not}"
        return f"{self.member} is a warm spare"


class RestoredEntry(JournalEntry, frozen=True, kw_only=True, tag="restored"):
    """All workers resumed from a checkpoint, from an older snapshot, or from the beginning of
    training."""

    identified_by = ("generation",)

    generation: int
    """The recovery generation that loaded the training state."""
    step: int
    """The first step after the loaded state."""
    checkpoint: str | None
    """The directory name of the checkpoint or snapshot, or null if training restarted from the
    beginning."""
    tier: str | UnsetType = UNSET
    """`shared` for a checkpoint or a snapshot on disk, `memory` for a snapshot in memory, or
    `initial` for the beginning of training."""


class TakenBackEntry(JournalEntry, frozen=True, kw_only=True, tag="taken_back"):
    """The job rolled back, and repeats committed steps.

    The lines of those steps are removed from steps.jsonl.
    """

    identified_by = ("generation", "step")

    generation: int
    """The recovery generation that repeats the discarded steps."""
    step: int
    """The first step that is repeated."""
    steps: int
    """The number of committed steps that were discarded."""


class CalibratedEntry(JournalEntry, frozen=True, kw_only=True, tag="calibrated"):
    """The plan's estimate was corrected, because measured step times differed from it by over 5 %.

    The median of 20 steps with reduced-TP replicas is compared with 20 earlier steps without them,
    at the full batch size and without stragglers, evaluations or saves. That correction survives a
    change of leader, ends when all GPUs are back, and is withdrawn if the new plan is no faster.
    """

    generation: int
    """The recovery generation whose step times were measured."""
    paces: Mapping[str, float]
    """The measured time per sample divided by the estimate, under the key `guests` for the
    reduced-TP replicas."""
    step_seconds: float | UnsetType = UNSET
    """The measured time of a step."""
    expected_seconds: float | UnsetType = UNSET
    """The estimated time of a step."""
    reason: str | UnsetType = UNSET
    """A description of how the speed estimate was corrected."""


class GuestsRefusedEntry(JournalEntry, frozen=True, kw_only=True, tag="guests_refused"):
    """The job cannot run guests (reduced-TP replicas), so it drops replicas that lose a GPU."""

    identified_by = ("generation", "reason")

    generation: int
    """The recovery generation in which reduced-TP guest replicas turned out to be impossible."""
    member: str | None
    """The worker that reported the problem, or null."""
    reason: str
    """The reason why reduced-TP guest replicas cannot run."""


class RecoveryCheckedEntry(JournalEntry, frozen=True, kw_only=True, tag="recovery_checked"):
    """A recovery was checked, usually by repeating a step with a known result.

    The job does not use a kind of recovery whose latest outcome is `mismatch`, until it is started
    again.
    """

    identified_by = ("generation", "kind")

    generation: int
    """The recovery generation that made the check."""
    kind: str
    """The kind of recovery: `in_place`, `reduced_tp`, `fewer_replicas`, `same_layout` or
    `checkpoint`."""
    outcome: str
    """`verified`, `close` (in an unchanged layout, the result is within the tolerance but not
    equal), `not_verified` (the job is random or nondeterministic), `postponed` (there was nothing
    to compare), `retried` (the result differs, and is computed once more), `mismatch`, or
    `old_result_suspect` (the failing GPU may have computed the known result wrongly)."""
    reason: str
    """What was compared, or why nothing could be."""

    def __str__(self) -> str:
        finding = CheckOutcome(self.outcome).phrase
        return f"the recovery {RecoveryKind(self.kind).phrase} {finding}: {self.reason}"


class ReplacementAwaitedEntry(JournalEntry, frozen=True, kw_only=True, tag="replacement_awaited"):
    """The controller delays its plan for workers that are starting, because they allow a better
    plan."""

    devices: Sequence[str]
    """Some of the GPUs on which workers are starting."""
    seconds: float
    """The longest time that the controller waits for the starting workers."""


class GrowthPostponedEntry(JournalEntry, frozen=True, kw_only=True, tag="growth_postponed"):
    """GPUs are ready to join a job, but gain less than a pause would cost.

    They join with the next recovery, or as soon as a pause pays.
    """

    generation: int
    """The generation that keeps running."""
    devices: Sequence[str]
    """Some of the GPUs that wait."""
    gain: float
    """The throughput that they would add, as a fraction of the present one."""
    pause_seconds: float
    """The measured time from a plan to its first step, as the median of the last five."""
    seconds_between_failures: float
    """The expected time until the next failure."""

    def __str__(self) -> str:
        return (
            f"{', '.join(self.devices)} will join with the next recovery, which is expected in "
            f"{duration(self.seconds_between_failures)}. Until then, {self.gain:.2%} more "
            f"throughput would not make up for a pause of {duration(self.pause_seconds)}"
        )


class WaitingForDevicesEntry(JournalEntry, frozen=True, kw_only=True, tag="waiting_for_devices"):
    """A job can neither shrink nor find a spare, and waits for GPUs."""

    step: int
    """The step whose training state the job keeps while it waits."""
    reason: str
    """The reason why the remaining GPUs are not enough."""
    seconds: float
    """The longest time that the job waits for GPUs."""
