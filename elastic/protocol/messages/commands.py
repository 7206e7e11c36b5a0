"""The messages that tell agents and workers what to do.

The controller writes these messages, unless a docstring names another author.
"""

from __future__ import annotations

import msgspec

from everstep.elastic.protocol.messages.requests import Relaunch, StoppedBy
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.protocol.topology import Member
from everstep.health.events import FaultKind


class Quiesce(msgspec.Struct, frozen=True, tag="Quiesce", array_like=True):
    """The order that all workers stop and wait for plan `generation`. Key ``commands/quiesce``."""

    generation: int
    urgent: bool
    """Whether to abort the current step because a worker is lost. Otherwise the step finishes."""
    lost: tuple[Member, ...]
    """The lost workers, which tell a survivor which of its process groups cannot complete."""
    reason: str
    ask_agents: bool = False
    """Whether each agent must answer immediately with `NodeAlive`."""
    abort_all: bool = False
    """Whether to abort all process groups, because any group may be the one that hangs."""
    cause: str = ""
    """The event that led to this order to stop the workers. It is `reason` without the part that
    says how to stop."""
    in_place: bool = False
    """Whether ranks may keep their processes. Otherwise they are killed."""
    replaced: tuple[Member, ...] = ()
    """The healthy workers that kill their ranks all the same, because these share DeepEP's or
    Userbuffers' memory with a lost one."""
    after_sigterm: bool = False
    """Whether the job stops because of SIGTERM, which a script with a handler then gets too."""


class Adopt(msgspec.Struct, frozen=True, tag="Adopt", array_like=True):
    """The order that the workers switch to a new plan. Key ``plan/<generation>``, created once.

    Most plans are published as a `PlanChange` instead.
    """

    plan: Plan


class WholePlan(msgspec.Struct, frozen=True, tag="WholePlan", array_like=True):
    """The complete plan to which later plan changes are applied. Key ``whole``."""

    plan: Plan


class Fence(msgspec.Struct, frozen=True, tag="Fence", array_like=True):
    """The order to kill a worker. Key ``commands/fence/<device>``.

    `kind` is the type of the failure, and `evidence` describes what the worker did. A worker that
    is only suspected of hanging (`is_certain` is false) is not killed if it has answered the latest
    order to stop (`Quiesce`).
    """

    member: Member
    kind: FaultKind
    evidence: str
    is_certain: bool = False


class BurnInVerdict(msgspec.Struct, frozen=True, tag="BurnInVerdict", array_like=True):
    """Whether a failed burn-in counts against a GPU in this launch. Key ``commands/burn-in``."""

    is_trusted: bool


class Leave(msgspec.Struct, frozen=True, tag="Leave", array_like=True):
    """The permission for a drained node's agent to exit, because the job no longer uses the node.

    `life` says how often the agent has registered, so that the message does not apply to a
    restarted agent. Key ``commands/leave/<node>``.
    """

    node: int
    life: int


class LeaderAlive(msgspec.Struct, frozen=True, tag="LeaderAlive", array_like=True):
    """The leader's assurance that it looks after the snapshots. Key ``commands/alive``.

    It is repeated while a node drains or the job is ending.
    """


class Stop(msgspec.Struct, frozen=True, tag="Stop", array_like=True):
    """The notice that the job has ended, with summary.json's `outcome`. Key ``commands/stop``."""

    reason: str
    outcome: str
    saves_snapshots: bool = False
    """Whether each agent writes all its snapshots, as the leader could not choose one."""
    stopped_by: StoppedBy | None = None
    relaunch: Relaunch | None = None


class SaveRequested(msgspec.Struct, frozen=True, tag="SaveRequested", array_like=True):
    """The order to save a checkpoint after the next committed step. Key ``commands/save``.

    Only workers that run plan number `generation` obey the order, and only if they have not already
    saved a step later than `after`.
    """

    generation: int
    after: int
    reason: str
    last: bool = False
    """Whether the job ends with this checkpoint, so that all workers stop after the saved step. If
    the job's last step is already committed, they save that step at once, without first agreeing on
    a step."""
    at: float = 0.0
    outcome: str = "interrupted"
    """The outcome with which the job ends, unless that is `saved`. A new leader reads it."""
    stopped_by: StoppedBy | None = None
    is_on_demand: bool = False
    """Whether a user waits for the checkpoint. A save that has failed before the order came then
    does not count, and one that lacks the script's own files is moved aside, but not left out."""


class SnapshotRequested(msgspec.Struct, frozen=True, tag="SnapshotRequested", array_like=True):
    """The order that the ranks of plan `generation` take a snapshot when their step ends.

    An agent that must exit also gives it to its own ranks. Key ``commands/snapshot``.
    """

    generation: int
    is_urgent: bool = False
    """Whether the ranks may be killed at any moment. They then commit each step before the next,
    and the agents write the snapshots to disk meanwhile."""
    is_node_leaving: bool = False
    """Whether the ranks' own agent asks, because it has been told to stop."""


class WriteSnapshot(msgspec.Struct, frozen=True, tag="WriteSnapshot", array_like=True):
    """The order to write a snapshot from the agents' memory to the directory `folder`.

    The controller sends this order when Megatron cannot save a checkpoint, or not in time.
    `writers` names the node that writes each rank's shard. Key ``commands/write-snapshot``.
    """

    snapshot: SnapshotId
    writers: tuple[int, ...]
    folder: str


class WarmSpares(msgspec.Struct, frozen=True, tag="WarmSpares", array_like=True):
    """The order that idle workers warm up, so that they can join quickly later.

    It applies while plan `generation` runs. Each of the `members` answers with `WarmedUp` within
    `seconds`. Key ``commands/warm-up``.
    """

    generation: int
    members: tuple[Member, ...]
    seconds: float
    stage: int | None = None
    """The pipeline stage that they will take, if that is known."""


class StorageHolds(msgspec.Struct, frozen=True, tag="StorageHolds", array_like=True):
    """The order that deadlines begin anew, because storage holds up a worker that the job needs.

    It is repeated for as long as that lasts. Key ``commands/storage``.
    """


class ScaleState(msgspec.Struct, frozen=True, tag="ScaleState", array_like=True):
    """The job's requested number of replicas, and the number that it has reached. Key ``scale``."""

    request: str = ""
    """The id of the latest `ScaleRequested`."""
    wanted: int = 0
    """The requested number of replicas. `reason` says why it was requested."""
    reason: str = ""
    replicas: int = 0
    """The number of replicas that the job reached most recently."""
    generation: int = 0
    """The recovery generation in which the job reached `replicas`, or 0 if that was before the
    request.
    """
    free: tuple[int, ...] = ()
    """The nodes that the job did not need with `replicas` replicas."""
    refused: str = ""
    """The reason why the latest scaling request was rejected, if it was."""
    returns_in: int = 0
    """The recovery generation that returns to `replicas`, if the job could not train at another
    size.
    """


class FaultFiredNotice(msgspec.Struct, frozen=True, tag="Struck", array_like=True):
    """An agent's notice to all agents and workers that an injected fault has fired.

    The notice precedes the failure that the fault causes, so every process has it before the next
    plan arrives. `everywhere` means that the fault fired in an earlier run from which the job
    resumes, and must not fire again on any worker. Key ``commands/struck/<fault>``.
    """

    fault: int
    everywhere: bool = False


FIRST_INJECTED = 10_001
"""The id of the first fault that is injected into a running job."""


class NewFault(msgspec.Struct, frozen=True, tag="NewFault", array_like=True):
    """A fault to inject into the running job, given as an `entry` of a faults file.

    All agents and workers receive this message. Key ``commands/inject/<fault>``.
    """

    fault: int
    entry: str
    user: str = ""
