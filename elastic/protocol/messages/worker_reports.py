"""The messages that a worker sends to its agent."""

from __future__ import annotations

import math
from enum import StrEnum

import msgspec

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.session import StepProgress
from everstep.elastic.protocol.topology import Member
from everstep.elastic.protocol.updates import UpdateChecked
from everstep.health.heartbeat import Activity, Heartbeat


class RecoveryPhase(StrEnum):
    """The parts of a recovery that workers time; the controller times what comes before them."""

    REBUILD = "rebuild"
    RESHARD = "reshard"
    RESUME = "resume"


class Ready(msgspec.Struct, frozen=True, tag="Ready", array_like=True):
    """Worker: imports are done, and it waits for a plan. `accelerator` is the UUID of the one that
    it uses, empty on a CPU. `defect`: its device failed the checks before that, and is not to be
    used.
    """

    member: Member
    accelerator: str = ""
    defect: str = ""


class Quiesced(msgspec.Struct, frozen=True, tag="Quiesced", array_like=True):
    """Worker: stopped for `generation`; `step_progress` is None where it holds no state.

    `replica_groups_intact`: it severed none of the groups inside its replica. `at` is a time of the
    job's clock, as in all messages (`elastic.store.job_clock`).
    """

    generation: int
    member: Member
    step_progress: StepProgress | None
    replica_groups_intact: bool
    at: float


class PhaseDone(msgspec.Struct, frozen=True, tag="PhaseDone", array_like=True):
    """Worker: it finished one part of the recovery into `generation`."""

    generation: int
    member: Member
    phase: RecoveryPhase
    at: float


class ConnectionLost(msgspec.Struct, frozen=True, tag="ConnectionLost", array_like=True):
    """Worker: a peer's connection broke, or a rebuild failed, in `generation`."""

    generation: int
    member: Member
    detail: str


class FaultFired(msgspec.Struct, frozen=True, tag="FaultFired", array_like=True):
    """Worker: an injected fault strikes it now. Sent before the process fails."""

    fault: int
    member: Member
    step: int
    phase: str
    at: float


class StepMetrics(msgspec.Struct, frozen=True, array_like=True):
    """Figures of a committed step that follow from its vote, and so are equal on all ranks.

    Every field becomes a field of steps.jsonl, in this order. A new figure is one field here,
    computed where the trainer describes a step. `loss` is the mean over the `tokens` of the batch,
    `grad_norm` the norm of its gradient before clipping; either may be infinite or nan.
    `sample_digest` names the samples of the batch. `valid_loss` is the mean loss on validation data
    with the weights that the step began with; None where it was not measured. `loss_scale` is that
    of the next step, where there is one. `learning_rate` is None from workers of earlier versions.
    A line has `first_sample` once steps leave samples to the next one, `samples` then and where
    batches grow, and `metrics` where a script has some. It has `stage` in a job with train.stages.
    `flops` are the model FLOPs of the step, `gpus` those of the job with none missing, and
    `peak_flops` the FLOP/s of one of them (`elastic.run_files.speed`); each is None if unknown.
    """

    loss: float
    grad_norm: float
    tokens: int
    sample_digest: str
    valid_loss: float | None = None
    loss_scale: float | None = None
    learning_rate: float | None = None
    samples: int | None = None
    metrics: tuple[tuple[str, float], ...] = ()
    first_sample: int | None = None
    stage: int | None = None
    flops: float | None = None
    gpus: int | None = None
    peak_flops: float | None = None

    @property
    def update_skipped(self) -> bool:
        """Whether the step had no update, as loss or gradients were not finite."""
        return not math.isfinite(self.grad_norm)


class StepDone(msgspec.Struct, frozen=True, tag="StepDone", array_like=True):
    """Worker: it committed `step`.

    `sharded_digest` and `replicated_digest` are this rank's parts of its replica's weights digest,
    modulo 2**64; None where none is computed in this step. `started_at` is when this attempt began,
    and `compute_seconds` how long it then took to the boundary before gradient sync. `awaited`: the
    report is sent at once; all others may come later (`elastic.agent.progress`). `difference`: the
    relative one between two runs of the step, where each step runs twice. Training waited for data
    for `data_seconds`. With a sharded optimizer, the first digest is that of its own shard, and 0
    for a guest. Nothing reads `mirror_digests`, which keeps its place in the message.
    `valid_seconds` went into validation. `own_seconds` of forward and backward were no waits.
    Where teams own the experts, `expert_digests` are those of its own, and of each mirror.
    `printed` is what a script's callback wrote to stdout and stderr. Under Megatron's loop,
    training stood still for `save_seconds` before the step, to save a checkpoint. `is_saved`: what
    commits the step is its own checkpoint, which is complete, though Sealed has yet to come.
    `peak_memory_bytes` is the most GPU memory that the rank has had allocated; None on a CPU.
    """

    generation: int
    member: Member
    replica: int
    step: int
    figures: StepMetrics
    sharded_digest: int | None
    replicated_digest: int | None
    started_at: float
    compute_seconds: float
    at: float
    awaited: bool = False
    difference: float | None = None
    data_seconds: float = 0.0
    mirror_digests: tuple[int, ...] = ()
    valid_seconds: float = 0.0
    own_seconds: float = 0.0
    expert_digests: tuple[int, ...] = ()
    printed: str = ""
    save_seconds: float = 0.0
    is_saved: bool = False
    peak_memory_bytes: int | None = None

    @property
    def finalized(self) -> Finalized | None:
        """What stands for the report of its checkpoint, if a failure keeps that from coming."""
        checkpoint = CheckpointId(self.step, self.generation)
        return Finalized(checkpoint, self.member, 0) if self.is_saved and self.awaited else None

    def is_of_guest(self, plan: Plan | None) -> bool:
        """Whether a guest of `plan` sent it. Its times are then not those of the step.

        A step that came with a snapshot is reported by a new member under the old replica.
        """
        if plan is None or self.awaited or self.member not in plan.guest_members:
            return False
        return plan.guest_of(self.replica) is not None


class UserCodeSlow(msgspec.Struct, frozen=True, tag="UserCodeSlow", array_like=True):
    """Worker: at `at`, it has been waiting for data or running a callback for `seconds`. It repeats
    this with every heartbeat for as long as that lasts."""

    member: Member
    step: int
    activity: Activity
    seconds: float
    at: float


class ScriptEnded(msgspec.Struct, frozen=True, tag="ScriptEnded", array_like=True):
    """Worker of Megatron's loop: the script has ended well on all ranks, after `step`. The first
    and the last rank report it. `is_early`: Megatron exited before its last step, as it does for
    --exit-interval."""

    generation: int
    member: Member
    step: int
    is_early: bool = False


class ScriptRaised(msgspec.Struct, frozen=True, tag="ScriptRaised", array_like=True):
    """Worker of Megatron's loop: the script raised `error`, or exited with a code, in `step`, and
    nothing suggests the GPU or a lost peer. The worker is ready for another plan."""

    generation: int
    member: Member
    step: int
    error: str
    traceback: str


class SnapshotInterval(msgspec.Struct, frozen=True, tag="SnapshotInterval", array_like=True):
    """First rank of Megatron's loop: as of `step`, a snapshot is taken every so many `steps` on
    average. Above 1, the copies to the buddy nodes do not keep up. Sent when that changes.

    Any rank sends it with `why_none`, a clause, if the job takes no snapshots at all.
    """

    generation: int
    member: Member
    step: int
    steps: float
    why_none: str = ""


class GuestsRefused(msgspec.Struct, frozen=True, tag="GuestsRefused", array_like=True):
    """Worker of Megatron's loop: this job's model cannot run as a guest, for this `reason`.

    A rank of a whole replica says so when it has built the model, and continues. A guest says so
    if it raises before its first gradient, or runs out of memory; its worker is then ready for
    another plan, as after ScriptRaised.
    """

    generation: int
    member: Member
    reason: str


ScriptReport = ScriptEnded | ScriptRaised | SnapshotInterval | GuestsRefused | UpdateChecked
"""What only workers of Megatron's loop report."""


class ShardWritten(msgspec.Struct, frozen=True, tag="ShareWritten", array_like=True):
    """Worker: its share of `checkpoint` is on the disk.

    `size` in bytes; `weights_digest` is that of the master parameters in the share, such that the
    sum over all shares is the digest of the model. Training stood still for `stall_seconds`, and
    the share was written `seconds` after that.
    """

    checkpoint: CheckpointId
    member: Member
    size: int
    weights_digest: int
    stall_seconds: float
    seconds: float
    tier: Tier = Tier.SHARED


class Finalized(msgspec.Struct, frozen=True, tag="Sealed", array_like=True):
    """Worker: the manifest is on the disk, so `checkpoint` is complete; on the nodes' disks, what
    this node has of it. `size` is that of all files there, in bytes."""

    checkpoint: CheckpointId
    member: Member
    size: int
    tier: Tier = Tier.SHARED


class SaveFailed(msgspec.Struct, frozen=True, tag="SaveFailed", array_like=True):
    """Worker: it could not write its share of `checkpoint`, or the manifest."""

    checkpoint: CheckpointId
    member: Member
    reason: str
    tier: Tier = Tier.SHARED


class SaveSkipped(msgspec.Struct, frozen=True, tag="SaveSkipped", array_like=True):
    """Worker of the first rank: a save was due, and was left out, as `writing` workers still wrote
    their shares of the one before."""

    checkpoint: CheckpointId
    member: Member
    writing: int
    tier: Tier = Tier.SHARED


class CheckpointRefused(msgspec.Struct, frozen=True, tag="CheckpointRefused", array_like=True):
    """Worker: it cannot go on from `checkpoint`, as the plan of `generation` wants it to."""

    generation: int
    member: Member
    checkpoint: CheckpointId
    reason: str
    tier: Tier = Tier.SHARED


_BY_CONTROLLER = (Remedy.FENCE, Remedy.ROLLBACK, Remedy.REPAIR, Remedy.HALT)


class Anomaly(msgspec.Struct, frozen=True, tag="Anomaly", array_like=True):
    """Worker: the numbers of `step` were wrong, and all ranks agreed on what that means.

    The first and the last rank report it; `number` counts the anomalies of a step within a
    generation. `suspects` computed wrongly, or one of them did: nobody, if no device is at fault.
    `began_at` is when the step began, `at` when the diagnosis was there. Where the `remedy` is the
    controller's business, all workers wait for its plan; one that goes back does so to a checkpoint
    of a step before `sound_before`.
    """

    generation: int
    member: Member
    step: int
    number: int
    kind: AnomalyKind
    diagnosis: Diagnosis
    remedy: Remedy
    suspects: tuple[Member, ...]
    reason: str
    began_at: float
    at: float
    sound_before: int = 0
    has_stopped: bool = False
    """Under Megatron's loop: the ranks wait to be ended, whatever the remedy is."""

    @property
    def id(self) -> str:
        """What both reports of an anomaly have in common, and no other one has."""
        return f"{self.generation}.{self.step}.{self.number}"

    @property
    def needs_controller(self) -> bool:
        """Whether the controller has to do something about it."""
        return self.has_stopped or self.is_open or self.remedy in _BY_CONTROLLER

    @property
    def is_open(self) -> bool:
        """Whether others are to repeat the step, as it cannot be told who is at fault."""
        return self.diagnosis is Diagnosis.UNDECIDED and self.remedy is Remedy.REDO


SaveReport = ShardWritten | Finalized | SaveFailed | SaveSkipped | CheckpointRefused
"""What workers report of checkpoints."""


class WorkerHeartbeat(msgspec.Struct, frozen=True, tag="WorkerHeartbeat", array_like=True):
    """Worker: it is alive, and this is what its training thread does."""

    heartbeat: Heartbeat
