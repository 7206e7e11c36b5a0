"""What Megatron's retention cannot know about the checkpoints in --save. This module is pure.

Under torchrun, a job whose save was interrupted trains up to that iteration again. One that resumes
from a snapshot is already past it, so its next checkpoint is a *substitute*, and is kept for as
long as the lost one would have been. A checkpoint that only everstep has asked for is *extra*, and
displaces none of the script's own. All numbers are iterations.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

import msgspec


class SaveRecord(msgspec.Struct):
    """The roles of a run's checkpoints, as stored beside them."""

    substitutes: dict[int, list[int]] = {}
    """For each substitute, the saves that it replaces."""
    extra: set[int] = set()
    before_extra: int = 0
    """The checkpoint that the tracker would name without the extra ones."""
    unfinished: set[int] = set()
    """The directories that were being written or deleted, and so may be partial."""
    non_persistent: set[int] = set()
    """The saves that the run has begun in a --non-persistent-global-ckpt-dir, and may have left."""
    interrupted: set[int] = set()
    """The directories that an earlier plan left `unfinished`, until the run has saved past them."""

    def begin(self, iteration: int, missing: Collection[int], *, is_extra: bool) -> None:
        """Give a save its role. The script's saves in `missing` are lost or still pending."""
        if earlier := sorted(other for other in missing if other < iteration):
            self.substitutes[iteration] = earlier
        if is_extra:
            self.extra.add(iteration)
        else:
            self.extra.discard(iteration)

    def complete(self, iteration: int) -> list[int]:
        """Record that a checkpoint is written, and return the saves that it replaces."""
        self.interrupted = {other for other in self.interrupted if other > iteration}
        for later in [other for other in self.substitutes if other > iteration]:
            if left := [lost for lost in self.substitutes.pop(later) if lost > iteration]:
                self.substitutes[later] = left
        if iteration in self.substitutes:
            self.extra.discard(iteration)
        return self.substitutes.get(iteration, [])

    def forget(self, iteration: int) -> None:
        """Record that a directory is gone."""
        self.substitutes.pop(iteration, None)
        self.extra.discard(iteration)
        self.unfinished.discard(iteration)

    def displace(self, tracked: int, saved: int) -> int:
        """Return the checkpoint that stops being the script's newest as the tracker moves, or 0."""
        self.complete(saved)
        if tracked not in self.extra and tracked != saved:
            self.before_extra = tracked
        if saved in self.extra:
            return 0
        displaced = self.before_extra
        self.before_extra = 0
        # After a rollback, it may be one that the job has abandoned.
        return displaced if displaced <= tracked else 0

    def is_permanent(self, iteration: int, retain_interval: int | None) -> bool:
        """Return whether --save-retain-interval keeps a checkpoint, or one that it replaces."""
        if not retain_interval:
            return False
        stands_for = iteration, *self.substitutes.get(iteration, ())
        return any(each % retain_interval == 0 for each in stands_for)

    def beyond_most_recent(self, found: Sequence[int], count: int) -> list[int]:
        """Return those of the sorted `found` that precede the script's `count` newest."""
        counted = [each for each in found if each not in self.extra | self.unfinished]
        return [each for each in found if len(counted) >= count and each < counted[-count]]
