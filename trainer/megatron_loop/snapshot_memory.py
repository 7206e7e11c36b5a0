"""Decides whether a rank's node has the host memory for snapshots, and for older ones too."""

from __future__ import annotations

from typing import Final

from everstep.elastic.snapshots import host_memory
from everstep.elastic.snapshots.commits import MOST_SLOTS
from everstep.trainer.megatron_loop import pinned_buffers
from everstep.trainer.megatron_loop.assignment import Assignment

LATE_STEPS: Final = 2
"""The number of steps by which the detection of a spike may lag behind its first step."""


class HostMemoryShort(RuntimeError):
    """Raised when the node has too little host memory for the snapshots of its ranks."""


class SnapshotMemory:
    """The host memory that the snapshots of one plan take on this rank's node."""

    def __init__(self, assignment: Assignment) -> None:
        self._config, self._node = assignment.config, assignment.node
        self._ranks = sum(member.device.node == self._node for member in assignment.world)
        self._has_buddy = bool(assignment.snapshots.buddies)
        self._has_warned = False

    @property
    def older_every(self) -> int:
        """The number of steps that a rollback must reach back, or 0 if the job makes none."""
        rerun = self._config.rerun
        reach = rerun.rollback_steps + self._config.spike.patience + LATE_STEPS
        return reach if rerun.on_correct_result == "rollback" else 0

    def check(self, bytes_per_rank: int) -> None:
        """Raise HostMemoryShort unless the snapshots fit. None may have been taken yet."""
        if problem := host_memory.problem(bytes_per_rank, self._ranks, self._has_buddy):
            raise HostMemoryShort(problem)

    def fits_older(self, bytes_per_rank: int) -> bool:
        """Return whether older snapshots fit too, and print a warning the first time they don't."""
        missing = (MOST_SLOTS - pinned_buffers.OF_PROCESS.count) * (2 if self._has_buddy else 1)
        # Megatron needs another copy of the state in host memory while it saves a checkpoint.
        needed = (missing + 1) * bytes_per_rank * self._ranks
        fits = host_memory.shortage(needed) is None
        if not (fits or self._has_warned):
            self._has_warned = True
            print(
                f"everstep: WARNING: A rollback will load a checkpoint, because node {self._node} "
                f"lacks {needed / 2**30:,.1f} GiB of free host memory for older snapshots."
            )
        return fits
