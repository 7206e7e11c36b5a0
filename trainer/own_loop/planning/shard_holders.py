"""The choice of the replicas that hold the distributed optimizer's shards. Pure.

Only replicas with the same TP layout can hold shards (`ntp.layout.roles`). Each shard needs one of
these replicas as its owner, and one more for each backup copy (mirror). The optimizer state is
split into as many shards as these replicas allow, and backups are never given up to save memory.
The remaining replicas hold no optimizer state. If fewer than two shards are possible, every replica
holds the full optimizer state.

Replicas that held the same shard stay paired, unless two of them have the same TP rank on one node.
Losing that node would then lose both copies.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache
from itertools import combinations, product

from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.topology import RankPlacement
from everstep.ntp.layout.geometry import ParallelLayout
from everstep.ntp.layout.roles import Holders, Roles, alike_replicas

Rows = Mapping[int, Sequence[RankPlacement]]


def shard_count(alike: int, copies: int) -> int:
    """Return the number of shards into which the distributed optimizer's state is split.

    `alike` is the number of replicas with the same TP layout, and each shard is stored on `copies`
    of them. The result is 0 if the optimizer state is not sharded.
    """
    return alike // copies if 0 < 2 * copies <= alike else 0


def choose_holders(layout: ParallelLayout, rows: Rows, copies: int, before: Holders) -> Holders:
    """Choose which replicas store each shard of the distributed optimizer, `copies` per shard.

    `rows` has each replica's workers. `before` lists the replicas that stored each shard until now.
    """
    alike = alike_replicas(layout) if copies else ()
    count = shard_count(len(alike), copies)
    if not count:
        return ()
    # As in Megatron, an optimizer instance begins as consecutive replicas.
    before = before or tuple(alike[number : count * copies : count] for number in range(count))
    able = set(alike)
    held = [[replica for replica in holders if replica in able] for holders in before]
    free = [replica for holders in held for replica in holders] + list(alike)
    if len(held) != count:
        held = [holders for holders in held if len(holders) == copies][:count]
        held += [[] for _ in range(count - len(held))]
    taken = {replica for holders in held for replica in holders}
    free = [replica for replica in dict.fromkeys(free) if replica not in taken]
    for holders in held:
        while len(holders) < copies:
            holders.append(free.pop(0))
    _separate(held, free, rows)
    return tuple(map(tuple, held))


def _separate(held: Sequence[list[int]], guests: list[int], rows: Rows) -> None:
    """Reassign optimizer shards so that fewer copies of the same shard are on one node.

    Two replicas swap shards only if that reduces the number of such copies. A replica that holds no
    shard can take part in a swap too.
    """

    @cache
    def spots(replica: int) -> frozenset[tuple[int, int, int]]:
        return frozenset((p.stage, p.slot, member.device.node) for p, member in rows[replica])

    def overlaps(*groups: Sequence[int]) -> int:
        pairs = (pair for group in groups if group is not guests for pair in combinations(group, 2))
        return sum(not spots(one).isdisjoint(spots(other)) for one, other in pairs)

    for own in held:
        for other in (guests, *held) if overlaps(own) else ():
            for mine, theirs in product(reversed(range(len(own))), range(len(other))):
                before = overlaps(own, other)
                own[mine], other[theirs] = other[theirs], own[mine]
                if overlaps(own, other) >= before:
                    own[mine], other[theirs] = other[theirs], own[mine]
            if not overlaps(own):
                break


def explain_roles(layout: ParallelLayout, copies: int, holders: Holders, before: Holders) -> str:
    """Describe which replicas hold optimizer shards and which hold none, to explain a plan.

    `before` has the replicas that held each shard until now.
    """
    if not holders:
        return (
            "every replica holds the full optimizer state, because sharding needs "
            f"{2 * copies} replicas with the same layout"
        )
    words = f"the optimizer state has {len(holders)} shards"
    if before and len(before) != len(holders):
        words += f" instead of {len(before)}"
    if guests := Roles.of(layout, holders).guests:
        names = ", ".join(few(map(str, guests)))
        words += (
            f", and replicas {names} are guests"
            if guests[1:]
            else f", and replica {names} is a guest"
        )
    return words
