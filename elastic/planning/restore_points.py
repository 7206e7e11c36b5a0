"""The training states that new ranks can load, and the choice among them. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.protocol.plan import StateSource
from everstep.elastic.protocol.snapshots import HeldSnapshot, SnapshotId

Holders = tuple[tuple[int, ...], ...]
"""The nodes that hold each rank's shard of a snapshot."""


@dataclass(frozen=True, slots=True)
class RestorePoint:
    """A training state after `step` that new ranks can load.

    The state is a `snapshot`, either in the memory of the nodes in `holders` or in the directory
    `folder`, or it is a `checkpoint`. With neither, the ranks start as the script's flags say.
    """

    step: int
    snapshot: SnapshotId | None = None
    holders: Holders = ()
    folder: str = ""
    checkpoint: CheckpointId | None = None

    @property
    def is_on_disk(self) -> bool:
        """Whether this training state is in the job's --save directory."""
        return bool(self.folder) or self.checkpoint is not None

    @property
    def lacks_backup(self) -> bool:
        """Whether this training state is in memory, and has a shard that is on only one node."""
        return any(len(nodes) == 1 for nodes in self.holders)

    @property
    def source(self) -> StateSource:
        """The origin of this training state, as a plan's `state_source` records it."""
        if self.checkpoint is not None:
            return StateSource.CHECKPOINT
        return StateSource.INITIALIZE if self.snapshot is None else StateSource.PEERS

    def __str__(self) -> str:
        if self.checkpoint is not None:
            return f"Megatron's checkpoint of iteration {self.step + 1}"
        if self.snapshot is None:
            if self.step >= 0:
                # Another job may save into --load until the ranks read it.
                return "the checkpoint that the script's flags select"
            return "the initial state that the script's flags specify"
        return f"the snapshot of iteration {self.step + 1} in {self.folder or 'host memory'}"


def states_in_memory(memory: Mapping[int, Iterable[HeldSnapshot]]) -> list[RestorePoint]:
    """Return the in-memory snapshots for which every rank's shard is on at least one node."""
    shares: dict[SnapshotId, list[list[int]]] = {}
    for node, snapshots in sorted(memory.items()):
        for held in snapshots:
            if held.snapshot not in shares:
                shares[held.snapshot] = [[] for _ in range(held.world_size)]
            for rank in held.ranks:
                shares[held.snapshot][rank].append(node)
    return [
        RestorePoint(snapshot.step, snapshot, tuple(map(tuple, holders)))
        for snapshot, holders in shares.items()
        if all(holders)
    ]


def last_committed(reported: int, states: Iterable[RestorePoint]) -> int:
    """Return the last committed step. A checkpoint commits its own before the ranks report that."""
    return max([reported, *(it.step for it in states if it.is_on_disk)])


def newest_state(states: Iterable[RestorePoint]) -> RestorePoint | None:
    """Return the snapshot or checkpoint that has the most training steps.

    Ties go first to a snapshot in memory, which loads fastest, and then to a checkpoint.
    """
    return max(
        states,
        key=lambda s: (s.step, bool(s.holders), s.checkpoint is not None, s.snapshot or ()),
        default=None,
    )


def fallback_for(
    state: RestorePoint, states: Iterable[RestorePoint], committed: int
) -> RestorePoint | None:
    """Choose an older in-memory snapshot to keep as a fallback while the ranks restart, or None.

    The snapshot that the ranks load may not have been copied to the backup (buddy) nodes yet.
    Without a fallback, losing one node during the restart would then lose steps that were already
    safe on two nodes. `committed` is the last such step. The fallback is kept until the new ranks
    commit a snapshot.
    """
    if not state.lacks_backup:
        return None
    older = [s for s in states if s.holders and s != state and s.step >= committed]

    def safety(candidate: RestorePoint) -> tuple[bool, int, float, int]:
        # If a later generation had committed a snapshot, those of earlier ones would be gone.
        assert candidate.snapshot is not None
        share = _copied_fraction(candidate)
        return share == 1.0, -candidate.snapshot.generation, share, candidate.step

    return max(older, key=safety, default=None)


def _copied_fraction(state: RestorePoint) -> float:
    """Return the fraction of a snapshot's ranks whose shards are on two nodes."""
    return sum(len(nodes) > 1 for nodes in state.holders) / len(state.holders)
