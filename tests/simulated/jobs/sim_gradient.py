"""Tracks the samples that a simulated worker's gradient is the sum of."""

from __future__ import annotations

from clock import Clock

from everstep.elastic.protocol.plan import Plan
from everstep.ntp.layout.ranges import Range


class Gradient:
    """The samples that are behind a gradient, by their indices.

    `mixed`: other replicas' may have come into it, so that it is of no use to go on from.
    `goes_on`: the step in flight began with what was kept of it.
    """

    def __init__(self) -> None:
        self.samples: list[int] = []
        self.mixed = self.goes_on = False
        self._under_way: list[int] | None = None

    def begin(self, clock: Clock, plan: Plan, replica: int, step: int, again: bool = False) -> None:
        """A run of a step begins, with what the plan keeps of it or, if it runs `again`, with
        nothing."""
        local_batch = next(each for number, each in plan.local_batches(step) if number == replica)
        local_batch = local_batch.all_fresh if again else local_batch
        self.goes_on = bool(local_batch.kept)
        if local_batch.kept:
            whole = self._under_way is None and not self.mixed
            clock.check(whole, "replica %d goes on from spoiled gradients", replica)
        else:
            self.samples = []
        self.mixed = False
        self._under_way = indices(local_batch.fresh)

    def under(self, plan: Plan, replica: int, stays: bool) -> Gradient:
        """The gradient under a new plan: this one where the state `stays`, or else a new one.

        `stays`: the worker holds state, and keeps its place.
        """
        before = plan.source_layout
        if stays and before and before.replica(replica) == plan.layout.replica(replica):
            return self
        return Gradient()

    def complete(self) -> None:
        """The backward pass of the last microbatch is over."""
        assert self._under_way is not None
        self.samples += self._under_way
        self._under_way = None


def indices(samples: tuple[Range, ...]) -> list[int]:
    """Every sample of these ranges."""
    return [index for part in samples for index in range(part.start, part.stop)]
