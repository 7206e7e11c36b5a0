"""The messages that tell agents and workers what to do. The controller writes most of them."""

from __future__ import annotations

import msgspec

from everstep.elastic.checkpoint.manifest import CheckpointId, PendingRerunRecord, Tier
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.protocol.topology import Member
from everstep.health.events import FaultKind
from everstep.ntp.layout.ranges import Range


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
