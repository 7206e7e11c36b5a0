"""The events that an agent's state machine receives, and the actions (effects) that it returns.

Messages that other processes write to the store are also events, without a wrapper.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import TypeAlias

from everstep.elastic.protocol.messages import (
    AgentMessage,
    NewFault,
    NodeReport,
    SnapshotDamaged,
    SnapshotWritten,
    StorageChecked,
    StoreMessage,
    WorkerMessage,
    WriteSnapshot,
)
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.protocol.topology import Member
from everstep.health.classify import ProcessExited, Signal
from everstep.health.events import DeviceId
from everstep.health.hangs import Hang
from everstep.health.liveness import Stalled
from everstep.health.signals import HardwareSignal, ProbeChange


class Departure(StrEnum):
    """The reason why an agent exited.

    SAVED means that the job can resume from its last checkpoint. UNDRAINED means that the agent was
    asked to leave, and left before its node's work was handed over.
    """

    JOB_OVER = "the job is over"
    SAVED = "the job saved a checkpoint and ended"
    DRAINED = "its work was handed over"
    UNDRAINED = "its work was not handed over in time"


class Timer(StrEnum):
    """The names of an agent's timers. At most one timer of each name runs at a time."""

    REPORT = "report"
    DRAIN = "drain"


@dataclass(frozen=True, slots=True)
class Retry:
    """The name of the timer after which a GPU whose workers could not start gets another."""

    device: DeviceId


@dataclass(frozen=True, slots=True)
class InjectedFault:
    """A fault to inject for testing, reduced to the fields that a node's agent needs."""

    id: int
    fires_once: bool
    """Whether the fault fires in only one worker of the job."""
    fails_worker: bool
    """Whether the fault makes its worker fail."""
    heal_at_step: int | None
    """The step at which the device may be used again. 0 means at once, and None means never."""
    is_of_hardware: bool = False
    """Whether the node's hardware probes report the fault."""
    may_hold_device: bool = False
    """Whether the fault may keep its device out of the job (`elastic.faults.schema.Fault`)."""


# Events, in addition to the messages that other processes write to the store.


class Notice(Enum):
    """The events of the agent's state machine that carry no data."""

    FORK_SERVER_READY = auto()
    """The fork server is ready to start worker processes."""
    RECORD_GONE = auto()
    """The agent's registration in the store was deleted or its lease expired, so the job continues
    without the node."""
    MUST_EXIT = auto()
    """The agent has been told to stop, and may have to save its snapshots without a leader."""
    KILL_EXPECTED = auto()
    """The agent may be killed at any moment, and cannot count on a leader's order to hurry."""
    LEADER_SILENT = auto()
    """The agent must exit soon, holds no snapshots, and hears nothing from a leader."""


@dataclass(frozen=True, slots=True)
class AskedToLeave:
    """The agent is asked to hand over its node's work and exit. `at` is on the job's clock."""

    at: float


@dataclass(frozen=True, slots=True)
class Recorded:
    """The controller's commands and plans that were in the store when the agent registered."""

    messages: tuple[StoreMessage, ...]


@dataclass(frozen=True, slots=True)
class ForkServerEnded:
    """The fork server exited. No worker can be started until the next server is ready."""

    how: str


@dataclass(frozen=True, slots=True)
class NotForked:
    """A requested worker does not exist, because the fork server exited before forking it."""

    member: Member


@dataclass(frozen=True, slots=True)
class WorkerWrote:
    """A message from a worker arrived."""

    member: Member
    message: WorkerMessage


@dataclass(frozen=True, slots=True)
class WorkerHangs:
    """A worker hangs, according to `health.liveness`."""

    signal: Signal
    hang: Hang | None = None


@dataclass(frozen=True, slots=True)
class FaultAdded:
    """The event that a user has injected a new fault into the running job.

    `order` is the message that added the fault. `waits` is true if the fault is due at a later
    step, so that workers that start later must get it too.
    """

    fault: InjectedFault
    order: NewFault
    waits: bool


@dataclass(frozen=True, slots=True)
class WorkerEnded:
    """A worker's process group is dead, and all of its messages have been delivered.

    `at` is a time on the job's clock.
    """

    member: Member
    exited: ProcessExited
    at: float
    step: int | None = None
    """The step that its last heartbeat named."""


@dataclass(frozen=True, slots=True)
class HardwareSeen:
    """The event that the node's hardware probes were read, with any errors (such as XIDs) found.

    `at` is the time of the reading, on the job's clock.
    """

    signals: tuple[HardwareSignal, ...]
    at: float


@dataclass(frozen=True, slots=True)
class ProbeNews:
    """A hardware probe of the node changed its state."""

    change: ProbeChange
    at: float


@dataclass(frozen=True, slots=True)
class MemoryShort:
    """Only `room` bytes are left under a `limit` at which Linux kills the agent too."""

    room: int
    limit: str


@dataclass(frozen=True, slots=True)
class StallChecked:
    """The result of checking whether all of the node's workers are waiting for other ranks.

    `stall` is None if any active worker can continue.
    """

    stall: Stalled | None


@dataclass(frozen=True, slots=True)
class StorageNews:
    """A look for storage that hangs has found something that the controller must know."""

    report: StorageChecked


@dataclass(frozen=True, slots=True)
class TimerExpired:
    """A timer expired without being canceled."""

    timer: Timer | Retry


Event: TypeAlias = (
    StoreMessage
    | Recorded
    | Notice
    | AskedToLeave
    | ForkServerEnded
    | NotForked
    | WorkerWrote
    | WorkerHangs
    | FaultAdded
    | WorkerEnded
    | HardwareSeen
    | ProbeNews
    | MemoryShort
    | StallChecked
    | StorageNews
    | TimerExpired
    | SnapshotDamaged
    | SnapshotWritten
)


# Effects.


@dataclass(frozen=True, slots=True)
class Write:
    """Write a message to the store, after all earlier messages.

    An `AgentRecord` is written under the agent's lease.
    """

    message: StoreMessage


@dataclass(frozen=True, slots=True)
class WriteProgress:
    """An order to the agent to write its workers' pending progress reports to the store.

    The reports are collected only just before the write (`AgentMachine.flush_progress`).
    """


@dataclass(frozen=True, slots=True)
class SendToWorkers:
    """Send a message to these workers. A worker that has died meanwhile is reported separately."""

    message: AgentMessage
    members: tuple[Member, ...]


@dataclass(frozen=True, slots=True)
class Spawn:
    """Start a worker, in which the injected faults with these ids may fire.

    `thorough` means that the device has failed before, and must pass all burn-in checks.
    """

    member: Member
    faults: frozenset[int]
    thorough: bool = False
    skips_burn_in: bool = False


@dataclass(frozen=True, slots=True)
class Inject:
    """Make the node's probes report an injected `fault` of a device. None clears the fault."""

    device: DeviceId
    fault: int | None


@dataclass(frozen=True, slots=True)
class Identify:
    """Tell the node's probes the UUID of a device's GPU."""

    device: DeviceId
    accelerator: str


@dataclass(frozen=True, slots=True)
class Kill:
    """Kill a worker's process group. `WorkerEnded` follows."""

    member: Member
    is_hung: bool = False
    """Whether it has missed a deadline, so that its stacks are dumped first."""


@dataclass(frozen=True, slots=True)
class ReportWithSnapshots:
    """An order to the agent to report that its workers have stopped, and which snapshots it holds.

    Snapshots are copies of the training state in host memory. Before it lists them, the agent stops
    accepting new ones from the stopped ranks (`elastic.snapshots.held_shards`).
    """

    report: NodeReport


@dataclass(frozen=True, slots=True)
class KeepSnapshot:
    """An order to the agent to free the in-memory snapshots taken before plan number `generation`.

    Two snapshots are kept: `restore`, which the restarted ranks load, and an older `fallback`.
    """

    generation: int
    restore: SnapshotId | None
    fallback: SnapshotId | None = None


@dataclass(frozen=True, slots=True)
class WriteShards:
    """Write the node's shards of a snapshot to disk, and deliver `SnapshotWritten`."""

    order: WriteSnapshot


@dataclass(frozen=True, slots=True)
class StartTimer:
    """Deliver TimerExpired after `seconds`."""

    timer: Timer | Retry
    seconds: float


@dataclass(frozen=True, slots=True)
class CancelTimer:
    """Cancel a timer, so that it does not deliver TimerExpired."""

    timer: Timer | Retry


@dataclass(frozen=True, slots=True)
class EndLife:
    """An order to the agent to kill its remaining workers and unregister from the store.

    If `departure` gives a reason to exit, the agent then exits. If it is None, the job has
    continued without this node, and the agent registers again.
    """

    departure: Departure | None
    saves: bool = False
    """Whether the agent first writes its snapshots to disk, because no leader has seen to that."""


Effect: TypeAlias = (
    Write
    | WriteProgress
    | SendToWorkers
    | Spawn
    | Inject
    | Identify
    | Kill
    | ReportWithSnapshots
    | KeepSnapshot
    | WriteShards
    | StartTimer
    | CancelTimer
    | EndLife
)
