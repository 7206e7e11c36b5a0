"""The number of healthy GPUs over time in each block of GPUs, such as a node or TP group. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cache, reduce
from operator import or_
from typing import NamedTuple

from everstep.trainer.tools.simulation.failures import DAY, Failure
from everstep.trainer.tools.simulation.scenario import Scenario


class Change(NamedTuple):
    """A change in the healthy GPUs of a block, such as a node. `failure` is None for a repair."""

    at: float
    block: int
    before: int
    after: int
    failure: Failure | None
    mask: int = 0
    """A bit for each affected GPU of the block."""


class History:
    """The failures of a cluster, which are also those of any smaller one that lacks some spares."""

    def __init__(self, scenario: Scenario, failures: Sequence[Failure]) -> None:
        self._failures = failures
        self._of_all = cache(lambda size: list(changes(scenario, failures, size)))

    def changes(self, scenario: Scenario, size: int) -> list[Change]:
        """Return the changes in the blocks of `size` GPUs that the cluster of `scenario` has."""
        blocks, rest = divmod(scenario.gpus, size)
        if rest:
            return list(changes(scenario, self._failures, size))
        return [change for change in self._of_all(size) if change.block < blocks]


def changes(scenario: Scenario, failures: Sequence[Failure], size: int) -> Iterator[Change]:
    """Yield each change in the number of healthy GPUs in a block of `size` GPUs, in time order.

    A GPU that has already failed is not subtracted again.
    """
    total = scenario.gpus
    end = scenario.days * DAY
    events = [(failure.at, True, failure) for failure in failures if failure.gpu < total]
    events += [(e.at + e.seconds, False, e) for _, _, e in events if e.seconds and e.gpus]
    outages: defaultdict[int, list[int]] = defaultdict(list)  # by block, a bit mask of GPUs each
    for at, fails, failure in sorted(event for event in events if event[0] < end):
        first = failure.gpu
        stop = min(total, failure.gpu + failure.gpus)
        if not failure.gpus:
            yield Change(at, first // size, 0, 0, failure)
            continue
        for block in range(first // size, (stop - 1) // size + 1):
            start = block * size
            masks = outages[block]
            mask = (1 << min(size, stop - start)) - (1 << max(0, first - start))
            if not fails:
                masks.remove(mask)
            already_out = reduce(or_, masks, 0)
            if fails and failure.seconds:
                masks.append(mask)
            mask &= ~already_out
            if affected := mask.bit_count():
                healthy = min(size, total - start) - already_out.bit_count()
                if fails:
                    left = healthy - affected if failure.seconds else healthy
                    yield Change(at, block, healthy, left, failure, mask)
                else:
                    yield Change(at, block, healthy - affected, healthy, None, mask)
