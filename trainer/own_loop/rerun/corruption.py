"""Locates silent data corruption by comparing checksums (digests) of all ranks' training state.

This module does no I/O. Replicated tensors must have the same digest on every TP rank of a pipeline
stage. The digests of a stage's sharded tensors must have the same sum in every replica. The
majority is assumed to be right. Within a corrupt replica, the corrupt rank is found by comparison
with a healthy replica of the same layout. If there is none, all its TP ranks count as corrupt.

A rank is also corrupt if its own digest changed between an optimizer step and the next use of the
state. This rule works with only two replicas, where there is no majority. If no rule identifies the
corrupt ranks, the result is a tie.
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
    """Find the ranks with corrupt training state, by comparing the checksums of all ranks.

    `altered` are the ranks whose checksum changed outside an optimizer step. `shards` has the shard
    layout of each replica.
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
