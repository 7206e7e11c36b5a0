"""The planning of a change of layout as moves of sharding units (atoms) between TP slots.

A slot whose process survived the failure keeps the atoms that it owns in both layouts. Its other
atoms, and all atoms of a new process, must come from a process that still has them. Only these
*needs* move, once each, so the number of bytes moved is minimal. A replica that keeps its layout
and its processes receives nothing. `senders` chooses the sender of each need.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from everstep.ntp.layout.atoms import AtomSizes, Axis
from everstep.ntp.layout.geometry import ParallelLayout, ReplicaLayout, SlotRef
from everstep.ntp.layout.ranges import Range, cut, subtract
from everstep.ntp.layout.reshard_plan import Move, ReshardPlan, elements_in, move_order
from everstep.trainer.own_loop.planning.senders import (
    Living,
    Need,
    NoHolder,
    Send,
    sends_from_others,
    sends_within_replica,
)


def owned_by(layout: ParallelLayout, axis: Axis, slot: SlotRef) -> tuple[Range, ...]:
    """Return the shard ranges of a TP `slot` in storage order, or () if the layout lacks it."""
    for replica in layout.replicas:
        if replica.replica == slot.replica:
            return replica.shards.owned(axis, slot.slot)
    return ()


class ReshardPlanner:
    """The planner of the shard transfers from the layout `source` to the layout `target`.

    `sizes` gives the size of each kind of sharding unit, for balancing the senders' loads. Call
    `plan` for each pipeline stage. A replica usually has the same surviving TP ranks in all stages,
    so its results are cached.
    """

    def __init__(self, source: ParallelLayout, target: ParallelLayout, sizes: AtomSizes) -> None:
        self._source = source
        self._target = target
        self._sizes = sizes
        self._replicas = {replica.replica: replica for replica in source.replicas}
        self._known: dict[tuple[int, frozenset[int]], tuple[list[Send], list[Need]]] = {}

    def plan(self, living: Living) -> ReshardPlan:
        """Return the shard transfers that build the target layout from the surviving TP ranks.

        `living` maps each replica of the source layout to the TP ranks that still have their state.
        All other ranks start empty. Raises NoHolder if no survivor holds a needed shard, and
        ValueError if the layouts and `living` do not match.
        """
        _check_living(self._source, self._target, living)
        if not any(living.values()):
            raise NoHolder(None, None)
        sends: list[Send] = []
        left: list[Need] = []
        fresh: list[SlotRef] = []
        for replica in self._target.replicas:
            number = replica.replica
            alive = living.get(number, frozenset())
            if _stays(self._replicas.get(number), replica, alive):
                continue
            fresh += [SlotRef(number, slot) for slot in replica.active if slot not in alive]
            if (number, alive) not in self._known:
                self._known[number, alive] = self._own_part(replica, alive)
            own, others = self._known[number, alive]
            sends += own
            left += others
        sends += sends_from_others(left, self._source, living, self._sizes)
        moves = [Move(need.axis, atoms, sender, need.target) for need, atoms, sender in sends]
        moves += list(_replicated(fresh, moves, living, self._sizes))
        return ReshardPlan(tuple(sorted(moves, key=move_order)))

    def _own_part(
        self, replica: ReplicaLayout, alive: frozenset[int]
    ) -> tuple[list[Send], list[Need]]:
        """Plan the shard transfers between the TP ranks of one data-parallel replica.

        Returns these transfers, and the missing shards that other replicas must send.
        """
        before = self._replicas.get(replica.replica)
        needs = list(_needs(self._source, before, replica, alive))
        return (
            sends_within_replica(needs, before, alive, self._sizes)
            if before and alive
            else ([], needs)
        )


def _check_living(source: ParallelLayout, target: ParallelLayout, living: Living) -> None:
    """Raise ValueError unless both layouts are of one model and `living` matches the source."""
    old, new = (
        {axis: base_shards[-1].stop for axis, base_shards in layout.base_shards}
        for layout in (source, target)
    )
    if old != new:
        raise ValueError(
            f"The source layout has the atoms {old}, but the target has {new}. Both must be "
            "layouts of one model."
        )
    active = {replica.replica: replica.active for replica in source.replicas}
    if unknown := [number for number in living if not living[number] <= {*active.get(number, ())}]:
        raise ValueError(
            f"Some surviving slots of replicas {sorted(unknown)} are not active in the source "
            "layout. Remove them from `living`."
        )


def _stays(before: ReplicaLayout | None, after: ReplicaLayout, alive: frozenset[int]) -> bool:
    """Return whether all TP ranks of a replica already have their shards of the new layout."""
    return before is not None and before.shards == after.shards and alive.issuperset(after.active)


def _needs(
    source: ParallelLayout,
    before: ReplicaLayout | None,
    after: ReplicaLayout,
    alive: frozenset[int],
) -> Iterator[Need]:
    """Yield the shard ranges that a replica's TP ranks must receive for their new layout.

    The ranges are split so that each would belong to a single rank at the full TP degree.
    """
    shards_before = (before or source.replicas[0]).shards.axes
    for slot in after.active:
        target = SlotRef(after.replica, slot)
        for old, new in zip(shards_before, after.shards.axes, strict=True):
            had = old.owned[slot] if slot in alive else ()
            owned = new.owned[slot]
            if had is owned:
                continue
            if had[:1] == owned[:1]:
                had = had[1:]
                owned = owned[1:]
            for atoms in owned:
                for lacking in subtract(atoms, had) if had else (atoms,):
                    for home, piece in cut(old.home, lacking):
                        yield Need(target, new.axis, piece, home)


def _replicated(
    fresh: Sequence[SlotRef], moves: Iterable[Move], living: Living, sizes: AtomSizes
) -> Iterator[Move]:
    """Yield a transfer of the replicated tensors to each TP slot that has a new process.

    The sender is the least busy surviving slot, in the same replica if possible.
    """
    sent = Counter[SlotRef]()
    for move in moves if fresh else ():
        sent[move.source] += elements_in(move.axis, move.atoms, sizes)
    for target in fresh:
        # Prefer the same replica, which is close. Next, slot h of another replica sends to a new
        # slot h anyway.
        holders = (
            [SlotRef(target.replica, slot) for slot in living.get(target.replica, ())]
            or [SlotRef(n, target.slot) for n, alive in living.items() if target.slot in alive]
            or [SlotRef(n, slot) for n, alive in living.items() for slot in alive]
        )
        source = min(holders, key=lambda ref: (sent[ref], ref))
        sent[source] += sizes.replicated
        yield Move(None, None, source, target)
