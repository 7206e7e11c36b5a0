"""How many samples of the global batch each replica takes, and what a sample costs it.

Pure. A step takes as long as its slowest replica, so the best split is the one that minimises
``max(share * cost)``. `apportion` gives the samples out one by one, each to the replica that would
finish it first, which does exactly that. A replica takes at least one sample, as it takes part in
every step. Only the rest of an interrupted step may leave nothing for a replica
(`elastic.planning.salvage`).

The slots of a replica compute at the same time and wait for each other, so a sample takes as long
as the most loaded slot needs for it. Work is counted in elements of the sharded tensors that a slot
holds, as a matrix product takes the same operations for each of them. That leaves out what does not
depend on the layout (norms) and communication; but it sees where slots cannot be even (three slots
of eight KV groups), which the degree alone does not. Measured speeds
(`elastic.planning.replica_speed`) replace the work where the job splits by speed.

Shares are whole samples: whole microbatches could leave a replica at degree 3 of 4 with half or all
of a full share.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Mapping, Sequence
from operator import mul
from statistics import median

from everstep.elastic.planning.job_shape import JobShape, SplitBatchBy
from everstep.elastic.planning.replica_speed import ReplicaSpeed
from everstep.ntp.layout.atoms import AtomSizes
from everstep.ntp.layout.geometry import AxisShards, ParallelLayout, ReplicaLayout, ShardMap


def split_batch(
    shape: JobShape, works: Mapping[int, int], speeds: Mapping[int, ReplicaSpeed]
) -> tuple[int, ...]:
    """Samples per replica, in the order of `works`, such that the step is as short as possible.

    `works` are those of `replica_works`, and `speeds` those of the replicas that have been
    measured. Raises ValueError as `apportion`.
    """
    costs = sample_costs(shape, works, speeds)
    return apportion(shape.global_batch_size, costs)


def apportion(total: int, costs: Sequence[float], least: int = 1) -> tuple[int, ...]:
    """Shares of `total` samples that minimise the largest ``share * cost``; each at least `least`.

    `costs` are the times that the replicas take for one sample, in any unit; with equal costs the
    shares differ by at most one. Ties go to the earlier replica. Shares add up to `total`; the time
    of the computation does not depend on it. Raises ValueError if there are no replicas, fewer
    samples than they take at least, or a cost that is not positive.
    """
    if not costs or len(costs) * least > total:
        raise ValueError(
            f"{total} samples cannot give each of {len(costs)} replicas {least} or more; use 1 to "
            f"{total // max(1, least)} replicas, or raise the global batch size"
        )
    if not all(cost > 0 for cost in costs):
        raise ValueError(f"costs {tuple(costs)} must all be above 0")
    # Whatever is done by some moment comes first in any order of giving out. At this moment it is
    # never more than the total, as max(least, floor(x)) <= least + x, and nearly all of it.
    moment = (total - least * len(costs)) / sum(1 / cost for cost in costs)
    shares = [max(least, int(moment / cost)) for cost in costs]
    queue = [((shares[replica] + 1) * cost, replica) for replica, cost in enumerate(costs)]
    heapq.heapify(queue)
    for _ in range(total - sum(shares)):
        _, replica = queue[0]
        shares[replica] += 1
        heapq.heapreplace(queue, ((shares[replica] + 1) * costs[replica], replica))
    return tuple(shares)


def split_reason(
    by: SplitBatchBy, split: Collection[int], speeds: Mapping[int, ReplicaSpeed]
) -> str:
    """The split in words, for a plan's reason."""
    fewest, most = min(split), max(split)
    if fewest == most:
        return f"{most} samples a replica"
    match by:
        case SplitBatchBy.EQUAL:
            why = "as even as they divide"
        case SplitBatchBy.DEGREE:
            why = "by degree"
        case SplitBatchBy.SPEED:
            why = "by speed" if speeds else "by degree, as no speed is measured yet"
    return f"{fewest} to {most} samples a replica, {why}"


def sample_costs(
    shape: JobShape, works: Mapping[int, int], speeds: Mapping[int, ReplicaSpeed]
) -> tuple[float, ...]:
    """What a sample costs each replica, in the order of `works`, which are those of
    `replica_works`; the unit depends on `split_batch_by`.

    By speed: the measured seconds, scaled to the work of the present layout. A replica without a
    measurement has the median speed of the others; if there is none, work decides.
    """
    match shape.split_batch_by:
        case SplitBatchBy.EQUAL:
            return (1,) * len(works)
        case SplitBatchBy.DEGREE:
            return tuple(works.values())
        case SplitBatchBy.SPEED:
            measured = {
                replica: speed.seconds_per_sample / replica_work(speed.layout, shape.sizes)
                for replica, speed in speeds.items()
            }
            typical = median(measured.values()) if measured else 1.0
            return tuple(work * measured.get(each, typical) for each, work in works.items())


def replica_works(layout: ParallelLayout, sizes: Collection[AtomSizes]) -> dict[int, int]:
    """`replica_work` of each replica of `layout` by its number, in order."""
    sizes = set(sizes)
    # At full degree every slot owns its home, so all replicas at full degree have the same work.
    # Those that lost the same slots at once have one map.
    known: dict[int | None, int] = {}
    works: dict[int, int] = {}
    for replica in layout.replicas:
        alike = None if replica.degree == layout.tp_base else id(replica.shards)
        if alike not in known:
            known[alike] = replica_work(replica, sizes)
        works[replica.replica] = known[alike]
    return works


def replica_work(layout: ReplicaLayout, sizes: Collection[AtomSizes]) -> int:
    """Work of the most loaded slot of any pipeline stage; `sizes` are those of the stages."""
    shards = layout.shards
    # Slots differ by an atom at most, and stages in the middle are alike: few are distinct.
    slots = set(zip(*map(_atoms_by_slot, shards.axes), strict=True))
    stages = {_weights(shards, each) for each in sizes}
    return max(_weigh(atoms, weights) for atoms in slots for weights in stages)


def slot_work(shards: ShardMap, slot: int, sizes: AtomSizes) -> int:
    """Elements of sharded tensors that `slot` holds; 0 if it is vacant."""
    atoms = [shards.local_atoms(axis.axis, slot) for axis in shards.axes]
    return _weigh(atoms, _weights(shards, sizes))


def _atoms_by_slot(axis: AxisShards) -> list[int]:
    """How many atoms each slot has."""
    return [sum([piece.stop - piece.start for piece in pieces]) for pieces in axis.owned]


def _weights(shards: ShardMap, sizes: AtomSizes) -> tuple[int, ...]:
    """Elements of an atom of each axis."""
    return tuple(sizes.of(axis.axis) for axis in shards.axes)


def _weigh(atoms: Sequence[int], weights: Sequence[int]) -> int:
    return sum(map(mul, atoms, weights))
