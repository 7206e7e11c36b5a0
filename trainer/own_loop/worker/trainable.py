"""The interface through which a worker's runtime drives the trainer."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.messages import Finalize, StepMetrics
from everstep.ntp.layout.groups import Coordinate


@dataclass(frozen=True, slots=True)
class StepOutcome:
    """The trainer's results for a committed step. `StepDone` documents the fields."""

    step_metrics: StepMetrics
    sharded_digest: int | None
    replicated_digest: int | None
    difference: float | None = None
    data_seconds: float = 0.0
    expert_digests: tuple[int, ...] = ()
    printed: str = ""
    peak_memory_bytes: int | None = None


class CheckpointUnusable(Exception):
    """The checkpoint that a plan loads is damaged. The message gives the reason."""


class Trainable(Protocol):
    """The operations on the training state that the runtime needs from the trainer."""

    def apply(self, step: int, vote: tuple[float, ...]) -> None:
        """Run the optimizer update of `step` on the reduced gradients.

        `vote` is the result of the step's final all-reduce, which includes the gradient norm and
        the token count.
        """

    def describe(self, step: int, vote: tuple[float, ...]) -> StepOutcome:
        """Return the metrics and the state checksums of `step`, after its optimizer update."""

    def reshard(self, plan: OwnLoopPlan, place: Coordinate) -> None:
        """Receive this rank's weights and optimizer state for the new parallel layout in `plan`.

        The rank's current shards stay valid. Raises CheckpointUnusable if the new shards come from
        a checkpoint that is damaged.
        """

    def donate(self, plan: OwnLoopPlan, place: Coordinate) -> None:
        """Send this rank's shards to the ranks that need them, before this rank stops training.

        `plan` has the new parallel layout, which omits this rank. `place` is this rank's replica,
        pipeline stage and TP rank in the old layout.
        """

    def promote(self) -> None:
        """Switch the model and the optimizer to the new layout, whose shards `reshard` received."""

    def discard(self) -> None:
        """Discard the shards that `reshard` received, if any, and keep the current layout."""

    def release(self) -> None:
        """Free all shards, because the job continues without this worker."""

    def save(self, checkpoint: CheckpointId, tiers: frozenset[Tier]) -> None:
        """Start writing this rank's state as its shard of `checkpoint`, to these storage tiers.

        The call returns before the write finishes, and raises no errors. The implementation reports
        the result itself.
        """

    def drop_save(self) -> None:
        """Abandon any running checkpoint save. The shards may change once this call returns."""

    def finalize(self, plan: OwnLoopPlan, finalize: Finalize) -> None:
        """Write a checkpoint's manifest, the file that marks the checkpoint as complete.

        `plan` has the parallel layout in which the checkpoint was saved. Another thread may call
        this method at any time, and it returns at once.
        """
