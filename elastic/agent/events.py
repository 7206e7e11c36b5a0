"""What happens to an agent, and what its machine decides to do: values between shell and machine.

Pure. Messages that others write to the store are events as they are.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import TypeAlias

from everstep.elastic.checkpoint.node_local import LocalCheckpoint
from everstep.elastic.protocol.messages import (
    AgentMessage,
    NewFault,
    NodeReport,
    RemoveOld,
    SnapshotDamaged,
    SnapshotWritten,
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
    """Why an agent ended. `SAVED`: the job is over, and may go on from its last checkpoint.
    `UNDRAINED`: it was asked to leave, and its node's work is not handed over."""

    JOB_OVER = "the job is over"
    SAVED = "the job was saved, and is over"
    DRAINED = "its work was handed over"
    UNDRAINED = "its work was not handed over in time"


class Timer(StrEnum):
    """Timers of a life; each runs at most once at a time."""

    REPORT = "report"
    DRAIN = "drain"


@dataclass(frozen=True, slots=True)
class InjectedFault:
    """What an agent needs of an entry of the faults file.

    `strikes_one`: it strikes one worker of the job, and no other afterwards. `fails_worker`: the
    worker fails because of it. `heal_at_step`: the step at which the device may be used again; 0:
    at once, None: never. `is_of_hardware`: the node's probes report it. `may_hold_device`: see
    `elastic.faults.schema.Fault`.
    """

    id: int
    strikes_one: bool
    fails_worker: bool
    heal_at_step: int | None
    is_of_hardware: bool = False
    may_hold_device: bool = False


# Events, beside the messages that others write to the store.


class Notice(Enum):
    """Events without further content."""

    FORK_SERVER_READY = auto()
    """Processes can be started."""
    RECORD_GONE = auto()
    """The agent's record was deleted, or its lease ended: others go on without this node."""
    DRAIN_REQUESTED = auto()
    """The agent is asked to hand its node's work over, and to leave."""


@dataclass(frozen=True, slots=True)
class Recorded:
    """What the store held when the life began: the commands and the plans."""

    messages: tuple[StoreMessage, ...]


@dataclass(frozen=True, slots=True)
class ForkServerEnded:
    """No process can be started until the next fork server is ready."""

    how: str


@dataclass(frozen=True, slots=True)
class NotForked:
    """A process that was to be started does not exist: its fork server ended before."""

    member: Member


@dataclass(frozen=True, slots=True)
class WorkerWrote:
    """A message of a worker arrived."""

    member: Member
    message: WorkerMessage


@dataclass(frozen=True, slots=True)
class WorkerHangs:
    """A worker hangs, according to `health.liveness`."""

    signal: Signal
    hang: Hang | None = None


@dataclass(frozen=True, slots=True)
class FaultAdded:
    """The `fault` of an `order`. `waits`: it is for a later step, and so for later workers too."""

    fault: InjectedFault
    order: NewFault
    waits: bool


@dataclass(frozen=True, slots=True)
class WorkerEnded:
    """A worker's process group is gone, and its messages were delivered. `at`: by the job's
    clock."""

    member: Member
    exited: ProcessExited
    at: float


@dataclass(frozen=True, slots=True)
class DiskListed:
    """What the node's disk has of checkpoints now."""

    parts: tuple[LocalCheckpoint, ...]


@dataclass(frozen=True, slots=True)
class HardwareSeen:
    """What the probes of the node's hardware read, if anything, until `at`, by the job's clock."""

    signals: tuple[HardwareSignal, ...]
    at: float


@dataclass(frozen=True, slots=True)
class ProbeNews:
    """A probe of the node's hardware came into another state."""

    change: ProbeChange
    at: float


@dataclass(frozen=True, slots=True)
class StallChecked:
    """The workers were looked at: no worker that takes part can go on, or one can (None)."""

    stall: Stalled | None


@dataclass(frozen=True, slots=True)
class TimerExpired:
    """A timer that was started, and not cancelled, is over."""

    timer: Timer


Event: TypeAlias = (
    StoreMessage
    | Recorded
    | Notice
    | ForkServerEnded
    | NotForked
    | WorkerWrote
    | WorkerHangs
    | FaultAdded
    | WorkerEnded
    | DiskListed
    | HardwareSeen
    | ProbeNews
    | StallChecked
    | TimerExpired
    | SnapshotDamaged
    | SnapshotWritten
)


# Effects.


@dataclass(frozen=True, slots=True)
class Write:
    """Write a message to the store, after those before it; an AgentRecord under the lease."""

    message: StoreMessage


@dataclass(frozen=True, slots=True)
class WriteProgress:
    """Write what `AgentMachine.flush_progress` returns once it is this write's turn."""


@dataclass(frozen=True, slots=True)
class SendToWorkers:
    """Send a message to these workers. One that ended meanwhile is reported as such."""

    message: AgentMessage
    members: tuple[Member, ...]


@dataclass(frozen=True, slots=True)
class Spawn:
    """Start a process, in which the injected faults with these ids may strike. `thorough`: its
    device failed before, and has to pass all checks."""

    member: Member
    faults: frozenset[int]
    thorough: bool = False


@dataclass(frozen=True, slots=True)
class Inject:
    """Have the node's probes report the injected `fault` of a device; None: it is well again."""

    device: DeviceId
    fault: int | None


@dataclass(frozen=True, slots=True)
class Identify:
    """Tell the node's probes which accelerator a device is."""

    device: DeviceId
    accelerator: str


@dataclass(frozen=True, slots=True)
class Kill:
    """Kill the worker's process group. Its end is an event of its own."""

    member: Member


@dataclass(frozen=True, slots=True)
class LookAtDisk:
    """Deliver DiskListed, after what an order names was removed."""

    removes: RemoveOld | None = None


@dataclass(frozen=True, slots=True)
class ReportWithSnapshots:
    """Fence the snapshots of the generations before the report's, and Write it with those that the
    node holds (`elastic.snapshots.held_shards`)."""

    report: NodeReport


@dataclass(frozen=True, slots=True)
class KeepSnapshot:
    """Drop the snapshots of the generations before this one, except those that its plan names."""

    generation: int
    restore: SnapshotId | None
    fallback: SnapshotId | None = None


@dataclass(frozen=True, slots=True)
class WriteShards:
    """Write the node's shares of a snapshot to disk, and deliver SnapshotWritten."""

    order: WriteSnapshot


@dataclass(frozen=True, slots=True)
class StartTimer:
    """Deliver TimerExpired after `seconds`."""

    timer: Timer
    seconds: float


@dataclass(frozen=True, slots=True)
class CancelTimer:
    """Do not deliver TimerExpired."""

    timer: Timer


@dataclass(frozen=True, slots=True)
class EndLife:
    """Kill what is left of the workers and give the record up; with a departure, the agent ends.

    None: the node was given up by the others, and a new life begins.
    """

    departure: Departure | None


Effect: TypeAlias = (
    Write
    | WriteProgress
    | SendToWorkers
    | Spawn
    | Inject
    | Identify
    | Kill
    | LookAtDisk
    | ReportWithSnapshots
    | KeepSnapshot
    | WriteShards
    | StartTimer
    | CancelTimer
    | EndLife
)
