"""Locates silent data corruption by comparing the state digests of all ranks.

This module does no I/O. Replicated tensors must have the same digest in every TP slot of a pipeline
stage, and the sharded tensors of a stage must add up to the same digest in every replica. The
majority is taken to be right. In a corrupt replica, the corrupt slot is found by comparison with a
healthy replica of the same layout. Without such a replica, all its slots count as corrupt.

A rank whose own digest changed between its last update and the next use of the state is corrupt
whatever the others have, which decides between two replicas. If nothing decides, the result is a
tie.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass
from typing import TypeVar

from everstep.ntp.layout.geometry import ShardMap
from everstep.ntp.layout.groups import Coordinate

Digests = tuple[tuple[int, int], ...]
"""For each kind of state, such as weights or Adam moments, the digest of a TP rank's own shards and
the digest of the replicated tensors."""
MODULUS = 1 << 64
Holder = TypeVar("Holder", bound=Hashable)


@dataclass(frozen=True, slots=True)
class Corruption:
    """The coordinates of the ranks whose state is corrupt.

    `is_tied` is true if state differs between ranks, but the corrupt ranks cannot be identified.
    """

    wrong: frozenset[Coordinate]
    is_tied: bool


def find_corruption(
    digests: Mapping[Coordinate, Digests],
    altered: Iterable[Coordinate],
    shards: Mapping[int, ShardMap],
) -> Corruption:
    """Compare the digests of all ranks, and return the corrupt ranks.

    `altered` are the ranks whose digest changed without an update, and `shards` has the layout of
    each replica.
    """
    wrong, is_tied = set(altered), False
    for stage in sorted({coordinate.stage for coordinate in digests}):
        for kind in range(len(next(iter(digests.values())))):
            held = {
                coordinate: pairs[kind]
                for coordinate, pairs in digests.items()
                if coordinate.stage == stage and coordinate not in wrong
            }
            copies = _minority(
                {coordinate: replicated for coordinate, (_, replicated) in held.items()}
            )
            parts: defaultdict[int, dict[int, int]] = defaultdict(dict)
            for coordinate, (own, _) in held.items():
                parts[coordinate.replica][coordinate.slot] = own
            # Altered state is replaced anyway, so the rest of its replica need not add up.
            broken = {coordinate.replica for coordinate in wrong if coordinate.stage == stage}
            sums = {r: sum(own.values()) % MODULUS for r, own in parts.items() if r not in broken}
            replicas = _minority(sums)
            is_tied |= copies is None or replicas is None
            wrong.update(copies or ())
            for replica in replicas or ():
                healthy = sums.keys() - (replicas or ())
                like = (other for other in healthy if shards[other] == shards[replica])
                right = parts.get(next(like, -1), {})
                slots = [slot for slot, own in parts[replica].items() if right.get(slot) != own]
                wrong.update(Coordinate(replica, stage, slot) for slot in slots)
    return Corruption(frozenset(wrong), is_tied)


def _minority(values: Mapping[Holder, int]) -> frozenset[Holder] | None:
    """Return the ranks or replicas whose digest differs from the most common, or None for a tie."""
    ranking = Counter(values.values()).most_common(2)
    if len(ranking) > 1 and ranking[0][1] == ranking[1][1]:
        return None
    return frozenset(holder for holder, value in values.items() if value != ranking[0][0])
