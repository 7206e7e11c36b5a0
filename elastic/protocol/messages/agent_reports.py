"""The messages that an agent writes to the store about its node and its workers."""

from __future__ import annotations

import msgspec

from everstep.elastic.protocol.gpu_memory import MemoryReading
from everstep.elastic.protocol.messages.worker_reports import (
    Anomaly,
    CheckpointRefused,
    CommandWatched,
    ConnectionLost,
    FaultFired,
    Finalized,
    GuestsRefused,
    InPlaceFailed,
    OwnFilesObserved,
    PhaseDone,
    Quiesced,
    Ready,
    RecoveryChecked,
    RecoveryPhase,
    SaveReport,
    ScriptEnded,
    ScriptRaised,
    ScriptReport,
    StepDone,
    StepTrained,
    UserCodeSlow,
)
from everstep.elastic.protocol.profiles import ProfileProgress
from everstep.elastic.protocol.proofs import ProofsFound
from everstep.elastic.protocol.snapshots import HeldSnapshot, SnapshotId
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId, FailureEvent
from everstep.health.hangs import Hang
from everstep.health.liveness import Stalled


class ForkServerLost(msgspec.Struct, frozen=True, tag="ForkServerLost", array_like=True):
    """A report that a node's fork server, the process that starts its workers, has exited.

    Running workers are not affected, but no new worker starts until `ForkServerReady`. `life`
    counts the registrations of the node's agent, and `number` counts these exits since the latest
    one.
    """

    node: int
    life: int
    number: int
    how: str


class ForkServerReady(msgspec.Struct, frozen=True, tag="ForkServerReady", array_like=True):
    """A report that an agent has a fork server again, and can start workers."""

    node: int


class DeviceNotice(msgspec.Struct, frozen=True, tag="DeviceNotice", array_like=True):
    """A report of a hardware problem that kills no worker. The fields are those of `Failed`."""

    failure: FailureEvent
    fault: int | None = None
    fault_at: float | None = None
    fault_phase: str | None = None
    fault_step: int | None = None

    @property
    def member(self) -> Member:
        """The ID of the GPU that has the hardware problem, in the form of a worker's ID."""
        return Member(self.failure.device, self.failure.incarnation)


class ProbeChanged(msgspec.Struct, frozen=True, tag="ProbeChanged", array_like=True):
    """A report that a hardware probe works, fails, or has nothing to read on this node."""

    node: int
    probe: str
    state: str
    reason: str
    at: float


class SignsDropped(msgspec.Struct, frozen=True, tag="SignsDropped", array_like=True):
    """A report that `count` hardware events were dropped because the node had too many."""

    node: int
    count: int


class StorageChecked(msgspec.Struct, frozen=True, tag="StorageChecked", array_like=True):
    """A report that a node's storage hangs or answers again, or that its ranks are not held up."""

    node: int
    what: str = ""
    """What one of the node's threads waits for, or "" if none does."""
    held: tuple[Member, ...] = ()
    """The workers that have such a thread, and show no progress."""
    timeout_seconds: float = 0.0
    """The script's collective timeout."""
    is_moving: bool = False
    """Whether a rank makes progress, although the controller says `StorageHolds`."""


class Hung(msgspec.Struct, frozen=True, tag="Hung", array_like=True):
    """A report that a worker hangs, and that its agent is about to kill it."""

    hang: Hang


class SnapshotDamaged(msgspec.Struct, frozen=True, tag="SnapshotDamaged", array_like=True):
    """A report that a node dropped its copy of a rank's snapshot shard after a checksum error."""

    node: int
    snapshot: SnapshotId
    rank: int


class SnapshotWritten(msgspec.Struct, frozen=True, tag="SnapshotWritten", array_like=True):
    """A report that a node wrote its snapshot shards to disk, or failed to because of `problem`."""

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
    | StorageChecked
    | SnapshotDamaged
    | SnapshotWritten
)
"""The reports that come from an agent itself rather than from one of its workers."""


class AgentRecord(msgspec.Struct, frozen=True, tag="AgentRecord", array_like=True):
    """The registration of a live agent, which lists its ready workers.

    Key ``agents/<node>``, under the agent's lease.
    """

    node: int
    life: int
    """The agent's start count (life). An agent that lost its registration in the store starts a new
    life."""
    devices: tuple[DeviceId, ...]
    ready: tuple[Member, ...]
    rendezvous: str
    """The host:port of the node's rendezvous store, through which ranks build communicators."""
    draining: bool = False
    """Whether the node is leaving and must get no work. It stays true until the agent joins the job
    again."""
    starting: bool = False
    """Whether at least one worker on the node is still starting."""
    degraded: tuple[DeviceId, ...] = ()
    """The devices with hardware problems, which plans avoid if other devices are available."""
    kube_node: str = ""
    """The name of the Kubernetes node, if it is known."""
    snapshots: str = ""
    """The host:port of the agent's snapshot server, if the job takes snapshots."""
    rack: str = ""
    """The name of the group of nodes that may fail together with this node, if it is known."""
    host: str = ""
    """The node's name for its operators: its Kubernetes node, or else its host name."""
    drains_since: float | None = None
    """The time on the job's clock from which the agent's drain timeout counts."""
    fabric: str = ""
    """The name of the node's NVLink domain, if that may include other nodes."""
    gpus: tuple[tuple[DeviceId, str], ...] = ()
    """The UUIDs of the node's GPUs, as far as their workers have reported them."""
    absent: tuple[DeviceId, ...] = ()
    """The node's devices for which its host has no GPU. They are not among `devices`."""
    needs_repair: bool = False
    """Whether a GPU has failed and needs a reset or a reboot, for which the node must drain."""
    failed_burn_ins: tuple[Ready, ...] = ()
    """The reports of the workers that wait for a `BurnInVerdict`, once no other is starting."""


class Failed(msgspec.Struct, frozen=True, tag="Failed", array_like=True):
    """A report that a worker failed and that its processes are dead. Key ``events/<id>``.

    The `fault` fields describe the injected fault that caused the failure, if there is one.
    """

    failure: FailureEvent
    fault: int | None
    fault_at: float | None
    fault_phase: str | None
    fault_step: int | None = None
    worker_step: int | None = None
    """The step that the worker's last heartbeat named."""

    @property
    def member(self) -> Member:
        """The worker that failed."""
        return Member(self.failure.device, self.failure.incarnation)


class ComponentFault(msgspec.Struct, frozen=True, tag="ComponentFault", array_like=True):
    """The launcher's report of a fault injected into an agent, a controller or the store.

    `node` and `life` identify the agent, and are None for a controller or the store. Key
    ``events/fault<number>``.
    """

    fault: int
    component: str
    node: int | None
    step: int
    at: float
    life: int | None = None


class NodeAlive(msgspec.Struct, frozen=True, tag="NodeAlive", array_like=True):
    """An agent's acknowledgment of the order to stop for a new plan. Key ``alive/<node>``."""

    generation: int
    node: int


class NodeReport(msgspec.Struct, frozen=True, tag="NodeReport", array_like=True):
    """The answers of a node's workers to an order to stop (`Quiesce`). Key ``reports/<node>``.

    `snapshots` lists the snapshots in the agent's memory. Ranks of earlier recovery generations
    cannot add to them after this report.
    """

    generation: int
    node: int
    workers: tuple[Quiesced, ...]
    snapshots: tuple[HeldSnapshot, ...] = ()


class WorkerStatus(msgspec.Struct, frozen=True, array_like=True):
    """A summary of what a worker has reported since it began to switch to its current plan."""

    member: Member
    generation: int
    phases: tuple[RecoveryPhase, ...]
    """The recovery phases that the worker has finished for the plan `generation`."""
    broken: bool
    """Whether the worker has lost a connection under the plan `generation`."""
    committed: int
    """The last step that the worker reported as committed, or -1."""
    committed_in: int = 0
    """The recovery generation in which the step `committed` ran."""
    refused: CheckpointRefused | None = None
    """The latest checkpoint from which the worker could not resume."""
    anomaly: Anomaly | None = None
    """The latest anomaly, such as a NaN, that made the worker abandon a step."""
    script: ScriptEnded | ScriptRaised | None = None
    """The report of how the worker's training script last ended."""
    finalized: Finalized | None = None
    """The worker's latest checkpoint."""
    guests_refused: GuestsRefused | None = None
    checked: RecoveryChecked | None = None
    memory: MemoryReading | None = None
    """The latest reading of the worker's GPU, if it is the node's fullest."""
    in_place_failed: InPlaceFailed | None = None
    trained: StepTrained | None = None
    watched: CommandWatched | None = None
    own_files: OwnFilesObserved | None = None
    proofs: ProofsFound | None = None


class NodeProgress(msgspec.Struct, frozen=True, tag="NodeProgress", array_like=True):
    """A batch of the progress reports that are new on one node. Key ``progress/<node>``."""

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
    """A summary of all worker reports so far, for a controller that missed some."""
    stall: Stalled | None = None
    """A report that none of the node's workers can continue, or None if some can."""
    throttle_reasons: tuple[tuple[DeviceId, str], ...] = ()
    """The reasons why the node's devices may be slow."""
