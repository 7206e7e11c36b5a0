"""The two checkpoint tiers: the shared location and the nodes' disks. This module is pure.

Each tier tracks its own saves (`elastic.controller.saves`). A checkpoint on the nodes' disks is
usable only while live agents have all of its shards.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain

from everstep.elastic.checkpoint.manifest import (
    INITIAL,
    CheckpointId,
    Tier,
    newest_first,
)
from everstep.elastic.checkpoint.node_local import LocalCheckpoint, complete_checkpoints
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.membership import Membership
from everstep.elastic.controller.saves import SaveTracker
from everstep.elastic.protocol.journal.checkpoints import CheckpointRefusedEntry
from everstep.elastic.protocol.messages import (
    CheckpointRefused,
    Finalized,
    SaveFailed,
    SaveSkipped,
    ShardWritten,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member

NO_NEW_START = (
    "a run that has saved does not return to its initial weights, so bring a checkpoint back, or "
    "start a new run in other directories"
)


class Tiers(dict[Tier, SaveTracker]):
    """The checkpoint saves of a job, by storage tier (shared or node-local).

    `members` is the registry of the job's nodes, which lists the checkpoints on their local disks.
    """

    def __init__(
        self,
        shared: SaveTracker,
        settings: CheckpointConfig,
        workers: int,
        members: Membership,
        now: float,
    ) -> None:
        self[Tier.SHARED] = shared
        self[Tier.LOCAL] = SaveTracker(settings.of_local_tier(), workers, now, Tier.LOCAL)
        self._members = members
        self._ignored = settings.ignore
        # The latest generations that are known to have saved, and to have started at step 0.
        self._saved_in = -1
        self._started_in = 0

    @property
    def has_saved(self) -> bool:
        """Whether the run has saved a checkpoint, even one that is damaged or gone by now."""
        return self._saved_in >= self._started_in or any(saves.newest for saves in self.values())

    def record_saved(self, checkpoint: CheckpointId) -> None:
        """Record that a checkpoint once existed, unless the user has told the job to ignore it."""
        if checkpoint.folder not in self._ignored:
            self._saved_in = max(self._saved_in, checkpoint.generation)

    def newest(self) -> CheckpointId | None:
        """Return the latest known checkpoint of either tier, or `INITIAL` if there is none.

        Returns None if the job saves nothing or the location has not been listed.
        """
        if not self[Tier.SHARED].is_on or not self[Tier.SHARED].is_listed:
            return None
        found = (self[Tier.SHARED].newest, self.newest_on_disks())
        return next(iter(newest_first(saved for saved in found if saved is not None)), INITIAL)

    def newest_on_disks(self) -> CheckpointId | None:
        """Return the latest checkpoint that is complete on the disks of the live nodes."""
        saves = self[Tier.LOCAL]
        return saves.newest_among(complete_checkpoints(self.parts())) if saves.is_on else None

    def next_sample(self, checkpoint: CheckpointId | None) -> int | None:
        """Return the index of the first sample to train on after `checkpoint`, if recorded.

        The index has the same meaning as `OwnLoopPlan.first_sample`.
        """
        known = (saves.next_samples.get(checkpoint or INITIAL) for saves in self.values())
        on_disks = (part.next_sample for part in self.parts() if part.checkpoint == checkpoint)
        return next((sample for sample in chain(known, on_disks) if sample is not None), None)

    def parts(self) -> tuple[LocalCheckpoint, ...]:
        """Return the node-local checkpoints of all nodes."""
        return tuple(chain.from_iterable(self._members.parts.values()))

    def discard_steps(self, generation: int, step: int) -> None:
        """Invalidate the checkpoints of `step` and later steps, after a rollback.

        `generation` is the number of the recovery that rolled back. Checkpoints saved since that
        recovery stay valid.
        """
        if step == 0:
            self._started_in = max(self._started_in, generation)
        for saves in self.values():
            saves.discard_steps(generation, step)

    def exclude(self, refused: CheckpointRefused) -> list[Effect]:
        """Never roll back to a checkpoint that a worker has found damaged."""
        if not refused.is_damaged or not self[refused.tier].exclude(refused.checkpoint):
            return []
        self.record_saved(refused.checkpoint)
        step, generation = refused.checkpoint
        return [
            CheckpointRefusedEntry(
                step=step,
                generation=generation,
                tier=refused.tier,
                member=str(refused.member),
                reason=refused.reason,
            )
        ]

    def follow(self, plans: Mapping[int, Plan], placed: frozenset[Member]) -> None:
        """Record the latest of `plans`, and the workers (`placed`) that now write checkpoints."""
        for saves in self.values():
            saves.follow(plans, placed)

    def record(
        self, report: ShardWritten | Finalized | SaveFailed | SaveSkipped, now: float
    ) -> list[Effect]:
        """Pass a worker's report about a checkpoint to the tracker of shared or node-local saves.

        The tracker is also told whether a save of the other kind is in progress.
        """
        is_busy = any(saves.is_under_way for tier, saves in self.items() if tier != report.tier)
        return self[report.tier].record(report, now, other_tier_is_busy=is_busy)
