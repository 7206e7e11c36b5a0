"""The events that a worker's state machine receives, and the actions (effects) that it returns.

An event is a message from the agent, or a notice that the runtime has finished something. An effect
tells the runtime what to do next. Only the last effect of an event may lead to another event.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.messages import (
    Adopt,
    Anomaly,
    FaultFiredNotice,
    Finalize,
    Quiesce,
    SaveRequested,
    WorkerMessage,
)
from everstep.ntp.layout.groups import Coordinate, GroupKey
from everstep.trainer.own_loop.worker.trainable import StepOutcome


class Progress(Enum):
    """The events that tell a worker's state machine how far a step or a recovery has come."""

    GROUPS_BUILT = auto()
    """The communicators of the plan exist on this rank, and all ranks hold the same plan."""
    SHARDS_EXCHANGED = auto()
    """This rank has sent and received all shards that the plan moves."""
    BARRIER_PASSED = auto()
    """All ranks have exchanged their shards."""
    STEP_BEGUN = auto()
    """A step starts."""
    GRADIENTS_REDUCED = auto()
    """This rank holds its reduced gradients."""
    STEP_REPEATED = auto()
    """The step's final all-reduce (commit vote) gave a suspicious result, so all ranks run the step
    again."""


@dataclass(frozen=True, slots=True)
class BoundaryReached:
    """The forward and backward passes are done, and gradient sync is next.

    `unmixed` means that no other replica's gradients can have been added to this rank's.
    `compute_seconds` is the duration of the passes, or None if they are only queued on the GPU.
    """

    unmixed: bool
    compute_seconds: float | None


@dataclass(frozen=True, slots=True)
class VoteHeld:
    """This rank has the result of the commit vote, in which the ranks agree to apply a step.

    All ranks see the same values, so they make the same decisions.
    """

    vote: tuple[float, ...]
    pause: bool
    """Whether all ranks must stop after this step."""
    save: frozenset[Tier] = frozenset()
    """The storage tiers (local or shared) for which some rank has a pending request to save a
    checkpoint."""
    writing: int = 0
    """The number of ranks that are still writing their shards of the last checkpoint."""


@dataclass(frozen=True, slots=True)
class StepGivenUp:
    """All ranks abandon the step because of a numerical fault, and wait for the controller."""

    anomaly: Anomaly


@dataclass(frozen=True, slots=True)
class StepApplied:
    """The current step has updated the parameters."""

    outcome: StepOutcome
    valid_seconds: float = 0.0
    own_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class Interrupted:
    """The event that an abort or a connection error has ended a training step or a recovery."""

    detail: str


@dataclass(frozen=True, slots=True)
class CheckpointUnusable:
    """The checkpoint that the plan names cannot be loaded, for this `reason`."""

    reason: str
    is_damaged: bool = True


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
    """The actions of a worker's state machine that need no arguments."""

    CLOSE_GROUPS = auto()
    """Close all communicators."""
    PROMOTE = auto()
    """Switch to the most recently received shards."""
    DISCARD = auto()
    """Discard the most recently received shards, if any."""
    RELEASE = auto()
    """Free all shards."""
    DROP_SAVE = auto()
    """Abandon the running checkpoint save, if any. This precedes every change to the shards."""
    PASS_BARRIER = auto()
    """Wait until all ranks have exchanged their shards. Leads to BARRIER_PASSED."""


@dataclass(frozen=True, slots=True)
class Send:
    """Send a message to the agent now."""

    message: WorkerMessage


@dataclass(frozen=True, slots=True)
class SendLater:
    """Send a message together with the next one, at the latest with the next heartbeat."""

    message: WorkerMessage


@dataclass(frozen=True, slots=True)
class AbortGroups:
    """Abort all process groups except those in `keep`, and any rebuild that is in progress."""

    keep: frozenset[GroupKey]


@dataclass(frozen=True, slots=True)
class Abort:
    """Abandon the step by raising StepAborted."""

    reason: str


@dataclass(frozen=True, slots=True)
class BuildGroups:
    """The action that creates the process groups of `rank` for the parallel layout in `plan`.

    The existing groups in `kept` are reused. The next event is GROUPS_BUILT.
    """

    plan: OwnLoopPlan
    rank: int
    kept: frozenset[GroupKey]


@dataclass(frozen=True, slots=True)
class Exchange:
    """The action that sends and receives this worker's shards for the new layout in `plan`.

    `place` is the worker's replica, pipeline stage and TP rank. If `donates` is true, the worker
    will not train in the new layout, and only sends. The next event is SHARDS_EXCHANGED or
    CheckpointUnusable.
    """

    plan: OwnLoopPlan
    place: Coordinate
    donates: bool


@dataclass(frozen=True, slots=True)
class Apply:
    """The action that runs the optimizer update of `step`. The next event is StepApplied.

    `vote` is the result of the step's final all-reduce, which includes the gradient norm and the
    token count.
    """

    step: int
    vote: tuple[float, ...]


@dataclass(frozen=True, slots=True)
class Save:
    """Write this rank's shard of `checkpoint` to the storage `tiers` (shared or node-local).

    The state is captured between the commit of the checkpoint's step and the next commit. The
    training thread waits only for a copy.
    """

    checkpoint: CheckpointId
    tiers: frozenset[Tier] = frozenset({Tier.SHARED})


@dataclass(frozen=True, slots=True)
class WriteManifest:
    """Finalize a checkpoint that was saved under `plan`, and whose shards are all written."""

    plan: OwnLoopPlan
    finalize: Finalize


Effect = Order | Send | SendLater | AbortGroups | Abort | BuildGroups | Exchange | Apply | Save
EffectAtOnce = AbortGroups | WriteManifest
"""The actions that a worker performs as soon as a message arrives, whatever the training thread is
doing."""
