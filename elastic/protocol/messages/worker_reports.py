"""The messages that a worker sends to its agent."""

from __future__ import annotations

import math
from enum import StrEnum

import msgspec

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy, WrongRun
from everstep.elastic.protocol.gpu_memory import MemoryReading
from everstep.elastic.protocol.messages.requests import Relaunch
from everstep.elastic.protocol.own_files import OwnFiles
from everstep.elastic.protocol.pair_tests import PairTested
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.proofs import ChecksReported, ProofsFound
from everstep.elastic.protocol.recovery_checks import Check, RecoveryVerdict, StepResult
from everstep.elastic.protocol.snapshots import IntervalCause
from everstep.elastic.protocol.topology import Member
from everstep.elastic.protocol.updates import UpdateChecked
from everstep.health.error_causes import ErrorCause
from everstep.health.events import FaultKind
from everstep.health.heartbeat import Activity, Heartbeat


class RecoveryPhase(StrEnum):
    """The recovery phases that workers time. The controller times the earlier phases.

    A rank builds its groups and its model, loads its state (`reshard`), and gets ready to train.
    """

    REBUILD = "rebuild"
    RESHARD = "reshard"
    RESUME = "resume"


class Ready(msgspec.Struct, frozen=True, tag="Ready", array_like=True):
    """A report that a worker has finished its imports and is waiting for a plan.

    `accelerator` is the UUID of the worker's GPU, and is empty on a CPU. `defect` is set if the
    device failed its burn-in.
    """

    member: Member
    accelerator: str = ""
    defect: str = ""
    fabric: str = ""
    """The name of the GPU's NVLink domain, if that may include other nodes."""
    defect_kind: FaultKind = FaultKind.SDC
    """Whether the burn-in found a wrong result, crashed or hung."""


class Origin(StrEnum):
    """Where the process of a rank comes from."""

    NEW = "new"
    KEPT = "kept"
    WARM_SPARE = "warm_spare"


class Quiesced(msgspec.Struct, frozen=True, tag="Quiesced", array_like=True):
    """A worker's report that it has stopped and waits for plan `generation`."""

    generation: int
    member: Member
    at: float
    origin: Origin = Origin.NEW
    """The kind of process that the worker has for its next rank."""
    why_new: str = ""
    """The reason why its last rank could not keep its process, although it tried to."""
    is_late: bool = False
    """Whether that rank used up its time for leaving, for which the whole job had to wait."""
    is_gpu_busy: bool = False
    """Whether that late rank had reported kernels on its GPU, and never their end."""
    is_by_choice: bool = False
    """Whether that was to be expected (see `Left`), and so is no failure of recovery in place."""


class PhaseDone(msgspec.Struct, frozen=True, tag="PhaseDone", array_like=True):
    """A report that a worker has finished one phase of the recovery for plan `generation`."""

    generation: int
    member: Member
    phase: RecoveryPhase
    at: float
    why_hooks: str | None = None
    """As in `ScriptRaised`, once a rank with hooks has built its model, since it may yet crash."""


class ConnectionLost(msgspec.Struct, frozen=True, tag="ConnectionLost", array_like=True):
    """A report that a connection to a peer broke, or that building communicators failed."""

    generation: int
    member: Member
    detail: str
    cause: ErrorCause = ErrorCause.CONNECTION


class FaultFired(msgspec.Struct, frozen=True, tag="FaultFired", array_like=True):
    """A report that an injected fault is firing in a worker, sent before the process fails."""

    fault: int
    member: Member
    step: int
    phase: str
    at: float


class StepMetrics(msgspec.Struct, frozen=True, array_like=True):
    """The metrics of a committed step. It is stored as part of `StepDone`.

    Each field becomes a field of steps.jsonl, in this order. To add a metric, add a field here and
    compute it where the trainer describes a step.
    """

    loss: float
    """The mean loss over the `tokens` of the global batch. It may be infinite or NaN."""
    grad_norm: float
    """The gradient norm before clipping. It may be infinite or NaN."""
    tokens: int
    sample_digest: str
    """A digest that identifies the samples of the global batch."""
    valid_loss: float | None = None
    """The mean validation loss with the weights from before the step, if it was measured."""
    loss_scale: float | None = None
    """The loss scale of the next step, if the job uses loss scaling."""
    learning_rate: float | None = None
    """The learning rate."""
    samples: int | None = None
    """The global batch size, if the batch size ramps up or any step has deferred samples to a later
    one."""
    metrics: tuple[tuple[str, float], ...] = ()
    """The script's own metrics, by name."""
    first_sample: int | None = None
    """The index of the step's first sample, once any step has deferred samples to a later one."""
    stage: int | None = None
    """Unused."""
    flops: float | None = None
    """The model FLOPs of the step, if they are known (`elastic.run_files.speed`)."""
    gpus: int | None = None
    """The number of GPUs of the job when none is missing, if it is known."""
    peak_flops: float | None = None
    """The peak FLOP/s of one GPU, if it is known."""
    spike_since: int | None = None
    """The first step of a spike from which the loss has not yet recovered."""
    gpu_type: str | None = None
    """The name of the last rank's GPU, such as NVIDIA H200."""
    rerun_backoff: tuple[float, float, float, bool] | None = None
    """Unused. Stored snapshots may have a value in this position."""

    @property
    def update_skipped(self) -> bool:
        """Whether the optimizer update was skipped because loss or gradients were not finite."""
        return not math.isfinite(self.grad_norm)

    def as_result(self, step: int) -> StepResult:
        """Return the values by which a recovery that repeats this step is checked."""
        return StepResult(step, self.loss, self.grad_norm, self.tokens)


class StepDone(msgspec.Struct, frozen=True, tag="StepDone", array_like=True):
    """A report that a worker has committed `step`.

    This is also a stored format, since snapshots on disk hold such reports. So a new field goes
    last and has a default, and an unused one keeps its position, even if `PROTOCOL` rises.
    """

    generation: int
    member: Member
    replica: int
    step: int
    step_metrics: StepMetrics
    sharded_digest: int | None
    replicated_digest: int | None
    """These two are unused, and None."""
    started_at: float
    """The time at which this attempt at the step began."""
    compute_seconds: float
    """The duration of the forward and backward passes, up to gradient sync."""
    at: float
    awaited: bool = False
    """Whether this step report is sent to the controller at once. Other step reports may be delayed
    (`elastic.agent.progress`)."""
    difference: float | None = None
    """Unused."""
    data_seconds: float = 0.0
    """Unused."""
    mirror_digests: tuple[int, ...] = ()
    """Unused."""
    valid_seconds: float = 0.0
    """The time spent on validation."""
    own_seconds: float = 0.0
    """The time in the forward and backward passes that was not spent waiting for other ranks."""
    expert_digests: tuple[int, ...] = ()
    """Unused."""
    printed: str = ""
    """Unused."""
    save_seconds: float = 0.0
    """The time that training paused before the step to save a checkpoint."""
    is_saved: bool = False
    """Whether the step counts as committed because its checkpoint is complete, which the worker has
    yet to report with `Finalized`."""
    peak_memory_bytes: int | None = None
    """The rank's peak allocated GPU memory, or None on a CPU. Its agent may send the node's."""
    memory: MemoryReading | None = None
    """A reading of the rank's GPU, in the few steps that take one."""

    @property
    def finalized(self) -> Finalized | None:
        """The "checkpoint complete" report that follows from this step report, if there is one.

        It is derived here because a failure may keep the worker from sending its own `Finalized`
        report.
        """
        checkpoint = CheckpointId(self.step, self.generation)
        return Finalized(checkpoint, self.member, 0) if self.is_saved and self.awaited else None

    def is_of_guest(self, plan: Plan | None) -> bool:
        """Return whether this report comes from a reduced-TP replica of `plan`.

        The timings of such a replica are not representative of the step. The sender is checked as
        well as the replica number, because a new worker reports steps restored from a snapshot
        under their original replica number.
        """
        if plan is None or self.awaited or self.member not in plan.guest_members:
            return False
        return plan.guest_of(self.replica) is not None


class StepTrained(msgspec.Struct, frozen=True, tag="StepTrained", array_like=True):
    """A report that the ranks have finished `step`, which a failure may still undo.

    The first rank sends it at the end of the next step, unless every step gets a
    snapshot. `StepDone` follows once a snapshot or checkpoint has committed the step.
    """

    generation: int
    member: Member
    step: int
    step_metrics: StepMetrics
    started_at: float
    at: float
    committed_at: float | None = None
    """The time at which the newest committed step ended, if these ranks have reported one."""
    first_result: StepResult | None = None
    """The result of the step after the committed one, with which a recovery can be checked."""


class UserCodeSlow(msgspec.Struct, frozen=True, tag="UserCodeSlow", array_like=True):
    """A report that a worker has been waiting for data for `seconds`.

    The worker repeats the report with every heartbeat until the wait ends.
    """

    member: Member
    step: int
    activity: Activity
    seconds: float
    at: float


class ScriptEnded(msgspec.Struct, frozen=True, tag="ScriptEnded", array_like=True):
    """A report that the script has finished on all ranks, after `step`.

    The first and the last rank send this report. `is_early` means that Megatron exited before its
    last step, as it does for --exit-interval.
    """

    generation: int
    member: Member
    step: int
    is_early: bool = False
    is_unfinished: bool = False
    """Whether a command without hooks has left iterations to train, although no signal ended it.
    Its `step` is then the last one that it has saved, or -1."""
    is_alone: bool = False
    """Whether any one rank says instead that it has left the script after SIGTERM, and has waited
    in vain for the others. Its `step` then means nothing."""


class ScriptRaised(msgspec.Struct, frozen=True, tag="ScriptRaised", array_like=True):
    """A report that the script raised `error` or exited with an error code.

    The worker sends this report only if nothing points to the GPU or to a lost peer. The worker is
    then ready for another plan.
    """

    generation: int
    member: Member
    step: int
    error: str
    traceback: str
    cause: ErrorCause | None = None
    """The rank's classification, or None for a command without hooks, which leaves only text."""
    relaunch: Relaunch | None = None
    """Set if nothing has failed, but the job's settings do not describe the script."""
    bug_in: str | None = None
    """Set if everstep's own code has raised: the `Subject` or the name of the feature that a job
    can do without, or else ""."""
    why_hooks: str = ""
    """What the rank knows that the script would get wrong without hooks."""
    is_in_read: bool = False
    """Whether the launcher's read of the script has met the same error."""
    has_seen_load_flags: bool = False
    """Whether the rank had got far enough for an empty `why_hooks` to mean anything."""


class SnapshotInterval(msgspec.Struct, frozen=True, tag="SnapshotInterval", array_like=True):
    """A report of the average number of `steps` between snapshots, as of `step`.

    The first rank sends it with a plan's first commit, and when the interval,
    the buffers or the overhead change. If the job takes no snapshots at all, any rank sends the
    report with the reason in `why_none`.
    """

    generation: int
    member: Member
    step: int
    steps: float
    why_none: str = ""
    cause: IntervalCause = "copying"
    buffers: int = 0
    """The number of snapshots that each rank has host memory for, or 0 if that is unknown."""
    overhead: float | None = None
    avoided_overhead: float | None = None
    """The overhead of risking only two minutes of work, if the ranks risk more because of it."""
    held: int = 0
    """The number of snapshots that each rank keeps, or 0 if it keeps all `buffers`."""
    has_local_copies: bool = False
    """Whether the steps between the snapshots get copies without a backup."""

    @property
    def spacing(self) -> tuple[float, IntervalCause, bool, bool]:
        """What the job announces when it changes: the interval, its cause and the work at risk."""
        return self.steps, self.cause, self.avoided_overhead is not None, self.has_local_copies


class OwnFilesObserved(msgspec.Struct, frozen=True, tag="OwnFilesObserved", array_like=True):
    """The first rank's report on the script's own files, once in each plan and at each change."""

    generation: int
    member: Member
    step: int
    own: OwnFiles


class GuestsRefused(msgspec.Struct, frozen=True, tag="GuestsRefused", array_like=True):
    """A report that the model cannot run at a reduced TP degree.

    `reason` says why. A rank of a full-TP replica sends the report after building the model, and
    continues. A rank of a reduced-TP replica sends it if it raises an exception before its first
    gradient or runs out of memory. That rank's worker is then ready for another plan, as after
    `ScriptRaised`.
    """

    generation: int
    member: Member
    reason: str
    cause: ErrorCause = ErrorCause.SCRIPT
    """The cause of the exception, if there was one. An outage says nothing about reduced TP."""


class RecoveryChecked(msgspec.Struct, frozen=True, tag="RecoveryChecked", array_like=True):
    """A report of whether the recovery of plan `generation` trains as the job did before.

    The first verdict is on this recovery, and any others withdraw earlier mismatches.
    """

    generation: int
    member: Member
    verdicts: tuple[RecoveryVerdict, ...]
    second_step: Check | None = None
    """The check that the next plan should make instead of repeating this one."""


class Left(msgspec.Struct, frozen=True, tag="Left", array_like=True):
    """A rank's notice to its worker that it has left the script, and waits for its next rank.

    If the process cannot run the script again, `why_not` is a clause that fits after "because".
    """

    why_not: str = ""
    is_by_choice: bool = False
    """Whether nothing went wrong, but leaving would have run the user's cleanup code, or torch or
    NCCL is known not to survive what has happened."""


class HandlesSigterm(msgspec.Struct, frozen=True, tag="HandlesSigterm", array_like=True):
    """A rank's notice to its worker that the script has its own handler of SIGTERM."""


class PeakSettled(msgspec.Struct, frozen=True, tag="PeakSettled", array_like=True):
    """A rank's notice to its worker that it knows its peak, and that a standby may start CUDA."""

    total: int
    peak: int
    free: int
    """The bytes of the GPU that neither the peak nor torch's cache takes."""


class PeakAhead(msgspec.Struct, frozen=True, tag="PeakAhead", array_like=True):
    """A rank's request for all of its GPU's memory. Its worker returns it once that is free."""


class GpuDraining(msgspec.Struct, frozen=True, tag="GpuDraining", array_like=True):
    """A leaving rank's notice to its worker that it waits for its GPU's kernels, or has done so."""

    is_busy: bool


class CommunicatorCounts(msgspec.Struct, frozen=True, tag="CommunicatorCounts", array_like=True):
    """A rank's notice to its worker of how many communicators it has kept and created in its start.

    Only the first member of a communicator counts it, so that the ranks' counts add up.
    """

    kept: int = 0
    new: int = 0
    why_not_more: str = ""


class RankStarted(msgspec.Struct, frozen=True, tag="RankStarted", array_like=True):
    """A report of what a rank has kept through the recovery `generation`, once it can train."""

    generation: int
    member: Member
    origin: Origin
    leave_seconds: float = 0.0
    """The time that the worker's previous rank took to leave the script, or to be killed."""
    communicators: CommunicatorCounts = CommunicatorCounts()


class InPlaceFailed(msgspec.Struct, frozen=True, tag="InPlaceFailed", array_like=True):
    """A report that a rank had an error or missed a deadline in a recovery in place.

    It replaces the rank's own report until a step is committed, since a kept process on any GPU
    may be the cause. The worker is ready for another plan.
    """

    generation: int
    member: Member
    reason: str


class WarmedUp(msgspec.Struct, frozen=True, tag="WarmedUp", array_like=True):
    """A report that an idle worker has a process that has run the script, or else `why_not`."""

    generation: int
    member: Member
    why_not: str = ""
    seconds: float = 0.0
    """The duration of the warm-up, or 0 if the process has been a rank."""


class ResumeChosen(msgspec.Struct, frozen=True, tag="ResumeChosen", array_like=True):
    """Rank 0's report of what it adds to a command without hooks, and why that may not resume."""

    generation: int
    member: Member
    arguments: tuple[str, ...]
    warning: str


class CommandWatched(msgspec.Struct, frozen=True, tag="CommandWatched", array_like=True):
    """A report that a command without hooks has begun or ceased to look hung on one GPU."""

    generation: int
    member: Member
    is_silent: bool
    stopped_pid: int | None = None


ScriptReport = (
    RecoveryChecked
    | ScriptEnded
    | ScriptRaised
    | SnapshotInterval
    | StepTrained
    | GuestsRefused
    | UpdateChecked
    | RankStarted
    | InPlaceFailed
    | WarmedUp
    | PairTested
    | ResumeChosen
    | CommandWatched
    | OwnFilesObserved
    | ProofsFound
    | ChecksReported
)
"""The reports about the script and its ranks."""


class Finalized(msgspec.Struct, frozen=True, tag="Finalized", array_like=True):
    """The first rank's report that `checkpoint` is complete, and has `size` bytes."""

    checkpoint: CheckpointId
    member: Member
    size: int
    blocked_seconds: float = 0.0
    """The time for which the save blocked training."""
    replaces: tuple[int, ...] = ()
    """The earlier steps whose saves did not finish, and for which this checkpoint is kept."""


class SaveFailed(msgspec.Struct, frozen=True, tag="SaveFailed", array_like=True):
    """A report that Megatron could not save `checkpoint`."""

    checkpoint: CheckpointId
    member: Member
    reason: str
    moved_to: str = ""
    """The checkpoint's directory, if Megatron's files are complete, and only the script's lack."""


class CheckpointRefused(msgspec.Struct, frozen=True, tag="CheckpointRefused", array_like=True):
    """A report that a worker cannot resume from the checkpoint that plan `generation` names."""

    generation: int
    member: Member
    checkpoint: CheckpointId
    reason: str
    is_damaged: bool = True
    """Whether the worker has proof of damage. Otherwise the checkpoint is tried again."""
    is_snapshot: bool = False
    """Whether `checkpoint` stands for a snapshot that the agents have written to disk."""


_BY_CONTROLLER = (Remedy.FENCE, Remedy.ROLLBACK, Remedy.HALT)


class Anomaly(msgspec.Struct, frozen=True, tag="Anomaly", array_like=True):
    """A report of a numerical fault in `step`, with the diagnosis on which all ranks agreed.

    The first and the last rank send this report. If the controller has to carry out the `remedy`,
    all workers wait for its plan.
    """

    generation: int
    member: Member
    step: int
    number: int
    """The number of this anomaly among those of the same step and recovery generation."""
    kind: AnomalyKind
    diagnosis: Diagnosis
    remedy: Remedy
    suspects: tuple[Member, ...]
    """The suspected workers, at least one of which computed a wrong result. Empty if no device is
    at fault."""
    reason: str
    began_at: float
    """The time at which the step began. `at` is the time of the diagnosis."""
    at: float
    sound_before: int = 0
    """The first step that may be corrupt. A rollback must use the checkpoint of an earlier step."""
    has_stopped: bool = False
    """Whether the ranks are waiting to be killed, whatever the remedy is."""
    seen: WrongRun | None = None
    """The run that led to this report, unless its result was normal."""

    @property
    def id(self) -> str:
        """The unique id of the numerical fault, which is the same in every report of it."""
        return f"{self.generation}.{self.step}.{self.number}"

    @property
    def needs_controller(self) -> bool:
        """Whether the controller has to act on the numerical fault."""
        return self.has_stopped or self.is_open or self.remedy in _BY_CONTROLLER

    @property
    def is_open(self) -> bool:
        """Whether other workers must rerun the step to find out which device is at fault."""
        return self.diagnosis is Diagnosis.UNDECIDED and self.remedy is Remedy.REDO


SaveReport = Finalized | SaveFailed | CheckpointRefused
"""The reports that workers send about checkpoints."""


class WorkerHeartbeat(msgspec.Struct, frozen=True, tag="WorkerHeartbeat", array_like=True):
    """A report that a worker is alive, with the current activity of its training thread."""

    heartbeat: Heartbeat
