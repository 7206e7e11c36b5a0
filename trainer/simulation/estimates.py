"""Estimates of a large job's layouts, from the counts of TP groups that lost GPUs. Pure.

The real planner needs a tenth of a second for 100,000 GPUs, and a year has 35,000 failures and
repairs. The estimates follow the planner's main rules and use its models of throughput and memory.
They ignore effects that matter to only a few replicas. `everstep simulate --verify` prints their
error.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from functools import cache, lru_cache, partial
from math import ceil

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron.full_replicas import fewest_replicas, rules_of
from everstep.elastic.planning.megatron.guest_sizes import best_first, fitting_sizes, price
from everstep.elastic.planning.megatron.memory import whole_memory_problem
from everstep.elastic.planning.megatron.step import plan_step
from everstep.elastic.planning.megatron_model import GuestSize
from everstep.trainer.own_loop.planning.batch_split import best_step
from everstep.trainer.own_loop.planning.memory import memory_fit, overfull_ep_groups
from everstep.trainer.own_loop.planning.throughput import ReplicaKind, throughput_model
from everstep.trainer.simulation.layouts import Layout, Layouts, megatron_layout, own_loop_layout
from everstep.trainer.simulation.scenario import Scenario


class EverstepEstimate:
    """An estimate of the replicas' TP degrees and throughput after failures, on everstep's loop.

    A replica's TP degree is the GPU count of its smallest pipeline stage. Spare nodes replace only
    TP groups that have lost all their GPUs. When the spares run out, replicas are dropped, and
    their healthy TP groups replace the lost ones.
    """

    def __init__(self, scenario: Scenario, shape: JobShape) -> None:
        self._shape = shape
        self.block = shape.tensor
        self._healthy_gpus = scenario.gpus
        self._best = _EverstepChoice(shape).best
        memory = memory_fit(shape)
        lowest_that_fits = next(filter(memory.fits, range(1, shape.tensor + 1)))
        self._lowest = max(scenario.lowest_degree, lowest_that_fits)
        # Whether workers can change replicas, which requires holding two states at once.
        self._moves = not shape.ep_groups and memory.fits_both(shape.tensor, shape.tensor)
        self._empty_groups = -(scenario.spares // shape.tensor)  # negative while spares are left
        self._reduced: dict[int, dict[int, int]] = {}  # by replica and stage, the GPUs left
        # For each TP degree: the replicas at or below it, and each stage's groups at or below it.
        self._replicas = [0] * shape.tensor
        self._groups = [[0] * shape.stages for _ in range(shape.tensor)]

    def note(self, block: int, before: int, after: int) -> None:
        """Record a change in the number of healthy GPUs in a TP group."""
        replica, stage, _ = rank_of(self._shape, block * self.block)
        self._healthy_gpus += after - before
        is_spare = replica >= self._shape.replicas
        needed = self.block if is_spare else self._lowest
        self._empty_groups += (after < needed) - (before < needed)
        if not is_spare:
            self._count(groups := self._reduced.setdefault(replica, {}), -1)
            groups.pop(stage, None)
            if self._lowest <= after < self.block:
                groups[stage] = after
            self._count(groups, +1)

    def _count(self, groups: dict[int, int], sign: int) -> None:
        for degree in range(min(groups.values(), default=self.block), self.block):
            self._replicas[degree] += sign
            for stage, gpus in groups.items():
                if gpus <= degree:
                    self._groups[degree][stage] += sign

    def layouts(self) -> Layouts:
        """Return the current layouts, before and after moving the lost GPUs into fewer replicas.

        This consolidation puts the TP group of each stage that has the fewest GPUs into one
        replica, the group with the second fewest into the next, and so on.
        """
        shape = self._shape
        empty = max(0, self._empty_groups)
        dropped = min(shape.replicas, ceil(empty / shape.stages))
        left_over = -empty % shape.stages
        # The healthy groups that are left over are split, to make one more replica of a low degree.
        splits = left_over and (self._moves or empty == 1)
        split = shape.tensor // ceil(shape.stages / left_over) if splits else 0
        slots = self._healthy_gpus // shape.stages if shape.rules.tensor_across_nodes else 0
        best = partial(self._best, dropped, split if split >= self._lowest else 0, slots)
        first = best(tuple(self._replicas))
        if not self._moves:
            return Layouts(first, first)
        final = best(tuple(map(max, self._groups)))
        gains = (final.throughput - first.throughput) * shape.replicas >= shape.rules.least_gain
        return Layouts(first, final if gains else first)


def rank_of(shape: JobShape, gpu: int) -> tuple[int, int, int]:
    """Return the replica, pipeline stage and TP rank of a GPU on everstep's loop."""
    packed = shape.ep_groups.size if shape.ep_groups and shape.rules.packs_ep_groups else 1
    ep_group, group = divmod(gpu // shape.tensor, packed * shape.stages)
    return ep_group * packed + group % packed, group // packed, gpu % shape.tensor


@lru_cache(maxsize=4)
class _EverstepChoice:
    """A cached search for the fastest layout on everstep's loop, shared by all random seeds."""

    def __init__(self, shape: JobShape) -> None:
        self._shape = shape
        self._model = throughput_model(shape, {})
        self.best = cache(self._best)

    def _best(self, dropped: int, split: int, slots: int, at_most: tuple[int, ...]) -> Layout:
        """Return the fastest layout, given the TP degrees that the failures leave the replicas.

        - `dropped` is the number of dropped replicas.
        - `split`, unless it is 0, is a TP degree at which one of the dropped replicas can still
          run.
        - `at_most[d]` is the number of remaining replicas whose TP degree is `d` or less.
        - `slots` is the highest sum of TP degrees that the healthy GPUs allow, if TP groups may
          span nodes.
        """
        shape = self._shape
        replicas = Counter[int]()
        left = self._shape.replicas - dropped
        for degree, count in enumerate((*at_most, left)):
            replicas[degree] = min(count, left) - replicas.total()
        replicas[0] = dropped
        if split:
            replicas.update({0: -1, split: 1})
        free = slots - sum(degree * count for degree, count in replicas.items())
        for degree in reversed(range(shape.tensor)):
            completed = min(replicas[degree], max(0, free) // (shape.tensor - degree))
            replicas.update({degree: -completed, shape.tensor: completed})
            free -= completed * (shape.tensor - degree)
        # The job may be faster without its slowest replicas.
        options = [
            Counter({degree: n for degree, n in replicas.items() if n and degree >= lowest})
            for lowest in range(1, shape.tensor + 1)
            if replicas[lowest]
        ]
        layouts = (own_loop_layout(shape, option, self._throughput(option)) for option in options)
        return max(layouts, key=lambda layout: layout.throughput, default=Layout())

    def _throughput(self, replicas: Counter[int]) -> float:
        shape = self._shape
        model = self._model
        if (ep_groups := shape.ep_groups) is None:
            return model.throughput({ReplicaKind(d): count for d, count in replicas.items()})
        # The reduced-TP and dropped replicas are spread evenly over the EP or CP groups.
        count = shape.replicas // ep_groups.size
        damaged = [degree for degree in replicas.elements() if degree < shape.tensor]
        damaged += [0] * (shape.replicas - replicas.total())
        alike = Counter(tuple(damaged[n::count]) for n in range(min(count, len(damaged))))
        alike[()] = count - alike.total()
        costs = Counter[float]()
        for degrees, number in (+alike).items():
            ep_group = dict(enumerate(degrees + (shape.tensor,) * (ep_groups.size - len(degrees))))
            kinds = [model.kind(replica, degree) for replica, degree in ep_group.items() if degree]
            for cost in model.costs_in_order(() if overfull_ep_groups(shape, ep_group) else kinds):
                costs[cost] += number
        fewest = shape.fewest_samples(sum(degree * n for degree, n in replicas.items()))
        step = best_step(fewest, shape.global_batch_size, costs, model.pipeline)
        return step.rate / model.full_rate if step else 0.0


class MegatronEstimate:
    """An estimate of the replicas' TP degrees and throughput after failures, on Megatron's loop.

    Every plan regroups all healthy GPUs into as many replicas at full TP as possible, and forms
    reduced-TP replicas from the rest. A TP group takes its GPUs from one NVLink domain.
    """

    def __init__(self, scenario: Scenario, shape: JobShape) -> None:
        self._choice = _MegatronChoice(shape, scenario.lowest_degree, scenario.linked)
        by_host = rules_of(shape).neighbors_share_host and scenario.linked <= scenario.host
        self.block = scenario.host if by_host else scenario.domain
        whole, rest = divmod(scenario.gpus, self.block)
        self._domains = [0] * self.block + [whole]  # how many have each number of healthy GPUs
        self._domains[rest] += 1

    def note(self, block: int, before: int, after: int) -> None:
        """Record a change in the number of healthy GPUs in a NVLink domain."""
        self._domains[before] -= 1
        self._domains[after] += 1

    def layouts(self) -> Layouts:
        """Estimate the job's layout after the failures so far.

        The result has the same layout twice, as the immediate and as the final one, because
        Megatron's loop needs only one plan after a failure.
        """
        return self._choice.layouts(tuple(self._domains))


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
class _MegatronChoice:
    """A cached choice of the reduced-TP replicas on Megatron's loop, shared by all random seeds."""

    def __init__(self, shape: JobShape, lowest_degree: int, linked: int) -> None:
        fitting = [
            [it for it in each if it.degree >= lowest_degree] for each in fitting_sizes(shape)
        ]
        self._sizes = cache(lambda whole: [best_first(shape, whole, sizes) for sizes in fitting])
        self._shape = shape
        self._linked = linked
        self._fastest = cache(self._best)
        self.layouts = lru_cache(maxsize=2**14)(self._layouts)

    def _layouts(self, counts: tuple[int, ...]) -> Layouts:
        """Return the layout if `counts[n]` domains have `n` healthy GPUs."""
        shape = self._shape
        domains = +Counter(dict(enumerate(counts)))
        together = rules_of(shape).replicas_together
        blocks = together * shape.stages * shape.tensor // self._linked
        whole = _take(domains, self._linked, blocks, shape.replicas // together)
        if shape.rules.tensor_across_nodes:
            domains = Counter([sum(gpus * count for gpus, count in domains.items())])
        vacant = shape.replicas // together - whole
        options = [self._fastest(whole * together, ())]
        for sizes in self._sizes(whole * together) if vacant and whole else ():
            free = domains.copy()
            left = vacant
            guests = []
            for size in sizes:
                if count := _take(free, size.degree, size.replicas * size.stages, left):
                    guests.append((size, count))
                    left -= count
            options.append(self._fastest(whole * together, tuple(guests)))
        return Layouts(layout := max(options, key=self._worth), layout)

    def _worth(self, layout: Layout) -> float:
        if rules_of(self._shape).keeps_every_guest:
            return layout.gpus
        return layout.throughput - price(self._shape, [*Counter(dict(layout.guests)).elements()])

    def _best(self, whole: int, possible: tuple[tuple[GuestSize, int], ...]) -> Layout:
        """Return the fastest layout, using no more guests than that speed needs."""
        shape = self._shape
        guests = [size for size, count in possible for _ in range(count)]
        if whole < fewest_replicas(shape) or whole_memory_problem(shape, whole):
            return Layout()
        numbers = range(1, len(guests) + 1)
        count = bisect_right(numbers, "", key=lambda n: whole_memory_problem(shape, whole, n))
        throughput = cache(lambda number: plan_step(shape, whole, guests[:number]).throughput)
        if count and not rules_of(shape).keeps_every_guest:
            count = bisect_left(range(count), throughput(count), key=throughput)
        return megatron_layout(shape, whole, guests[:count], throughput(count))
