"""Events and effects of the controller, as values.

Pure. An event is a message from the store, the loss of a node, or the passing of time. An effect is
what the leader must do: write to the store, write to the journal, end the job.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.messages import Order, Reported, Requested


@dataclass(frozen=True, slots=True)
class Tick:
    """Time passed."""


@dataclass(frozen=True, slots=True)
class NodeLost:
    """The agent of a node is gone: its lease ended. `evidence` explains it to a reader."""

    node: int
    evidence: str


@dataclass(frozen=True, slots=True)
class AgentGone:
    """The port of the agent of `node`, in its life number `life`, is closed."""

    node: int
    life: int


@dataclass(frozen=True, slots=True)
class Outage:
    """The store did not answer for `seconds`, and answers now."""

    seconds: float


@dataclass(frozen=True, slots=True)
class CheckpointsFound:
    """The location of checkpoints was read: the size in bytes of each `complete` one, and the
    folders of `other` saves, which were given up or are under way. Those that are `damaged` had a
    manifest that cannot be used any more, and why. `next_samples` are those of the manifests that
    have one."""

    complete: Mapping[CheckpointId, int]
    other: frozenset[CheckpointId]
    damaged: Mapping[CheckpointId, str] = field(default_factory=dict)
    next_samples: Mapping[CheckpointId, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class LocationFailed:
    """The location of checkpoints could not be read, or not be cleaned: `problem` says why."""

    problem: str


@dataclass(frozen=True, slots=True)
class PodTrouble:
    """The pod of a `node` without an agent does not work: `reason` is what Kubernetes says."""

    node: int
    reason: str


Event = (
    Reported
    | NodeLost
    | AgentGone
    | Outage
    | CheckpointsFound
    | LocationFailed
    | PodTrouble
    | Tick
    | Requested
)


@dataclass(frozen=True, slots=True)
class Send:
    """Effect: write a message to the store, under its key."""

    message: Order


@dataclass(frozen=True, slots=True)
class ForgetNode:
    """Effect: delete the record of a node that was found lost before its lease ended."""

    node: int


@dataclass(frozen=True, slots=True)
class ForgetPlan:
    """Effect: delete a plan that no agent, worker or leader needs any more."""

    generation: int


@dataclass(frozen=True, slots=True)
class CleanCheckpoints:
    """Effect: remove the `surplus` checkpoints, and what is left of saves older than `before`.

    `kept` are all others that the controller knows to be complete.
    """

    kept: frozenset[CheckpointId]
    surplus: frozenset[CheckpointId]
    before: CheckpointId


@dataclass(frozen=True, slots=True)
class Finish:
    """Effect: end the job."""

    outcome: str
    reason: str


Effect = JournalEntry | Send | ForgetNode | ForgetPlan | CleanCheckpoints | Finish
"""An effect of the controller. An entry as an effect is appended to the journal."""
