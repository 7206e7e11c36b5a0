"""The messages that an agent writes to the store about its node and its workers."""

from __future__ import annotations

import msgspec

from everstep.elastic.checkpoint.node_local import LocalCheckpoint
from everstep.elastic.protocol.messages.worker_reports import (
    Anomaly,
    CheckpointRefused,
    ConnectionLost,
    FaultFired,
    Finalized,
    GuestsRefused,
    PhaseDone,
    Quiesced,
    RecoveryPhase,
    SaveReport,
    ScriptEnded,
    ScriptRaised,
    ScriptReport,
    ShardWritten,
    StepDone,
    UserCodeSlow,
)
from everstep.elastic.protocol.profiles import ProfileProgress
from everstep.elastic.protocol.snapshots import HeldSnapshot, SnapshotId
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId, FailureEvent
from everstep.health.hangs import Hang
from everstep.health.liveness import Stalled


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
