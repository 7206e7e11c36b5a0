"""The batch size of each step, under train.batch_tolerance.

A plan has two sizes that its replicas can share without waiting for each other, one below the
global batch and one above it. Smaller steps defer samples until these suffice for a larger step,
which catches up. The choice follows from Megatron's consumed samples, so it needs no state.

A step that is repeated to check a recovery, or to find the cause of a NaN, must have the samples of
its first attempt. So that step, and those that lead to it, keep the sizes of the previous plan.

Steps catch up to a multiple of the global batch, so a run whose batch size has changed takes up to
one batch more than it otherwise would. One that returns to the exact batch may stay behind by less
than the difference of the two sizes, which does not add up over failures. After a rollback, a step
may get other samples than before.

The larger size fills the time in which some full replicas would wait for others, so a job with only
one of them may gain nothing. Evaluations and the smaller batches of a ramp defer nothing.
"""

from __future__ import annotations

from typing import NamedTuple

from everstep.elastic.protocol.snapshots import RankSetup


class TwoSizes(NamedTuple):
    """The microbatches by which steps fall short of the global batch, or exceed it."""

    deferred: int = 0
    caught_up: int = 0

    def change(self, lag: int, later_steps: int) -> int:
        """Return what a step adds to the global batch, if earlier ones have deferred `lag`."""
        if lag >= self.caught_up:
            return self.caught_up
        can_catch_up_later = lag + self.deferred <= later_steps * self.caught_up
        return -self.deferred if can_catch_up_later else lag


class Deferral(NamedTuple):
    """The batch sizes of a plan's steps."""

    usual: TwoSizes = TwoSizes()
    before: tuple[tuple[int, TwoSizes], ...] = ()
    """The exceptions in order, each with its last step."""

    @classmethod
    def of(cls, plan: RankSetup) -> Deferral:
        """Return what a plan defers."""
        before = tuple((last, TwoSizes(*sizes)) for last, *sizes in plan.deferred_before)
        return cls(TwoSizes(plan.deferred, plan.caught_up), before)

    @property
    def is_exact(self) -> bool:
        """Whether every step has exactly the global batch."""
        return not (self.usual.deferred or self.before)

    def at(self, step: int) -> TwoSizes:
        """Return the sizes that a step chooses from."""
        return next((sizes for last, sizes in self.before if step <= last), self.usual)

    def repeating(self, earlier: Deferral, first: int, last: int) -> Deferral:
        """Give the steps from `first` to `last` the batches that they had in an `earlier` plan."""
        ends = [*(end for end, _ in earlier.before if end < last), last]
        before = tuple((end, earlier.at(end)) for end in ends if end >= first)
        differs = any(sizes != self.usual for _, sizes in before)
        return self._replace(before=before if differs else ())
