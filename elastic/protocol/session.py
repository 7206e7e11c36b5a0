"""How far a worker on the frozen loop has got in its step, which it reports when it stops."""

from __future__ import annotations

from dataclasses import dataclass

from everstep.ntp.layout.geometry import SlotRef


@dataclass(frozen=True, slots=True)
class StepProgress:
    """A surviving worker's report of its progress in the current step and of its shards' layout."""

    slot: SlotRef
    committed: int
    begun: int
    """The latest step that the worker started, or -1."""
    prepared: int
    """The latest step whose reduced gradients the worker held, or -1."""
    voted: int
    """The step whose commit vote (final all-reduce) gave the result `vote`, or -1."""
    vote: tuple[float, ...] | None
    layout_generation: int
    """The recovery generation whose parallel layout the worker's shards have, or 0."""
    pending_generation: int
    """The recovery generation for which the worker has received new shards, but not yet passed the
    barrier that ends resharding, or 0."""
    kept: int = 0
    """The recovery generation that computed the worker's reusable gradients for the step after
    `committed`, or 0."""

    @property
    def newest_layout(self) -> int:
        """The number of the latest plan whose shards this worker has received."""
        return max(self.layout_generation, self.pending_generation)
