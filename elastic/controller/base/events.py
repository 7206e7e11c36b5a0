"""The controller's inputs (events) and outputs (effects), as values. This module is pure.

An event is a message from the store, the loss of a node, or the passing of time. An effect tells
the leader to write to the store, write to the journal, or end the job.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.messages import (
    Order,
    Reported,
    Requested,
    ScriptReport,
    SnapshotDamaged,
    SnapshotWritten,
    Stop,
)
from everstep.elastic.protocol.messages.requests import Relaunch, StoppedBy
from everstep.elastic.protocol.snapshots import HeldSnapshot


@dataclass(frozen=True, slots=True)
class Tick:
    """The event that time has passed, so that deadlines must be checked."""

    lag: float = 0.0
    """The seconds since the last tick in which the leader itself was too slow to hear answers."""


@dataclass(frozen=True, slots=True)
class NodeLost:
    """The event that the lease of a node's agent ended. `evidence` explains the loss to users."""

    node: int
    evidence: str
    is_host_silent: bool = False


@dataclass(frozen=True, slots=True)
class AgentGone:
    """The event that the port of a node's agent is closed.

    `life` numbers the successive agent processes of the node, and identifies the one that is gone.
    """

    node: int
    life: int


@dataclass(frozen=True, slots=True)
class Outage:
    """The event that the store answers again after `seconds` without an answer."""

    seconds: float


@dataclass(frozen=True, slots=True)
class SnapshotsFound:
    """The event that the leader has listed the shards of the snapshots in --save."""

    shards: tuple[HeldSnapshot, ...] = ()
    checkpoints: tuple[int, ...] = ()
    """The last step of each complete checkpoint there."""


@dataclass(frozen=True, slots=True)
class LocationFailed:
    """The event that the leader could not list the checkpoints and snapshots in --save."""

    problem: str


@dataclass(frozen=True, slots=True)
class PodTrouble:
    """The event that the pod of a node without an agent fails. `reason` comes from Kubernetes."""

    node: int
    reason: str


@dataclass(frozen=True, slots=True)
class DomainLabels:
    """The NVLink domains that the labels of Kubernetes nodes name, by the nodes' names."""

    domains: Mapping[str, str]


Event = (
    Reported
    | NodeLost
    | AgentGone
    | Outage
    | SnapshotsFound
    | LocationFailed
    | PodTrouble
    | DomainLabels
    | Tick
    | Requested
)


@dataclass(frozen=True, slots=True)
class Send:
    """An order to the leading controller to publish `message` in the job's key-value store."""

    message: Order


@dataclass(frozen=True, slots=True)
class ForgetNode:
    """An order to the leader to delete a lost agent's store key before its lease ends."""

    node: int


@dataclass(frozen=True, slots=True)
class ForgetPlan:
    """An order to the leader to delete a stored plan that no process needs any more."""

    generation: int


@dataclass(frozen=True, slots=True)
class FindSnapshots:
    """An order to the leader to list the snapshots in --save, and to deliver `SnapshotsFound`."""


@dataclass(frozen=True, slots=True)
class Finish:
    """An order to the leader to end the job."""

    outcome: str
    reason: str
    stopped_by: StoppedBy | None = None
    relaunch: Relaunch | None = None

    @classmethod
    def of(cls, stop: Stop) -> Finish:
        """Return the end that `stop` announces to the agents."""
        return cls(stop.outcome, stop.reason, stop.stopped_by, stop.relaunch)


Effect = JournalEntry | Send | ForgetNode | ForgetPlan | FindSnapshots | Finish
"""An action that the controller's state machine asks its event loop to perform. A `JournalEntry` is
written to the journal."""

Check = Callable[[float], list[Effect]]
"""A function of the time that acts if something is due."""

JobReport = ScriptReport | SnapshotDamaged | SnapshotWritten | SnapshotsFound
"""A report that the controller passes to the job without interpreting it."""
