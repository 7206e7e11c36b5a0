"""How many microbatches each step on Megatron's loop leaves to the next (train.batch_tolerance).

A plan defers the same number in all steps, with one exception. A step that is repeated to check a
recovery, or to find the cause of a NaN, must have the samples of its first attempt. So that step,
and those that lead to it, keep the batches that they had under the previous plan.
"""

from __future__ import annotations

from typing import NamedTuple

from everstep.elastic.protocol.snapshots import SnapshotPlan


class Deferral(NamedTuple):
    """The microbatches by which a plan's steps fall short of the job's largest global batch."""

    usual: int = 0
    before: tuple[tuple[int, int], ...] = ()
    """The exceptions in order, each with its last step and its number of microbatches."""

    @classmethod
    def of(cls, plan: SnapshotPlan) -> Deferral:
        """Return what a plan defers."""
        return cls(plan.deferred, plan.deferred_before)

    @property
    def is_exact(self) -> bool:
        """Whether every step has its whole batch."""
        return not (self.usual or self.before)

    def at(self, step: int) -> int:
        """Return the number of microbatches that a step defers."""
        return next((count for last, count in self.before if step <= last), self.usual)

    def repeating(self, earlier: Deferral, first: int, last: int) -> Deferral:
        """Give the steps from `first` to `last` the batches that they had in an `earlier` plan."""
        ends = [*(end for end, _ in earlier.before if end < last), last]
        before = tuple((end, earlier.at(end)) for end in ends if end >= first)
        differs = any(count != self.usual for _, count in before)
        return self._replace(before=before if differs else ())
