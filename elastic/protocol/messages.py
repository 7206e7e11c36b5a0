"""The messages between controller, agents and workers, as frozen msgspec structs.

Workers and their agent exchange messages over a socket of the node, a worker's in lists
(`elastic.worker.link`). Agents and the controller exchange them through the store: each struct
names the key that it is written under. Reports of steps and phases that only the journal needs
travel the same way as all others; nobody waits for them.

Most keys belong to the author or the subject of a message, and the next message of the kind
replaces the last, so a long job leaves no more keys than a short one. Plans are deleted when nobody
can need them any more (`elastic.protocol.plan_history`); failures and the counts of agents' lives,
which are few, stay.

Every message that could be late carries the generation it belongs to.

Messages are encoded as arrays, as the names of their fields would be most of their bytes.
"""

from __future__ import annotations

import math
from enum import StrEnum

import msgspec

from everstep.elastic.checkpoint.manifest import CheckpointId, PendingRerunRecord, Tier
from everstep.elastic.checkpoint.node_local import LocalCheckpoint
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.profiles import ProfileProgress, ProfileRequested
from everstep.elastic.protocol.session import StepProgress
from everstep.elastic.protocol.snapshots import HeldSnapshot, SnapshotId
from everstep.elastic.protocol.topology import Member
from everstep.elastic.protocol.updates import CheckUpdate, UpdateChecked, UpdateRequested
from everstep.health.events import DeviceId, FailureEvent, FaultKind
from everstep.health.hangs import Hang
from everstep.health.heartbeat import Activity, Heartbeat
from everstep.health.liveness import Stalled
from everstep.ntp.layout.ranges import Range

PROTOCOL = 5
"""Rises with a release whose processes cannot work with those of the one before: for a new kind of
message, or where workers exchange anything else (`elastic.launch.upgrade`)."""


class RecoveryPhase(StrEnum):
    """The parts of a recovery that workers time; the controller times what comes before them."""

    REBUILD = "rebuild"
    RESHARD = "reshard"
    RESUME = "resume"


class Quiesce(msgspec.Struct, frozen=True, tag="Quiesce", array_like=True):
    """Controller: stop, as `generation` is about to be planned. Key ``commands/quiesce``.

    `urgent`: a member is lost, so abort the step in flight; otherwise finish it first. `lost` are
    the members that are gone, so that a survivor knows which of its groups cannot complete.
    `ask_agents`: each agent answers at once with NodeAlive. `abort_all`: keep no group, as each may
    be the one in which all wait.
    """

    generation: int
    urgent: bool
    lost: tuple[Member, ...]
    reason: str
    ask_agents: bool = False
    abort_all: bool = False


class Adopt(msgspec.Struct, frozen=True, tag="Adopt", array_like=True):
    """Controller: adopt this generation. Key ``plan/<generation>``, created once.

    Most plans are published as a PlanChange instead.
    """

    plan: Plan


class WholePlan(msgspec.Struct, frozen=True, tag="WholePlan", array_like=True):
    """Controller: the plan that later changes start from. Key ``whole``."""

    plan: Plan


class Fence(msgspec.Struct, frozen=True, tag="Fence", array_like=True):
    """Controller: kill this process; what is wrong with it is a failure of this `kind`, and the
    `evidence` says what it did. Key ``commands/fence/<device>``.

    A worker that is fenced as hung is spared if it has answered the last announcement, unless the
    hang `is_certain`.
    """

    member: Member
    kind: FaultKind
    evidence: str
    is_certain: bool = False


class Leave(msgspec.Struct, frozen=True, tag="Leave", array_like=True):
    """Controller: no plan uses this node any more, so its agent, which drains, may end.

    For the agent of that `life` only. Key ``commands/leave/<node>``.
    """

    node: int
    life: int


class Stop(msgspec.Struct, frozen=True, tag="Stop", array_like=True):
    """Controller: the job is over. Key ``commands/stop``. `outcome` as in summary.json."""

    reason: str
    outcome: str


class SaveRequested(msgspec.Struct, frozen=True, tag="SaveRequested", array_like=True):
    """Controller: save a checkpoint after the next step that ends. Key ``commands/save/<tier>``.

    For workers of `generation` whose newest save is that of step `after` or an earlier one. `last`:
    the job ends with it, so all workers stop after the step that is saved, and only write. Where no
    step follows, as the job's last one is committed, they save that one at once, without a vote.
    `at` is a time of the job's clock. `outcome` is for the next leader of a job on Megatron's own
    loop: the job ends so, unless it ends as saved.
    """

    generation: int
    after: int
    reason: str
    last: bool = False
    at: float = 0.0
    tier: Tier = Tier.SHARED
    outcome: str = "interrupted"


class Finalize(msgspec.Struct, frozen=True, tag="Seal", array_like=True):
    """Controller: all shares of `checkpoint` are written, so the first rank writes its manifest; on
    the nodes' disks, the first one of each node. Key ``commands/seal/<tier>``.

    `weights_digest` is the sum of those of the shares, modulo 2**64. `left_out` are the data steps
    that no step takes; `unsettled` is why the job ends with this checkpoint, if a step is in doubt.
    `next_sample` is the first one of the next step, as a plan has it.
    """

    checkpoint: CheckpointId
    weights_digest: int
    tier: Tier = Tier.SHARED
    left_out: tuple[Range, ...] = ()
    unsettled: PendingRerunRecord | None = None
    next_sample: int | None = None


class RemoveOld(msgspec.Struct, frozen=True, tag="RemoveOld", array_like=True):
    """Controller: remove from the nodes' disks all that was saved before `before`, but for the
    checkpoints in `kept`. Key ``commands/remove``."""

    kept: tuple[CheckpointId, ...]
    before: CheckpointId


class WriteSnapshot(msgspec.Struct, frozen=True, tag="WriteSnapshot", array_like=True):
    """Controller: write a snapshot into `folder`, as too few GPUs are left for Megatron to save a
    checkpoint. `writers` has a node for each rank. Key ``commands/write-snapshot``."""

    snapshot: SnapshotId
    writers: tuple[int, ...]
    folder: str


class StopRequested(msgspec.Struct, frozen=True, tag="StopRequested", array_like=True):
    """A user or a process: the controller is to end the job. Key ``requests/stop``.

    `save`: with a checkpoint, if one can be written within ``checkpoint.grace_seconds``.
    """

    reason: str
    outcome: str = "interrupted"
    save: bool = False


class DrainRequested(msgspec.Struct, frozen=True, tag="DrainRequested", array_like=True):
    """A user, or a watcher of machines: others are to take over the work of `node`, if the job can
    do without it. Its agent stays. Without a `reason`, the node may work again. Key
    ``requests/drain/<node>``.
    """

    node: int
    reason: str = ""


class ScaleRequested(msgspec.Struct, frozen=True, tag="ScaleRequested", array_like=True):
    """A user or a scheduler: the job is to have so many `replicas`; 0: as many as its nodes hold.
    The answer repeats the `id`. Key ``requests/scale``."""

    id: str
    replicas: int
    reason: str


class ScaleState(msgspec.Struct, frozen=True, tag="ScaleState", array_like=True):
    """Controller: the size that is `wanted`, for this `reason`. Key ``scale``.

    `request` is the newest one, and `refused` says why it changed nothing, if so. `replicas` is the
    size that the job reached last: in `generation`, or before it was asked if that is 0. It did not
    need the nodes `free` then. `returns_in` is the generation that returns to that size, if the job
    could not train at another one.
    """

    request: str = ""
    wanted: int = 0
    reason: str = ""
    replicas: int = 0
    generation: int = 0
    free: tuple[int, ...] = ()
    refused: str = ""
    returns_in: int = 0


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


class ForkServerLost(msgspec.Struct, frozen=True, tag="ForkServerLost", array_like=True):
    """Agent: the process from which its workers are forked ended; the `number`-th in this `life`.

    None of them is concerned, but no other is started before a ForkServerReady.
    """

    node: int
    life: int
    number: int
    how: str


class ForkServerReady(msgspec.Struct, frozen=True, tag="ForkServerReady", array_like=True):
    """Agent: workers can be started again."""

    node: int


class DeviceNotice(msgspec.Struct, frozen=True, tag="DeviceNotice", array_like=True):
    """Agent: something is wrong with its hardware, and no worker ends for it. The other fields are
    those of `Failed`."""

    failure: FailureEvent
    fault: int | None = None
    fault_at: float | None = None
    fault_phase: str | None = None
    fault_step: int | None = None

    @property
    def member(self) -> Member:
        """The device, without a worker."""
        return Member(self.failure.device, self.failure.incarnation)


class ProbeChanged(msgspec.Struct, frozen=True, tag="ProbeChanged", array_like=True):
    """Agent: a `probe` of its hardware works, fails, or has nothing to read here."""

    node: int
    probe: str
    state: str
    reason: str
    at: float


class SignsDropped(msgspec.Struct, frozen=True, tag="SignsDropped", array_like=True):
    """Agent: `count` signs of hardware trouble were not reported, as they are too many."""

    node: int
    count: int


class Hung(msgspec.Struct, frozen=True, tag="Hung", array_like=True):
    """Agent: one of its workers hangs, and is about to be killed."""

    hang: Hang


class SnapshotDamaged(msgspec.Struct, frozen=True, tag="SnapshotDamaged", array_like=True):
    """Agent: its copy of a rank's share does not match its checksums, and is dropped."""

    node: int
    snapshot: SnapshotId
    rank: int


class SnapshotWritten(msgspec.Struct, frozen=True, tag="SnapshotWritten", array_like=True):
    """Agent: it did its part of a WriteSnapshot, unless there is a `problem`."""

    node: int
    snapshot: SnapshotId
    problem: str = ""


NodeNotice = (
    ForkServerLost
    | ForkServerReady
    | DeviceNotice
    | ProbeChanged
    | SignsDropped
    | Hung
    | SnapshotDamaged
    | SnapshotWritten
)
"""What an agent reports that no worker does."""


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


class FaultFiredNotice(msgspec.Struct, frozen=True, tag="Struck", array_like=True):
    """Agent, to all agents and workers: an injected fault struck. Key ``commands/struck/<fault>``.

    Sent before the failure that the fault causes, so all know of it before the next plan comes.
    `everywhere`: in an earlier run, from which the job goes on, so it is to strike nobody again.
    """

    fault: int
    everywhere: bool = False


FIRST_INJECTED = 10_001
"""The number of the first fault that is injected into a job that runs."""


class NewFault(msgspec.Struct, frozen=True, tag="NewFault", array_like=True):
    """Leader, to all agents and workers: one more fault, which is the `entry` of a faults file. Key
    ``commands/inject/<fault>``."""

    fault: int
    entry: str


class HealRequested(msgspec.Struct, frozen=True, tag="HealRequested", array_like=True):
    """A user, to all agents and workers: an injected fault that has struck is over, and the devices
    that it took may be used again. Key ``commands/heal/<fault>``."""

    fault: int


class AgentRecord(msgspec.Struct, frozen=True, tag="AgentRecord", array_like=True):
    """Agent: it is alive, and these workers are ready. Key ``agents/<node>``, under its lease.

    `life` counts the agents that the node has had: an agent whose record was gone begins a new
    life, with new workers. `rendezvous` is host:port of the node's store for communicators.
    `draining`: the node is about to leave, so place nothing on it; true for the rest of the life.
    `starting`: at least one more worker is being started. Something is wrong with `degraded`
    devices, so others are to be used if there are any.
    `parts` are what the node's disk has of checkpoints, which the agent serves at the address
    `files` (`elastic.checkpoint.served_files`). `kube_node` is the Kubernetes node on which it
    runs, if that is known. `snapshots` is host:port of its snapshot memory, if the job has
    snapshots, and `rack` names the nodes that may fail with it, if that is known.
    """

    node: int
    life: int
    devices: tuple[DeviceId, ...]
    ready: tuple[Member, ...]
    rendezvous: str
    draining: bool = False
    starting: bool = False
    files: str = ""
    parts: tuple[LocalCheckpoint, ...] = ()
    degraded: tuple[DeviceId, ...] = ()
    kube_node: str = ""
    snapshots: str = ""
    rack: str = ""


class Failed(msgspec.Struct, frozen=True, tag="Failed", array_like=True):
    """Agent: a worker failed and is fenced (its process group is dead). Key ``events/<id>``.

    The other fields describe the injected fault that caused it, if one did.
    """

    failure: FailureEvent
    fault: int | None
    fault_at: float | None
    fault_phase: str | None
    fault_step: int | None = None

    @property
    def member(self) -> Member:
        """The worker that failed."""
        return Member(self.failure.device, self.failure.incarnation)


class ComponentFault(msgspec.Struct, frozen=True, tag="ComponentFault", array_like=True):
    """Launcher: an injected fault strikes a part of the runtime. Key ``events/fault<number>``.

    `node` is that of an agent, and `life` the number of the life that it strikes; both are None for
    a controller and the store.
    """

    fault: int
    component: str
    node: int | None
    step: int
    at: float
    life: int | None = None


class NodeAlive(msgspec.Struct, frozen=True, tag="NodeAlive", array_like=True):
    """Agent: it received the Quiesce of `generation`. Key ``alive/<node>``."""

    generation: int
    node: int


class NodeReport(msgspec.Struct, frozen=True, tag="NodeReport", array_like=True):
    """Agent: its workers' answers to a quiesce, and the `snapshots` in its memory, to which no
    earlier generation can add any more. Key ``reports/<node>``."""

    generation: int
    node: int
    workers: tuple[Quiesced, ...]
    snapshots: tuple[HeldSnapshot, ...] = ()


class WorkerStatus(msgspec.Struct, frozen=True, array_like=True):
    """How far a worker has come in the generation that it adopts or runs.

    `phases` are the parts of the recovery into `generation` that it finished. `broken`: it has lost
    a connection in that generation. `committed` is the last step that it reported (-1: none), of
    generation `committed_in`; `written` its newest share in each tier of checkpoints, `refused` the
    checkpoint that it could not go on from last, and `anomaly` what it gave a step up for last.
    Under Megatron's loop, `script` is how its script ended last, and `finalized` its last
    checkpoint.
    """

    member: Member
    generation: int
    phases: tuple[RecoveryPhase, ...]
    broken: bool
    committed: int
    committed_in: int = 0
    written: tuple[ShardWritten, ...] = ()
    refused: CheckpointRefused | None = None
    anomaly: Anomaly | None = None
    script: ScriptEnded | ScriptRaised | None = None
    finalized: Finalized | None = None
    guests_refused: GuestsRefused | None = None


class NodeProgress(msgspec.Struct, frozen=True, tag="NodeProgress", array_like=True):
    """Agent: its workers' reports, and its own, since its last message of this kind. Key
    ``progress/<node>``.

    `statuses` sum up all reports, also for a controller that missed some. `stall`: no worker of the
    node can continue; None: at least one can. `throttle_reasons` are why its devices may be slow.
    """

    node: int
    reports: tuple[
        PhaseDone
        | ConnectionLost
        | StepDone
        | FaultFired
        | NodeNotice
        | SaveReport
        | Anomaly
        | UserCodeSlow
        | ProfileProgress
        | ScriptReport,
        ...,
    ]
    statuses: tuple[WorkerStatus, ...] = ()
    stall: Stalled | None = None
    throttle_reasons: tuple[tuple[DeviceId, str], ...] = ()


class WorkerHeartbeat(msgspec.Struct, frozen=True, tag="WorkerHeartbeat", array_like=True):
    """Worker: it is alive, and this is what its training thread does."""

    heartbeat: Heartbeat


WorkerMessage = (
    Ready
    | WorkerHeartbeat
    | Quiesced
    | PhaseDone
    | ConnectionLost
    | FaultFired
    | StepDone
    | SaveReport
    | Anomaly
    | UserCodeSlow
    | ProfileProgress
    | ScriptReport
)
AgentMessage = (
    Quiesce
    | Adopt
    | PlanChange
    | SaveRequested
    | Finalize
    | Stop
    | FaultFiredNotice
    | NewFault
    | CheckUpdate
    | HealRequested
    | ProfileRequested
)
Order = (
    Quiesce
    | Adopt
    | PlanChange
    | WholePlan
    | Fence
    | Leave
    | SaveRequested
    | Finalize
    | RemoveOld
    | WriteSnapshot
    | CheckUpdate
    | ScaleState
    | Stop
)
"""What the controller writes."""
Reported = AgentRecord | Failed | ComponentFault | NodeAlive | NodeReport | NodeProgress
"""What the controller reads, and the run's files are made of."""
Requested = StopRequested | DrainRequested | ScaleRequested | UpdateRequested | HealRequested
"""What others ask of the controller."""
HandedIn = Requested | ProfileRequested
"""What a command may leave in the run's directory, for the leader to put into the store."""
StoreMessage = Order | FaultFiredNotice | NewFault | HandedIn | Reported
