"""Estimates of a large job's layouts, from the healthy GPUs in each NVLink domain. Pure.

The real planner needs a tenth of a second for 100,000 GPUs, and a year has 35,000 failures and
repairs. The estimates follow the planner's main rules and use its models of throughput and memory.
They ignore effects that matter to only a few replicas. `everstep simulate --verify` prints their
error.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from functools import cache, lru_cache, partial

from everstep.elastic.planning.costs.guest_sizes import best_first, fitting_sizes, price
from everstep.elastic.planning.costs.memory import whole_memory_problem
from everstep.elastic.planning.costs.step import plan_step
from everstep.elastic.planning.placing.full_replicas import fewest_replicas
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.planning.shape.model_sizes import GuestSize
from everstep.trainer.tools.simulation.layouts import Layout
from everstep.trainer.tools.simulation.scenario import Scenario


class EstimatedLayouts:
    """An estimate of the replicas' TP degrees and throughput after failures.

    Every plan regroups all healthy GPUs into as many replicas at full TP as possible, and forms
    reduced-TP replicas from the rest. A TP group takes its GPUs from one NVLink domain.
    """

    def __init__(self, scenario: Scenario, shape: JobShape) -> None:
        self._choice = _Choice(shape, scenario.linked)
        by_host = shape.megatron.neighbors_share_host and scenario.linked <= scenario.host
        self.block = scenario.host if by_host else scenario.domain
        whole, rest = divmod(scenario.gpus, self.block)
        self._domains = [0] * self.block + [whole]  # how many have each number of healthy GPUs
        self._domains[rest] += 1

    def note(self, block: int, before: int, after: int) -> None:
        """Record a change in the number of healthy GPUs in an NVLink domain."""
        self._domains[before] -= 1
        self._domains[after] += 1

    def layout(self) -> Layout:
        """Estimate the job's layout after the failures so far."""
        return self._choice.layout(tuple(self._domains))


def _take(domains: Counter[int], degree: int, groups_each: int, most: int) -> int:
    """Form up to `most` replicas from the free GPUs in `domains`, and return how many were formed.

    Each replica needs `groups_each` TP groups of `degree` GPUs. `domains` counts the scale-up
    (NVLink) domains by their number of free GPUs, and is updated. The domains with the fewest free
    GPUs are used first.
    """
    made = min(most, sum(gpus // degree * n for gpus, n in domains.items()) // groups_each)
    groups = made * groups_each
    for gpus in sorted(gpus for gpus in domains if gpus >= degree) if made else ():
        emptied = min(domains[gpus], groups // (gpus // degree))
        domains[gpus] -= emptied
        domains[gpus % degree] += emptied
        if (groups := groups - emptied * (gpus // degree)) and domains[gpus]:
            domains[gpus] -= 1
            domains[gpus - groups * degree] += 1
            break
    return made


@lru_cache(maxsize=4)
class _Choice:
    """A cached choice of the reduced-TP replicas, shared by all random seeds."""

    def __init__(self, shape: JobShape, linked: int) -> None:
        fitting = fitting_sizes(shape)
        self._sizes = cache(lambda whole: [best_first(shape, whole, sizes) for sizes in fitting])
        self._smallest = min((size.gpus for sizes in fitting for size in sizes), default=0)
        self._shape = shape
        self._linked = linked
        self._fastest = cache(self._best)
        self._throughput = cache(lambda whole, guests: plan_step(shape, whole, guests).throughput)
        self._memory_problem = cache(partial(whole_memory_problem, shape))
        self.layout = lru_cache(maxsize=2**14)(self._layout)

    def _layout(self, counts: tuple[int, ...]) -> Layout:
        """Return the layout if `counts[n]` domains have `n` healthy GPUs."""
        shape = self._shape
        domains = +Counter(dict(enumerate(counts)))
        together = shape.megatron.replicas_together
        blocks = together * shape.stages * shape.tensor // self._linked
        whole = _take(domains, self._linked, blocks, shape.replicas // together)
        if shape.rules.tensor_across_nodes:
            domains = Counter([sum(gpus * count for gpus, count in domains.items())])
        vacant = shape.replicas // together - whole
        options = [self._fastest(whole * together, ())]
        left_over = sum(gpus * count for gpus, count in domains.items())
        has_room = vacant and whole and left_over >= self._smallest
        for sizes in self._sizes(whole * together) if has_room else ():
            free = domains.copy()
            left = vacant
            guests = []
            for size in sizes:
                if count := _take(free, size.degree, size.replicas * size.stages, left):
                    guests.append((size, count))
                    left -= count
            options.append(self._fastest(whole * together, tuple(guests)))
        return max(options, key=self._worth)

    def _worth(self, layout: Layout) -> float:
        if self._shape.megatron.keeps_every_guest:
            return layout.gpus
        return layout.throughput - price(self._shape, [*Counter(dict(layout.guests)).elements()])

    def _best(self, whole: int, possible: tuple[tuple[GuestSize, int], ...]) -> Layout:
        """Return the fastest layout, using no more guests than that speed needs."""
        shape = self._shape
        guests = tuple(size for size, count in possible for _ in range(count))
        if whole < fewest_replicas(shape) or self._memory_problem(whole):
            return Layout()
        numbers = range(1, len(guests) + 1)
        count = bisect_right(numbers, "", key=partial(self._memory_problem, whole))

        def throughput(number: int) -> float:
            return self._throughput(whole, guests[:number])

        if count and not shape.megatron.keeps_every_guest:
            count = bisect_left(range(count), throughput(count), key=throughput)
        return Layout.of(shape, whole, guests[:count], throughput(count))
