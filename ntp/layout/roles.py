"""Which replicas reduce their gradients in collectives, and which are their guests. Pure.

A collective needs buffers of one size, so only replicas of one layout can take part. They form
*optimizer instances*, as in Megatron's `num_distributed_optimizer_instances`: each instance holds
one copy of the optimizer's state, divided among its replicas. The first instance has the *owners*,
and the others their *mirrors*. A bucket is reduce-scattered within each instance, and each shard is
then all-reduced between its owner and its mirrors.

Every other replica is a *guest*. It sends its gradients to the ranks of one instance, which add
them before the all-reduce. What it gets back depends on the job:

- Without the distributed optimizer, each replica of the commonest layout is an instance. A guest
  has its own optimizer state, and gets the summed gradients.
- With it, `Plan.holders` names the instances. A guest has no shard, and gets the new parameters.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from everstep.ntp.layout.geometry import ParallelLayout, ShardMap
from everstep.ntp.layout.optimizer_shards import OptimizerShard

Holders = tuple[tuple[int, ...], ...]
"""For each optimizer shard, the replicas that hold it: the owner, then its mirrors. Without any
entry the optimizer is not sharded, and every replica holds all of its state."""


@dataclass(frozen=True, slots=True)
class Roles:
    """The replicas of each optimizer instance, in the order of their shards, and the guests."""

    instances: tuple[tuple[int, ...], ...]
    guests: tuple[int, ...]

    @classmethod
    def of(cls, layout: ParallelLayout, holders: Holders = ()) -> Roles:
        """The roles of the replicas of `layout`."""
        by_shard = holders or (alike_replicas(layout),)
        members = {replica for each in by_shard for replica in each}
        guests = (each.replica for each in layout.replicas if each.replica not in members)
        return cls(tuple(zip(*by_shard, strict=True)), tuple(guests))

    def instance_of(self, replica: int) -> tuple[int, ...]:
        """The instance that a replica is in; () for a guest."""
        return next((each for each in self.instances if replica in each), ())

    def copies_of(self, replica: int) -> tuple[int, ...]:
        """The replicas of all instances that hold the same shard; () for a guest."""
        own = self.instance_of(replica)
        return tuple(each[own.index(replica)] for each in self.instances if own)

    def host_of(self, guest: int, turn: int) -> tuple[int, ...]:
        """The instance with which a guest exchanges bucket number `turn`. All take turns."""
        return self.instances[(self.guests.index(guest) + turn) % len(self.instances)]


def alike_replicas(layout: ParallelLayout) -> tuple[int, ...]:
    """The most replicas that have one layout. Among as many, those of the highest degree."""
    classes: defaultdict[ShardMap | None, list[int]] = defaultdict(list)
    for each in layout.replicas:
        # Hashing a map is slow, and all whole replicas have the same.
        classes[None if each.degree == layout.tp_base else each.shards].append(each.replica)
    most = max(classes.values(), key=lambda it: (len(it), layout.replica(it[0]).degree))
    return tuple(most)


def part_of(holders: Sequence[Sequence[int]], replica: int) -> OptimizerShard | None:
    """The optimizer shard of a replica; None if the optimizer is not sharded. That of a guest is
    the one after the last, which has no elements."""
    if not holders:
        return None
    held = (number for number, each in enumerate(holders) if replica in each)
    return OptimizerShard(next(held, len(holders)), len(holders))
