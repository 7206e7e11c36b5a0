"""Which worker sends optimizer state to which, where a plan recuts it (`Plan.recuts`). Pure.

When the number of optimizer shards changes, every holder needs state from others, so a list of all
moves would grow with the square of the job. The moves follow from the plan instead, and each worker
finds its own, in a time that is linear in the size of its stage.

A move names atoms. Its two ends work out which elements of these atoms are in both of their shards
(`ntp.layout.buckets`); often there are none. A worker takes from itself what it has. The rest comes
from the surviving holders of each former shard, which take turns. State that was not sharded counts
as one shard, which all replicas hold.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from typing import NamedTuple

from everstep.elastic.protocol.plan import Plan
from everstep.ntp.layout.atoms import Axis
from everstep.ntp.layout.geometry import ParallelLayout, ShardMap, SlotRef
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.layout.ranges import Range, common, subtract
from everstep.ntp.layout.roles import Holders
from everstep.ntp.reshard.senders import NoHolder

Atoms = Mapping[Axis | None, tuple[Range, ...]]
"""Ascending atoms by axis. The key None, with (), stands for all replicated tensors."""


class Holding(NamedTuple):
    """The state that the worker with this `rank` in the meeting has, or is to have."""

    rank: int
    shards: ShardMap
    slot: int
    part: OptimizerShard | None


class ShardMove(NamedTuple):
    """`target` takes from `source` the elements that both have within `atoms`."""

    source: Holding
    target: Holding
    atoms: Atoms


def shard_moves(plan: Plan, stage: int, rank: int) -> list[ShardMove]:
    """The moves of a stage that have `rank` as their source or target.

    There is at most one for each pair of ranks, and both ends find the same. A worker that is to
    hold what it held is the target of none. Raises NoHolder if state is lost.
    """
    return list(Recut(plan, stage).moves_of(rank)) if plan.recuts else []


def parts_by_replica(layout: ParallelLayout, holders: Holders) -> dict[int, OptimizerShard | None]:
    """`ntp.layout.roles.part_of` for all replicas at once."""
    count = len(holders)
    parts = {
        replica: OptimizerShard(n, count) for n, each in enumerate(holders) for replica in each
    }
    other = OptimizerShard(count, count) if holders else None
    return {each.replica: parts.get(each.replica, other) for each in layout.replicas}


def share_of(part: OptimizerShard | None) -> float:
    """The share of the optimizer's state that is in a shard: 0 for a guest, and 1 for None."""
    return 1 if part is None else (part.number < part.count) / part.count


_Kind = tuple[int, int]
"""The number of a shard map, and a slot: workers of one kind own the same atoms."""


class Recut:
    """What the workers of one stage hold before and after a plan that recuts, by rank."""

    def __init__(self, plan: Plan, stage: int) -> None:
        assert plan.source_layout is not None
        # Equal maps become one object with a number, because comparing and hashing them is slow.
        self._maps: list[ShardMap] = []
        self._numbers: dict[int, int] = {}
        placed = {r: p.slot_ref for r, (p, _) in enumerate(plan.placement) if p.stage == stage}
        survivors = plan.survivors(stage)
        self.before = self._holdings(plan.source_layout, plan.source_holders, survivors)
        self.after = self._holdings(plan.layout, plan.holders, placed)
        self._survivors = list(self.before.values())
        self._count = len(plan.source_holders) or 1
        # Each copy of a new shard prefers another copy of a former one.
        order = [replica for each in plan.holders for replica in each]
        turns = {replica: turn for turn, replica in enumerate(order)}
        self._turns = {rank: turns.get(ref.replica, ref.replica) for rank, ref in placed.items()}
        self._stock: dict[int, dict[_Kind, list[Holding]]] = defaultdict(dict)
        for each in sorted(self._survivors, key=self._kind):
            self._stock[_number(each)].setdefault(self._kind(each), []).append(each)
        self._cover = cache(self._covering)

    def moves_of(self, rank: int) -> Iterator[ShardMove]:
        """The moves to a rank, and then those from it to others."""
        yield from self.moves_to(rank)
        if (own := self.before.get(rank)) is not None:
            for other in self.after:
                if other != rank:
                    moves = self.moves_to(other, [_number(own)] if share_of(own.part) else [])
                    yield from (move for move in moves if move.source.rank == rank)

    def moves_to(self, rank: int, among: Iterable[int] | None = None) -> Iterator[ShardMove]:
        """The moves to a rank. With `among`, atoms of other former shards are left out."""
        target, own = self.after.get(rank), self.before.get(rank)
        if target is None or (
            own and (self._kind(own), own.part) == (self._kind(target), target.part)
        ):
            return
        if not self._survivors:
            raise NoHolder(None, None)
        turn = self._turns[rank]
        keeper = own or self._survivors[turn % len(self._survivors)]
        taken: dict[int, Atoms] = {keeper.rank: {None: ()}}
        numbers = range(self._count) if among is None else among
        for number in numbers if share_of(target.part) else ():
            for source, atoms in self._sources(target, number, turn):
                taken[source.rank] = {**taken.get(source.rank, {}), **atoms}
        yield from (ShardMove(self.before[each], target, atoms) for each, atoms in taken.items())

    def _sources(self, target: Holding, number: int, turn: int) -> Iterator[tuple[Holding, Atoms]]:
        """Who gives `target` which of its atoms of former shard `number`."""
        stock, kind = self._stock[number], self._kind(target)
        is_same_cut = kind in stock and target.part and target.part.count == self._count
        if is_same_cut and number != _number(target):
            return
        own = self.before.get(target.rank)
        first = (self._kind(own),) if own and _number(own) == number else ()
        for each, atoms in self._cover(kind, (*first, *stock)):
            yield own if own and each in first else stock[each][turn % len(stock[each])], atoms

    def _covering(self, kind: _Kind, offered: tuple[_Kind, ...]) -> list[tuple[_Kind, Atoms]]:
        """The atoms of `kind`, each with the first of the `offered` kinds that owns it."""
        found: dict[_Kind, dict[Axis | None, tuple[Range, ...]]] = defaultdict(dict)
        for shards in self._maps[kind[0]].axes:
            lacking = shards.owned[kind[1]]
            for each in offered:
                if atoms := common(lacking, self._maps[each[0]].owned(shards.axis, each[1])):
                    found[each][shards.axis] = atoms
                    lacking = tuple(rest for run in lacking for rest in subtract(run, atoms))
            if lacking:
                raise NoHolder(shards.axis, lacking[0])
        return list(found.items())

    def _holdings(
        self, layout: ParallelLayout, holders: Holders, slots: Mapping[int, SlotRef]
    ) -> dict[int, Holding]:
        parts = parts_by_replica(layout, holders)
        maps = {each.replica: self._interned(each.shards) for each in layout.replicas}
        return {
            rank: Holding(rank, maps[replica], slot, parts[replica])
            for rank, (replica, slot) in slots.items()
        }

    def _interned(self, shards: ShardMap) -> ShardMap:
        if id(shards) not in self._numbers:
            if shards not in self._maps:
                self._maps.append(shards)
            self._numbers[id(shards)] = self._maps.index(shards)
        return self._maps[self._numbers[id(shards)]]

    def _kind(self, holding: Holding) -> _Kind:
        return self._numbers[id(holding.shards)], holding.slot


def _number(holding: Holding) -> int:
    return holding.part.number if holding.part else 0
