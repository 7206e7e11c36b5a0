"""What the runtime inside a worker asks of the thing that is trained."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.protocol.messages import Finalize, StepMetrics
from everstep.elastic.protocol.plan import Plan
from everstep.ntp.layout.groups import Coordinate


@dataclass(frozen=True, slots=True)
class StepOutcome:
    """A committed step as the trainer describes it; the other fields are those of `StepDone`."""

    figures: StepMetrics
    sharded_digest: int | None
    replicated_digest: int | None
    difference: float | None = None
    data_seconds: float = 0.0
    expert_digests: tuple[int, ...] = ()
    printed: str = ""
    peak_memory_bytes: int | None = None


class CheckpointUnusable(Exception):
    """The checkpoint that a plan goes back to cannot be used; the message says what is wrong."""


class Trainable(Protocol):
    """What the runtime asks of the thing that is trained."""

    def apply(self, step: int, vote: tuple[float, ...]) -> None:
        """Update parameters from the reduced gradients held for `step`, with its vote."""

    def describe(self, step: int, vote: tuple[float, ...]) -> StepOutcome:
        """Describe `step`, which was just applied."""

    def reshard(self, plan: Plan, place: Coordinate) -> None:
        """Receive the shards of `plan` beside the present ones, which stay valid.

        Raises CheckpointUnusable where they come from a checkpoint that cannot be used.
        """

    def donate(self, plan: Plan, place: Coordinate) -> None:
        """Send what others need of the shards held at `place`, which `plan` does not fill."""

    def promote(self) -> None:
        """Switch to the shards received last."""

    def discard(self) -> None:
        """Forget the shards received last, if any."""

    def release(self) -> None:
        """Forget all shards: others go on without this worker."""

    def save(self, checkpoint: CheckpointId, tiers: frozenset[Tier]) -> None:
        """Write this slot's share of `checkpoint`, of the present shards, which is due for `tiers`.

        Returns before it is written, and reports that by itself. No trouble is raised.
        """

    def drop_save(self) -> None:
        """Give up what `save` has begun, if anything. When this returns, shards may change."""

    def finalize(self, plan: Plan, finalize: Finalize) -> None:
        """Make the checkpoint complete that was saved under `plan`. Another thread may call this at
        any time; returns at once."""
