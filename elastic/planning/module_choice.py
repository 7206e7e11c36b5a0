"""How many replicas each module of a MIMO job keeps when GPUs are missing, and on which GPUs.

Pure. For plans, such a job is TP1 x PP1, so that each of its ranks is one "replica" of the plan.
`elastic.planning.module_grids` says which of these belong together.

A module keeps the replicas that its own GPUs can make, so a lost GPU shrinks only its module.
Spares, and what is left of damaged replicas, go to the language model first. Another module
shrinks too only if Megatron's bridge needs that, or if a module would be left without a replica.
The choice depends only on which GPUs are there, so the job grows back to where it was.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain, product
from math import gcd
from typing import Final

from everstep.elastic.planning.full_replicas import Devices, Workers, fewest_replicas, rules_of
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.module_grids import LANGUAGE, Bridge, ModuleGrid, replicas_in
from everstep.elastic.planning.placement import Row
from everstep.elastic.protocol.topology import Assignment
from everstep.health.events import DeviceId
from everstep.ntp.layout.groups import Coordinate

MOST_PASSES: Final = 2
"""An encoder replica keeps the activations of all batches that it runs in a round."""
MOST_READS: Final = 4
"""A rank reads all batches of each data loader that it needs some of, and may read so many for each
one that it takes. From 8 replicas to 7, that would be 7."""

Counts = Mapping[ModuleGrid, int]
"""The replicas of each module."""


def place_modules(shape: JobShape, workers: Workers, homes: Devices) -> Mapping[int, Row] | None:
    """The worker of each rank of the full job that is kept; None if there are too few."""
    modules = rules_of(shape).modules
    at_home = {place.replica: device for place, device in homes.items() if device in workers}
    own = {each: sum(rank in at_home for rank in each.ranks) for each in modules}
    # These GPUs make whole replicas of their own module, which no other module gets.
    reserved = {each: count - count % each.size(each.together) for each, count in own.items()}
    for kept in reserved, dict.fromkeys(modules, 0):
        for counts in _best_first(shape):
            if sum(max(each.size(counts[each]), kept[each]) for each in modules) > len(workers):
                continue
            if devices := _devices(shape, counts, at_home, workers):
                places = ((Coordinate(rank, 0, 0), devices[rank]) for rank in sorted(devices))
                return {at.replica: (Assignment(at, workers[device]),) for at, device in places}
    return None


def smallest_job(shape: JobShape) -> int:
    """The fewest GPUs that the job can run on."""
    return min(map(_size, _best_first(shape)))


def preference(shape: JobShape, ranks: Collection[int]) -> list[int]:
    """Is greater for the plan that `place_modules` prefers, of two with these `ranks`."""
    counts = _counts(shape, ranks)
    return [counts[each] for each in _language_first(shape)]


def least_throughput(shape: JobShape, ranks: Collection[int]) -> float:
    """A lower bound, which holds if the encoders are as busy as the language model at first."""
    counts, (language, *encoders) = _counts(shape, ranks), _language_first(shape)
    bridges = (_bridge(each, language, counts[each], counts[language]) for each in encoders)
    passes = max((each.most_passes for each in bridges), default=1)
    return _rounds(shape, language.replicas) / (_rounds(shape, counts[language]) * passes)


def describe_modules(shape: JobShape, ranks: Collection[int]) -> str:
    """The replicas of each module, in words."""
    return ", ".join(
        f"{count} of {each.replicas} {each.name} replicas (TP{each.tensor})"
        for each, count in _counts(shape, ranks).items()
    )


def _counts(shape: JobShape, ranks: Collection[int]) -> Counts:
    modules = rules_of(shape).modules
    return dict(zip(modules, replicas_in(modules, ranks), strict=True))


def _size(counts: Counts) -> int:
    return sum(each.size(count) for each, count in counts.items())


def _rounds(shape: JobShape, languages: int) -> int:
    return -(-shape.global_batch_size // (shape.micro_batch_size * languages))


def _language_first(shape: JobShape) -> list[ModuleGrid]:
    return sorted(rules_of(shape).modules, key=lambda each: each.name != LANGUAGE)


def _bridge(encoder: ModuleGrid, language: ModuleGrid, encoders: int, languages: int) -> Bridge:
    return Bridge(encoder.replicas, language.replicas, encoders, languages)


def _best_first(shape: JobShape) -> Iterator[Counts]:
    """The sizes that the job can run with."""
    language, *encoders = modules = _language_first(shape)
    yield {each: each.replicas for each in modules}

    def sizes(module: ModuleGrid) -> range:
        return range(module.replicas, 0, -module.together)

    def fitting(encoder: ModuleGrid, languages: int) -> Iterator[int]:
        bridges = (_bridge(encoder, language, count, languages) for count in sizes(encoder))
        return (b.encoders for b in bridges if b.is_accepted and b.most_passes <= MOST_PASSES)

    for languages in sizes(language):
        if languages > MOST_READS * gcd(languages, language.replicas):
            continue
        for others in product(*(fitting(each, languages) for each in encoders)):
            counts = dict(zip(modules, (languages, *others), strict=True))
            if fewest_replicas(shape) <= _size(counts) < shape.replicas:
                yield counts


def _devices(
    shape: JobShape, counts: Counts, at_home: Mapping[int, DeviceId], usable: Collection[DeviceId]
) -> dict[int, DeviceId] | None:
    """The GPU of each rank that is kept: its home if that is there. None if that would put a
    tensor-parallel group on several nodes, and the job forbids it."""
    groups = [group for each in counts for group in _tensor_groups(each, counts[each], at_home)]
    devices = {rank: at_home[rank] for group in groups for rank in group if rank in at_home}
    free: defaultdict[int, list[DeviceId]] = defaultdict(list)
    for device in sorted(set(usable).difference(devices.values())):
        free[device.node].append(device)
    damaged = [group for group in groups if not all(rank in devices for rank in group)]
    for group in sorted(damaged, key=len, reverse=True):
        staying = [devices.pop(rank) for rank in group if rank in devices]
        for device in reversed(staying):
            free[device.node].insert(0, device)
        nodes = [*(device.node for device in staying[:1]), *sorted(free)]
        if roomy := [node for node in nodes if len(free[node]) >= len(group)]:
            taken = free[roomy[0]][: len(group)]
        elif shape.rules.tensor_across_nodes:
            taken = [*dict.fromkeys(chain(staying, *map(free.__getitem__, nodes)))][: len(group)]
        else:
            return None
        devices |= {rank: at_home[rank] for rank in group if at_home.get(rank) in taken}
        vacant = [rank for rank in group if rank not in devices]
        devices.update(zip(vacant, (each for each in taken if each not in staying), strict=True))
        for device in taken:
            free[device.node].remove(device)
    return devices


def _tensor_groups(
    module: ModuleGrid, count: int, present: Collection[int]
) -> Iterator[Sequence[int]]:
    """The tensor-parallel groups of the `count` replicas of a module that lack the fewest ranks."""
    units = [
        [rank for each in range(first, first + module.together) for rank in module.ranks_of(each)]
        for first in range(0, module.replicas, module.together)
    ]
    units.sort(key=lambda ranks: sum(rank not in present for rank in ranks))
    for ranks in units[: count // module.together]:
        yield from (ranks[at : at + module.tensor] for at in range(0, len(ranks), module.tensor))
