"""The replicas that each module of a MIMO job keeps when GPUs are missing. Pure.

Plans describe such a job as TP1 x PP1, so each of its ranks is one "replica" of the plan.
`elastic.planning.shape.module_grids` says which of these ranks belong together.

A module keeps the replicas that its own GPUs can form, so a lost GPU shrinks only its own module.
Spares, and the survivors of replicas that lost a GPU, go to the language model first. Another
module shrinks too only if Megatron's bridge requires it, or if a module would have no replica left.
The choice depends only on which GPUs are available, so the job grows back to its original
placement.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from itertools import chain, product
from math import gcd, lcm
from typing import Final

from everstep.elastic.planning.placing.domains import Anywhere, Domains, per_node
from everstep.elastic.planning.placing.full_replicas import (
    Devices,
    Workers,
    fewest_replicas,
    runs_of,
)
from everstep.elastic.planning.placing.locality import Hardware
from everstep.elastic.planning.placing.placement import Row
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.planning.shape.module_grids import LANGUAGE, Bridge, ModuleGrid, replicas_in
from everstep.elastic.protocol.topology import Member, RankPlacement
from everstep.ntp.layout.coordinate import Coordinate

MAX_PASSES: Final = 2
"""The most batches that an encoder replica may run for each microbatch of the language model. The
limit exists because the encoder keeps their activations."""
MAX_READS: Final = 4
"""The most batches that a rank may read for each batch that it uses.

A rank reads all batches of every data loader from which it needs any. Shrinking from 8 replicas to
7 would make it read 7 batches for each one."""

Counts = Mapping[ModuleGrid, int]
"""The number of replicas of each module of a MIMO model."""


def place_modules(
    shape: JobShape, workers: Workers, preferred: Devices
) -> Mapping[int, Row] | None:
    """Choose which ranks of a multimodal (MIMO) job keep running, and assign a worker to each.

    Each rank keeps the number that it has when no GPU is missing. Returns None if there are too few
    workers.
    """
    modules = shape.megatron.modules
    at_home = {at.replica: workers[device] for at, device in preferred.items() if device in workers}
    own = {module: sum(rank in at_home for rank in module.ranks) for module in modules}
    # These GPUs form full replicas of their own module, so no other module gets them.
    reserved = {
        module: count - count % module.size(module.together) for module, count in own.items()
    }
    seating = _Seating(shape, workers, preferred)
    for kept in reserved, dict.fromkeys(modules, 0):
        for counts in _best_first(shape):
            if sum(max(module.size(counts[module]), kept[module]) for module in modules) > len(
                workers
            ):
                continue
            if members := seating.place(counts, at_home):
                return {
                    r: (RankPlacement(Coordinate(r, 0, 0), members[r]),) for r in sorted(members)
                }
    return None


def smallest_job(shape: JobShape) -> int:
    """Return the fewest GPUs that the job can run on."""
    return min(map(_size, _best_first(shape)))


def preference(shape: JobShape, ranks: Collection[int]) -> list[int]:
    """Return a score for running a multimodal job on only `ranks`, where greater is better.

    The score lists each module's number of replicas, starting with the language model.
    """
    counts = _counts(shape, ranks)
    return [counts[module] for module in _language_first(shape)]


def least_throughput(shape: JobShape, ranks: Collection[int]) -> float:
    """Return a lower bound on the relative throughput of a multimodal job that runs only `ranks`.

    The bound assumes that, without failures, the encoders are as busy as the language model.
    """
    counts = _counts(shape, ranks)
    language, *encoders = _language_first(shape)
    bridges = (
        _bridge(encoder, language, counts[encoder], counts[language]) for encoder in encoders
    )
    passes = max((bridge.most_passes for bridge in bridges), default=1)
    return _rounds(shape, language.replicas) / (_rounds(shape, counts[language]) * passes)


def describe_modules(shape: JobShape, ranks: Collection[int]) -> str:
    """Describe how many replicas each module of a multimodal model has if only `ranks` run."""
    return ", ".join(
        f"{count} of {module.replicas} {module.name} replicas (TP{module.tensor})"
        for module, count in _counts(shape, ranks).items()
    )


def _counts(shape: JobShape, ranks: Collection[int]) -> Counts:
    modules = shape.megatron.modules
    return dict(zip(modules, replicas_in(modules, ranks), strict=True))


def _size(counts: Counts) -> int:
    return sum(module.size(count) for module, count in counts.items())


def _rounds(shape: JobShape, languages: int) -> int:
    return -(-shape.global_batch_size // (shape.micro_batch_size * languages))


def _language_first(shape: JobShape) -> list[ModuleGrid]:
    return sorted(shape.megatron.modules, key=lambda module: module.name != LANGUAGE)


def _bridge(encoder: ModuleGrid, language: ModuleGrid, encoders: int, languages: int) -> Bridge:
    return Bridge(encoder.replicas, language.replicas, encoders, languages)


def _best_first(shape: JobShape) -> Iterator[Counts]:
    """Yield the numbers of replicas per module that a MIMO job can run with, the best first."""
    language, *encoders = modules = _language_first(shape)
    yield {module: module.replicas for module in modules}

    def sizes(module: ModuleGrid) -> range:
        return range(module.replicas, 0, -module.together)

    def fitting(encoder: ModuleGrid, languages: int) -> Iterator[int]:
        bridges = (_bridge(encoder, language, count, languages) for count in sizes(encoder))
        return (b.encoders for b in bridges if b.is_accepted and b.most_passes <= MAX_PASSES)

    for languages in sizes(language):
        if languages > MAX_READS * gcd(languages, language.replicas):
            continue
        for others in product(*(fitting(encoder, languages) for encoder in encoders)):
            counts = dict(zip(modules, (languages, *others), strict=True))
            if fewest_replicas(shape) <= _size(counts) < shape.replicas:
                yield counts


class _Seating:
    """Places the modules' TP groups and neighbors, each inside an NVLink domain if it can.

    They may span domains only if the job allows it, or would not fit otherwise even without a
    failure (`elastic.planning.placing.locality`).
    """

    def __init__(self, shape: JobShape, workers: Workers, preferred: Devices) -> None:
        rules = shape.megatron
        hardware = Hardware(shape, preferred)
        self._shape = shape
        self._workers = workers
        self._nodes = per_node(workers)
        language = _language_first(shape)[0]
        neighbors = gcd(rules.neighbors or 1, language.width * language.together)
        self._sizes = {module: module.tensor for module in rules.modules}
        self._sizes[language] = lcm(language.tensor, neighbors)
        largest = max(self._sizes.values())
        fills_host = neighbors > 1 and language.tensor == hardware.node_size
        needs_host = (rules.neighbors_share_host or fills_host) and largest <= hardware.node_size
        self._domains = domains = Domains(() if needs_host else rules.fabrics)
        self._is_free = shape.rules.tensor_across_nodes and not rules.neighbors
        full = [[None] * size for module, size in self._sizes.items() for _ in module.ranks[::size]]
        self._fits = bool(domains.settle(full, hardware.gpus(domains, self._nodes, largest)))

    def place(self, counts: Counts, at_home: Mapping[int, Member]) -> Mapping[int, Member] | None:
        """Assign a worker to each rank that is kept, or return None if the domains forbid it."""
        ranks = [
            run
            for module, count in counts.items()
            for run in runs_of(_kept_ranks(module, count, at_home), self._sizes[module])
        ]
        blocks = [list(map(at_home.get, run)) for run in ranks]
        attempts = [] if self._is_free and all(map(all, blocks)) else [self._domains]
        if self._is_free or not self._fits:
            attempts.append(Anywhere())
        for domains in attempts:
            if chosen := domains.settle(blocks, domains.count(self._nodes)):
                filled = domains.fill(blocks, chosen, self._workers.values())
                if self._shape.megatron.neighbors:
                    filled = list(map(sorted, filled))
                return dict(zip(chain(*ranks), chain(*filled), strict=True))
        return None


def _kept_ranks(module: ModuleGrid, count: int, present: Collection[int]) -> list[int]:
    """Pick a module's `count` replicas that lost the fewest GPUs, and return their ranks."""
    units = [
        [rank for replica in replicas for rank in module.ranks_of(replica)]
        for replicas in runs_of(range(module.replicas), module.together)
    ]
    units.sort(key=lambda ranks: sum(rank not in present for rank in ranks))
    return sorted(chain.from_iterable(units[: count // module.together]))
