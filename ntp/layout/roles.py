"""Decides which replicas reduce gradients in collectives, and which send them as guests. Pure.

A collective needs buffers of equal size, so only replicas with the same layout can take part. They
form *optimizer instances*, as with Megatron's `num_distributed_optimizer_instances`: each instance
holds one copy of the optimizer state, sharded among its replicas. The replicas of the first
instance are the *owners*, and the replicas of the other instances are their *mirrors*. A bucket is
reduce-scattered within each instance, and each shard is then all-reduced between its owner and its
mirrors.

Every other replica is a *guest*. A guest sends its gradients to the ranks of one instance, which
add them before the all-reduce. The reply depends on the optimizer:

- Without the distributed optimizer, each replica with the most common layout is an instance. A
  guest has its own optimizer state, and receives the summed gradients.
- With the distributed optimizer, `Plan.holders` defines the instances. A guest has no optimizer
  shard, and receives the updated parameters.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from everstep.ntp.layout.geometry import ParallelLayout, ShardMap
from everstep.ntp.layout.optimizer_shards import OptimizerShard

Holders = tuple[tuple[int, ...], ...]
"""For each optimizer shard, the replicas that hold it: the owner, then those with a backup copy
(mirrors). If this is empty, the optimizer is not sharded, and every replica holds all of its state.
"""


@dataclass(frozen=True, slots=True)
class Roles:
    """The division of the data-parallel replicas into distributed optimizer instances.

    Each of the `instances` holds one copy of the optimizer state, and lists its replicas in the
    order of their shards. `guests` are the remaining replicas, usually those with a reduced TP
    degree, which send their gradients to an instance.
    """

    instances: tuple[tuple[int, ...], ...]
    guests: tuple[int, ...]

    @classmethod
    def of(cls, layout: ParallelLayout, holders: Holders = ()) -> Roles:
        """Divide the data-parallel replicas of `layout` into distributed optimizer instances.

        Replicas that belong to no instance, usually those with a reduced TP degree, become
        `guests`.
        """
        by_shard = holders or (alike_replicas(layout),)
        members = {replica for shard_holders in by_shard for replica in shard_holders}
        guests = (other.replica for other in layout.replicas if other.replica not in members)
        return cls(tuple(zip(*by_shard, strict=True)), tuple(guests))

    def instance_of(self, replica: int) -> tuple[int, ...]:
        """Return the optimizer instance that contains a replica, or () if there is none."""
        return next((instance for instance in self.instances if replica in instance), ())

    def copies_of(self, replica: int) -> tuple[int, ...]:
        """Return the replicas that hold the same optimizer shard as `replica`, including itself.

        The result is () if `replica` is in no optimizer instance.
        """
        own = self.instance_of(replica)
        return tuple(instance[own.index(replica)] for instance in self.instances if own)

    def host_of(self, guest: int, turn: int) -> tuple[int, ...]:
        """Return the replicas that receive gradient bucket number `turn` from replica `guest`.

        `guest` takes no part in the data-parallel collectives, usually because it has a reduced TP
        degree. It sends its buckets to the distributed optimizer instances round-robin.
        """
        return self.instances[(self.guests.index(guest) + turn) % len(self.instances)]


def alike_replicas(layout: ParallelLayout) -> tuple[int, ...]:
    """Return the largest set of data-parallel replicas whose TP ranks have identical shards.

    A tie goes to the set with the higher TP degree.
    """
    classes: defaultdict[ShardMap | None, list[int]] = defaultdict(list)
    for replica in layout.replicas:
        # Hashing a map is slow, and all full replicas have the same map.
        classes[None if replica.degree == layout.tp_base else replica.shards].append(
            replica.replica
        )
    most = max(
        classes.values(), key=lambda numbers: (len(numbers), layout.replica(numbers[0]).degree)
    )
    return tuple(most)


def part_of(holders: Sequence[Sequence[int]], replica: int) -> OptimizerShard | None:
    """Return the optimizer shard of a replica, or None without the distributed optimizer.

    A replica that holds no optimizer state gets an empty shard, whose number equals the shard
    count.
    """
    if not holders:
        return None
    held = (number for number, replicas in enumerate(holders) if replica in replicas)
    return OptimizerShard(next(held, len(holders)), len(holders))
