"""What agents, controller and workers tell each other about snapshots of the training state.

Pure. Under Megatron's own loop no process survives a failure. Instead, each rank copies its share
of the state after every step into memory that its agent owns, and the agent copies that to a buddy
node (`elastic.snapshots`). A plan says which snapshot the new processes load, and where it is.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from everstep.elastic.protocol.updates import Update


class SnapshotId(NamedTuple):
    """The state after `step`, as the ranks of `generation` divided it. Newer ones are greater."""

    generation: int
    step: int

    @property
    def folder(self) -> str:
        """The name of its folder, if agents write it to disk."""
        return f"snapshot-{self.step:09}-g{self.generation}"

    def folder_in(self, save: str) -> str:
        """The path of that folder, in a job with this --save."""
        return f"{save.rstrip('/')}/everstep/{self.folder}"


class HeldSnapshot(msgspec.Struct, frozen=True, array_like=True):
    """The `ranks` whose shares of a snapshot a node has whole, of `world_size` in all."""

    snapshot: SnapshotId
    world_size: int
    ranks: tuple[int, ...]


class Guest(msgspec.Struct, frozen=True, array_like=True):
    """What is left of replicas that belong together, such as an expert-parallel group.

    Its `replicas` all have the same tensor-parallel degree. They are a Megatron world of their own,
    without an optimizer, and each runs so many `microbatches` of the job's largest global batch.
    """

    replicas: tuple[int, ...]
    microbatches: int


class SnapshotPlan(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """What a plan says beyond placement, where the workers run Megatron's own loop."""

    servers: dict[int, str]
    """host:port of the snapshot memory of each node that has ranks, or is among the `holders`."""
    buddies: dict[int, int]
    """The node that gets the second copy of each node's snapshots. Empty with a single node."""
    restore: SnapshotId | None = None
    """The snapshot to load. None: the plan's checkpoint, or else what the script's flags say."""
    holders: tuple[tuple[int, ...], ...] = ()
    """For each rank that wrote `restore`, the nodes that have its share."""
    folder: str = ""
    """The folder of `restore`, if it is read from disk. Then there are no `holders`."""
    saves_first: bool = False
    """The job is to end: the ranks save a checkpoint of what they loaded, and train nothing."""
    adjacent_replicas: int = 0
    """Megatron numbers a pipeline stage of so many replicas before their next stage; 0: of all."""
    fallback: SnapshotId | None = None
    """An older snapshot that the agents keep too, as `restore` lacks some of its second copies."""
    guests: tuple[Guest, ...] = ()
    """The replicas outside Megatron's world. They hold no state, and take no snapshots."""
    why_no_guests: str = ""
    """Why damaged replicas are dropped and do not run as guests, as a clause; empty: they may."""
    guest_slowdown: float = 1.0
    """The plan takes guests to need so many times their estimated time, as was measured."""
    full_step_seconds: float = 0.0
    """What a step takes at full strength, by the generations before; 0: it was not measured."""
    update: Update | None = None
    """The newest update that was applied; None: the job has the command that it started with."""
    trial: Update | None = None
    """An update that this generation tries. If it commits no step, the next returns to `update`."""

    @property
    def command(self) -> Update | None:
        """The update that the ranks run."""
        return self.trial or self.update

    @property
    def changed_files(self) -> bytes:
        """How their code differs from the code that the job started with."""
        return self.command.files if self.command else b""
