"""The transfers of optimizer state between workers when a plan reshards it (`recuts`).

When the number of optimizer shards changes, every worker that holds one needs state from other
workers, so a list of all moves would grow quadratically with the job. Instead, each worker derives
its own moves from the plan, in time linear in the size of its pipeline stage.

A move names sharding units (atoms). Its sender and receiver work out which elements of these atoms
are in both of their shards (`ntp.uneven.layout.buckets`), and often there are none. A worker copies
locally whatever it already has. The rest comes from the surviving workers that hold each old shard,
which take turns. State that was not sharded counts as one shard that all replicas hold.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from typing import NamedTuple

from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.ntp.layout.atoms import Axis
from everstep.ntp.layout.geometry import ParallelLayout, ShardMap, SlotRef
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.layout.ranges import Range, common, subtract
from everstep.ntp.layout.roles import Holders
from everstep.trainer.own_loop.planning.senders import NoHolder

Atoms = Mapping[Axis | None, tuple[Range, ...]]
"""Ranges of sharding units (atoms) in ascending order, by axis. The item `None: ()` stands for all
replicated tensors."""


class Holding(NamedTuple):
    """The TP shard and the optimizer shard that one `rank` holds before or after resharding."""

    rank: int
    shards: ShardMap
    slot: int
    part: OptimizerShard | None


class ShardMove(NamedTuple):
    """A transfer of optimizer state from the rank `source` to the rank `target`.

    `atoms` selects slices of the model, such as KV groups or MLP columns. Of these, only the
    elements that lie in both ranks' optimizer shards are sent.
    """

    source: Holding
    target: Holding
    atoms: Atoms


def shard_moves(plan: OwnLoopPlan, stage: int, rank: int) -> list[ShardMove]:
    """Return the optimizer state transfers of a pipeline stage that `rank` sends or receives.

    Each pair of ranks has at most one transfer, and both ranks derive the same one. A worker whose
    state does not change never receives. Raises NoHolder if state is lost.
    """
    return list(Recut(plan, stage).moves_of(rank)) if plan.recuts else []


def parts_by_replica(layout: ParallelLayout, holders: Holders) -> dict[int, OptimizerShard | None]:
    """Map each replica to its optimizer shard (see `ntp.layout.roles.part_of`)."""
    count = len(holders)
    parts = {
        replica: OptimizerShard(n, count)
        for n, shard_holders in enumerate(holders)
        for replica in shard_holders
    }
    other = OptimizerShard(count, count) if holders else None
    return {
        replica_layout.replica: parts.get(replica_layout.replica, other)
        for replica_layout in layout.replicas
    }


def shard_fraction(part: OptimizerShard | None) -> float:
    """Return the fraction of the optimizer state that a replica holds, given its shard `part`.

    The fraction is 0 for a replica without optimizer state. It is 1 if `part` is None, which means
    that the optimizer is not sharded.
    """
    return 1 if part is None else (part.number < part.count) / part.count


_Kind = tuple[int, int]
"""The identity of a TP shard: the index of a shard map, and a TP rank. Workers of the same kind own
the same sharding units (atoms)."""


class Recut:
    """The state that each rank of a pipeline stage holds before and after optimizer resharding."""

    def __init__(self, plan: OwnLoopPlan, stage: int) -> None:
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
        # Each copy of a new shard prefers a different copy of an old shard as its source.
        order = [replica for holders in plan.holders for replica in holders]
        turns = {replica: turn for turn, replica in enumerate(order)}
        self._turns = {rank: turns.get(ref.replica, ref.replica) for rank, ref in placed.items()}
        self._stock: dict[int, dict[_Kind, list[Holding]]] = defaultdict(dict)
        for survivor in sorted(self._survivors, key=self._kind):
            self._stock[_number(survivor)].setdefault(self._kind(survivor), []).append(survivor)
        self._cover = cache(self._covering)

    def moves_of(self, rank: int) -> Iterator[ShardMove]:
        """Yield the optimizer state transfers to a rank, and then those from that rank."""
        yield from self.moves_to(rank)
        if (own := self.before.get(rank)) is not None:
            for other in self.after:
                if other != rank:
                    moves = self.moves_to(other, [_number(own)] if shard_fraction(own.part) else [])
                    yield from (move for move in moves if move.source.rank == rank)

    def moves_to(self, rank: int, among: Iterable[int] | None = None) -> Iterator[ShardMove]:
        """Yield the optimizer state transfers that `rank` receives during resharding.

        If `among` is given, only the old optimizer shards with those numbers are considered.
        """
        target = self.after.get(rank)
        own = self.before.get(rank)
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
        for number in numbers if shard_fraction(target.part) else ():
            for source, atoms in self._sources(target, number, turn):
                taken[source.rank] = {**taken.get(source.rank, {}), **atoms}
        yield from (
            ShardMove(self.before[sender], target, atoms) for sender, atoms in taken.items()
        )

    def _sources(self, target: Holding, number: int, turn: int) -> Iterator[tuple[Holding, Atoms]]:
        """Choose the ranks that send `target` the state it needs from one old optimizer shard.

        `number` is the index of that shard. Yields each sender with the slices of the model, such
        as KV groups or MLP columns, that it sends.
        """
        stock = self._stock[number]
        kind = self._kind(target)
        is_same_cut = kind in stock and target.part and target.part.count == self._count
        if is_same_cut and number != _number(target):
            return
        own = self.before.get(target.rank)
        first = (self._kind(own),) if own and _number(own) == number else ()
        for sender_kind, atoms in self._cover(kind, (*first, *stock)):
            yield (
                own
                if own and sender_kind in first
                else stock[sender_kind][turn % len(stock[sender_kind])],
                atoms,
            )

    def _covering(self, kind: _Kind, offered: tuple[_Kind, ...]) -> list[tuple[_Kind, Atoms]]:
        """Plan how to assemble a new TP shard (`kind`) from slices of the old ones in `offered`.

        Each slice comes from the first old shard that contains it.
        """
        found: dict[_Kind, dict[Axis | None, tuple[Range, ...]]] = defaultdict(dict)
        for shards in self._maps[kind[0]].axes:
            lacking = shards.owned[kind[1]]
            for sender_kind in offered:
                if atoms := common(
                    lacking, self._maps[sender_kind[0]].owned(shards.axis, sender_kind[1])
                ):
                    found[sender_kind][shards.axis] = atoms
                    lacking = tuple(rest for run in lacking for rest in subtract(run, atoms))
            if lacking:
                raise NoHolder(shards.axis, lacking[0])
        return list(found.items())

    def _holdings(
        self, layout: ParallelLayout, holders: Holders, slots: Mapping[int, SlotRef]
    ) -> dict[int, Holding]:
        parts = parts_by_replica(layout, holders)
        maps = {
            replica_layout.replica: self._interned(replica_layout.shards)
            for replica_layout in layout.replicas
        }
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
