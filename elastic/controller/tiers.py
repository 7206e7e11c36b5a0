"""The two tiers of checkpoints together: in the shared location, and on the nodes' disks.

Pure. Each tier keeps track of its own saves (`elastic.controller.saves`). A checkpoint on the disks
is of use only while the agents of all its parts are there.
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
from everstep.elastic.checkpoint.node_local import LocalCheckpoint, whole_checkpoints
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.membership import Membership
from everstep.elastic.controller.saves import Saves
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


class Tiers(dict[Tier, Saves]):
    """The saves of each tier; `members` say what is on their disks."""

    def __init__(
        self, settings: CheckpointConfig, workers: int, members: Membership, now: float
    ) -> None:
        self[Tier.SHARED] = Saves(settings, workers, now, Tier.SHARED)
        self[Tier.LOCAL] = Saves(settings.of_local_tier(), workers, now, Tier.LOCAL)
        self._members = members

    def newest(self) -> CheckpointId | None:
        """What the job can go back to, as far as is known. The start is the last resort."""
        if not self[Tier.SHARED].is_on or not self[Tier.SHARED].is_listed:
            return None
        found = (self[Tier.SHARED].newest, self.newest_on_disks())
        return next(iter(newest_first(each for each in found if each is not None)), INITIAL)

    def newest_on_disks(self) -> CheckpointId | None:
        """The newest checkpoint that the nodes have on their disks, as far as they are there."""
        saves = self[Tier.LOCAL]
        return saves.newest_among(whole_checkpoints(self.parts())) if saves.is_on else None

    def next_sample(self, checkpoint: CheckpointId | None) -> int | None:
        """The first sample behind a checkpoint, as a plan has it."""
        known = (saves.next_samples.get(checkpoint or INITIAL) for saves in self.values())
        on_disks = (part.next_sample for part in self.parts() if part.checkpoint == checkpoint)
        return next((each for each in chain(known, on_disks) if each is not None), None)

    def parts(self) -> tuple[LocalCheckpoint, ...]:
        """All that the nodes have on their disks."""
        return tuple(chain.from_iterable(self._members.parts.values()))

    def discard_steps(self, generation: int, step: int) -> None:
        """`generation` takes `step` and all after it again."""
        for saves in self.values():
            saves.discard_steps(generation, step)

    def exclude(self, refused: CheckpointRefused) -> list[Effect]:
        """Do not go back to a checkpoint that a worker refused."""
        if not self[refused.tier].exclude(refused.checkpoint):
            return []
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
        """From now on the workers that the newest of `plans` has `placed` write the shares."""
        for saves in self.values():
            saves.follow(plans, placed)

    def record(
        self, report: ShardWritten | Finalized | SaveFailed | SaveSkipped, now: float
    ) -> list[Effect]:
        """Pass a worker's report to its tier, which may have had to wait for the other one."""
        beside = any(saves.is_under_way for tier, saves in self.items() if tier != report.tier)
        return self[report.tier].record(report, now, beside_others=beside)
