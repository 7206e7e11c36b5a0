"""What goes into a worker's machine and what comes out of it, as values.

Events are messages from the agent and what the runtime has finished. Effects are what the runtime
must do next. Of the effects of one event only the last may lead to another event.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.protocol.messages import (
    Adopt,
    Anomaly,
    FaultFiredNotice,
    Finalize,
    Quiesce,
    SaveRequested,
    WorkerMessage,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.worker.trainable import StepOutcome
from everstep.ntp.layout.groups import Coordinate, GroupKey


class Progress(Enum):
    """Events without further content: how far the training thread has come."""

    GROUPS_BUILT = auto()
    """The communicators of the plan exist on this rank, and all ranks hold the same plan."""
    SHARDS_EXCHANGED = auto()
    """This rank has sent and received what the plan moves."""
    BARRIER_PASSED = auto()
    """All ranks have."""
    STEP_BEGUN = auto()
    """A step starts."""
    GRADIENTS_REDUCED = auto()
    """This rank holds its reduced gradients."""
    STEP_REPEATED = auto()
    """The vote gave a result that is not believed, and the step runs again on all ranks."""


@dataclass(frozen=True, slots=True)
class BoundaryReached:
    """Forward and backward are done, after `compute_seconds`; None: they are only queued.

    `unmixed`: no other replica's gradients may have come into this rank's.
    """

    unmixed: bool
    compute_seconds: float | None


@dataclass(frozen=True, slots=True)
class VoteHeld:
    """This rank holds the result of the vote. `pause`: all ranks are to stop after this step.

    `save`: the tiers for which some rank was asked for a checkpoint that it has not saved.
    `writing`: so many ranks still write their shares of the last one. All ranks see the same, so
    they decide alike.
    """

    vote: tuple[float, ...]
    pause: bool
    save: frozenset[Tier] = frozenset()
    writing: int = 0


@dataclass(frozen=True, slots=True)
class StepGivenUp:
    """All ranks leave the step in flight to the controller, because of this `anomaly`."""

    anomaly: Anomaly


@dataclass(frozen=True, slots=True)
class StepApplied:
    """The step in flight has updated the parameters."""

    outcome: StepOutcome
    valid_seconds: float = 0.0
    own_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class Interrupted:
    """The step or the adoption ended with an error of a connection, or was aborted."""

    detail: str


@dataclass(frozen=True, slots=True)
class CheckpointUnusable:
    """The state of the plan cannot be read from its checkpoint, for this reason."""

    reason: str


Message = Quiesce | Adopt | SaveRequested | Finalize | FaultFiredNotice
Event = (
    Message
    | Progress
    | BoundaryReached
    | VoteHeld
    | StepGivenUp
    | StepApplied
    | Interrupted
    | CheckpointUnusable
)


class Order(Enum):
    """Effects that need no further content."""

    CLOSE_GROUPS = auto()
    """Let all communicators go."""
    PROMOTE = auto()
    """Use the shards received last."""
    DISCARD = auto()
    """Forget the shards received last, if any."""
    RELEASE = auto()
    """Forget all shards."""
    DROP_SAVE = auto()
    """Give up the checkpoint that is saved, if any. Comes before anything that changes shards."""
    PASS_BARRIER = auto()
    """Wait until all ranks have exchanged their shards. Leads to BARRIER_PASSED."""


@dataclass(frozen=True, slots=True)
class Send:
    """Send a message to the agent now."""

    message: WorkerMessage


@dataclass(frozen=True, slots=True)
class SendLater:
    """Send a message together with the next one, a heartbeat at the latest."""

    message: WorkerMessage


@dataclass(frozen=True, slots=True)
class AbortGroups:
    """End every operation on the groups that are not in `keep`, and a rebuild under way."""

    keep: frozenset[GroupKey]


@dataclass(frozen=True, slots=True)
class Abort:
    """Give up the step: raise StepAborted."""

    reason: str


@dataclass(frozen=True, slots=True)
class BuildGroups:
    """Build the communicators of `plan` on `rank` of the meeting; those in `kept` go on.

    Leads to GROUPS_BUILT.
    """

    plan: Plan
    rank: int
    kept: frozenset[GroupKey]


@dataclass(frozen=True, slots=True)
class Exchange:
    """Send and receive the shards that `plan` moves, at `place`. Leads to SHARDS_EXCHANGED, or
    to CheckpointUnusable.

    `donates`: the place is not filled any more; this rank only sends.
    """

    plan: Plan
    place: Coordinate
    donates: bool


@dataclass(frozen=True, slots=True)
class Apply:
    """Update the parameters from the gradients of `step`, with its vote. Leads to StepApplied."""

    step: int
    vote: tuple[float, ...]


@dataclass(frozen=True, slots=True)
class Save:
    """Write this rank's share of `checkpoint`: of the shards as they are now, behind the commit of
    its step and before the next one. The training thread does not wait for more than a copy.

    `tiers` are those for which it is due.
    """

    checkpoint: CheckpointId
    tiers: frozenset[Tier] = frozenset({Tier.SHARED})


@dataclass(frozen=True, slots=True)
class WriteManifest:
    """Seal a checkpoint that was saved under `plan`: all of its shares are written."""

    plan: Plan
    finalize: Finalize


Effect = Order | Send | SendLater | AbortGroups | Abort | BuildGroups | Exchange | Apply | Save
EffectAtOnce = AbortGroups | WriteManifest
"""What follows from a message when it arrives, whatever the training thread does then."""
