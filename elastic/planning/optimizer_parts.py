"""Which replicas hold which part of the optimizer's state, where no replica holds all of it.

Pure. The state is cut into as many parts as the job has replicas at its largest size
(`ntp.layout.parts`). Each part has an *owner* and some *mirrors*, all in other replicas, and so on
other devices. All of them apply the same updates; the owner gives the new parameters to the
replicas that do not hold the part, and writes it to checkpoints.

Two replicas are *apart* if no single node has the same state of both: then the loss of a node costs
neither of two holders what the other one has lost. A replica that holds a part keeps it, unless
another one would be apart from its other holders and this one is not. Parts that lack a holder get
one that is apart, and among these the one that holds least; where memory does not allow that, one
that is not. Only where a replica comes in anew, parts are moved to it from those with more. Who
owns a part changes freely among its holders, as that moves nothing.

A slot may be vacant in one replica: then the others of that replica hold what the parts have of its
atoms, as they do with parameters.

A reduced replica keeps its parts, which would otherwise move in the middle of a recovery, and back
again. Gradients are still summed on all replicas: norms, digests and salvage rest on that, and
unlike degrees have no common ranges to scatter.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import combinations

from everstep.elastic.protocol.topology import Assignment
from everstep.ntp.layout.geometry import ReplicaLayout

Holders = tuple[tuple[int, ...], ...]
"""For each part, the replicas that hold it: the owner, then its mirrors."""

Spots = frozenset[tuple[int, int, int]]
"""Where a replica has state: (stage, slot, node), with the slot by whose home the state is
named."""


def spots_of(layout: ReplicaLayout, row: Iterable[Assignment]) -> Spots:
    """The spots of a replica with these workers. If slots are vacant, the others have some of their
    state, and which ones is not looked at."""
    base = layout.shards.tp_base
    is_full = layout.degree == base
    return frozenset(
        (place.stage, slot, member.device.node)
        for place, member in row
        for slot in ((place.slot,) if is_full else range(base))
    )


def assign_parts(
    count: int,
    copies: int,
    before: Holders,
    spots: Mapping[int, Spots],
    most: int | None = None,
) -> Holders:
    """The holders of `count` parts, each held `copies` times if there are as many replicas.

    `spots` has those of each replica that takes part, and `before` the holders so far; () for none.
    `most`: parts for which a replica has memory; None: for all.
    """
    most = count if most is None else most
    wanted = min(copies, len(spots))
    if not before and (rotated := _rotated(count, wanted, spots)):
        return rotated
    held = [[replica for replica in holders if replica in spots] for holders in before]
    held = held or [[] for _ in range(count)]
    load = Counter(dict.fromkeys(spots, 0))
    load.update(replica for holders in held for replica in holders)
    for holders in held:
        _separate(holders, load, spots)
    # What has no holder left is given out first, so that all parts have one.
    for part in sorted(range(count), key=lambda part: (len(held[part]), part)):
        while len(held[part]) < wanted:
            _add(held[part], load, spots, most)
    newcomers = set(spots).difference(*before) if before else set()
    for replica in sorted(newcomers):
        _fill(replica, held, load, spots)
    return _with_owners(held)


def _rotated(count: int, copies: int, spots: Mapping[int, Spots]) -> Holders:
    """Each part with the replica of its number, and with others at the same distance each, so that
    all hold alike; () if no distance keeps them apart."""
    replicas = sorted(spots)
    if len(replicas) != count:
        return ()
    for distance in range(1, count // max(1, copies - 1)):
        holders = tuple(
            tuple(replicas[(part + turn * distance) % count] for turn in range(copies))
            for part in range(count)
        )
        if all(len(set(each)) == copies and _are_apart(each, spots) for each in holders):
            return holders
    return ()


def _are_apart(replicas: Iterable[int], spots: Mapping[int, Spots]) -> bool:
    return not _overlaps(replicas, spots)


def _overlaps(replicas: Iterable[int], spots: Mapping[int, Spots]) -> int:
    """How many pairs of them are not apart."""
    return sum(not spots[one].isdisjoint(spots[other]) for one, other in combinations(replicas, 2))


def _separate(holders: list[int], load: Counter[int], spots: Mapping[int, Spots]) -> None:
    """Leave out a holder that is not apart from the others, if another replica would be."""
    for holder in sorted(holders, key=lambda replica: -load[replica]):
        others = [each for each in holders if each != holder]
        if _are_apart(holders, spots) or not others:
            return
        if any(_are_apart((*others, each), spots) for each in spots if each not in holders):
            holders.remove(holder)
            load[holder] -= 1


def _add(holders: list[int], load: Counter[int], spots: Mapping[int, Spots], most: int) -> None:
    def rank(replica: int) -> tuple[bool, bool, int]:
        are_apart = all(spots[replica].isdisjoint(spots[other]) for other in holders)
        return load[replica] >= most, not are_apart, load[replica]

    chosen = min((each for each in sorted(spots) if each not in holders), key=rank)
    holders.append(chosen)
    load[chosen] += 1


def _fill(
    replica: int, held: Sequence[list[int]], load: Counter[int], spots: Mapping[int, Spots]
) -> None:
    """Move parts to a replica that came in, from those that have most, until it has as many as
    they, or one less."""
    while True:
        most = max(load.values())
        if load[replica] + 1 >= most:
            return
        movable = [
            (holders, other)
            for holders in held
            if replica not in holders
            for other in holders
            if load[other] == most
            and _overlaps([replica, *(each for each in holders if each != other)], spots)
            <= _overlaps(holders, spots)
        ]
        if not movable:
            return
        holders, other = movable[0]
        holders[holders.index(other)] = replica
        load[other] -= 1
        load[replica] += 1


def _with_owners(held: Sequence[Sequence[int]]) -> Holders:
    """The holders of each part with its owner first, so that replicas own about as many."""
    owned = Counter[int]()
    result = []
    for holders in held:
        owner = min(holders, key=lambda replica: (owned[replica], holders.index(replica)))
        owned[owner] += 1
        result.append((owner, *(replica for replica in holders if replica != owner)))
    return tuple(result)
