"""The choice of senders for the sharding units (atoms) that TP slots lack after a change of layout.

Replicas are bitwise equal, so any surviving holder can send, and the only choice is who sends how
much. A reshard takes as long as the slot that sends or receives the most, and each slot must
receive exactly what it lacks. No slot should therefore send more than the busiest receiver gets.
Below that limit, more senders only mean more messages.

Base shard h (`home` in the code) is the range of atoms that slot h owns in a replica at full TP. A
need is served by the first of these that applies:

1. Slots of the same replica, which share its scale-up domain and its fast links. They hold the base
   shard of a slot that returns. Each sends at most as much as the replica's busiest receiver gets.
2. Slot h of other replicas, for atoms of base shard h, which each of them has in one range. The
   needs of one base shard on all axes are laid on a line measured in elements. Each sender sends an
   equal consecutive part of that line, cut between atoms. There are as many senders as receivers,
   but at least FEW_SENDERS, because a single connection seldom saturates a link.
3. Slots of other replicas that adopted atoms of base shard h, only if no slot h is alive. Each has
   only a part of the base shard, so equal parts of the line would have to be cut again. Instead,
   atoms with the same holders come from the holders that have the least to send so far.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from everstep.ntp.layout.atoms import AtomSizes, Axis
from everstep.ntp.layout.geometry import ParallelLayout, ReplicaLayout, SlotRef
from everstep.ntp.layout.ranges import Range

FEW_SENDERS = 8
"""The fewest ranks that share the sending of what is missing from one full-TP shard (base shard),
if that many ranks hold it."""

Living = Mapping[int, frozenset[int]]
"""For each replica in ascending order, the TP ranks whose worker is alive and has its shards."""


def atom_name(axis: Axis) -> str:
    """Return the name of one sharding unit of `axis` for error messages, such as "KV group"."""
    words = {"kv": "KV", "mlp": "MLP", "vocab": "vocabulary"}
    return " ".join(words.get(word, word) for word in axis.split("_"))


def atoms_name(axis: Axis | None, atoms: Range | None) -> str:
    """Return a name for a range of sharding units in error messages, such as "KV groups 2-3".

    If `axis` or `atoms` is None, the name is "the replicated tensors".
    """
    if axis is None or atoms is None:
        return "the replicated tensors"
    last = atoms.stop - 1
    return (
        f"{atom_name(axis)}s {atoms.start}-{last}"
        if atoms.start < last
        else f"{atom_name(axis)} {last}"
    )


class NoHolder(ValueError):
    """No surviving process holds a shard that a TP rank of the new layout needs."""

    def __init__(self, axis: Axis | None, atoms: Range | None) -> None:
        super().__init__(f"No surviving worker holds {atoms_name(axis, atoms)}.")
        self.axis = axis
        self.atoms = atoms


class Need(NamedTuple):
    """A range of sharding units, such as KV groups, that a TP rank must receive in a reshard.

    `atoms` is the range, and `target` is the receiver. `home` is the TP rank that owns the whole
    range at the full TP degree. In the new layout, the range lies within one contiguous part of the
    receiver's shard.
    """

    target: SlotRef
    axis: Axis
    atoms: Range
    home: int


Send = tuple[Need, Range, SlotRef]
"""A receiver's request for missing shard data, one range of that data, and the TP rank that sends
the range."""


def balanced_counts(amount: int, unit: int, loads: Sequence[int]) -> tuple[int, ...]:
    """Return how many of `amount` sharding units each sender should send, to balance their loads.

    Each unit has `unit` elements, and `loads` has the elements that each sender already sends. The
    least loaded senders are filled up first, until their loads are within one unit of each other.
    Ties go to the earlier sender. The result is exact, and the running time does not depend on
    `amount`.
    """
    order = sorted(range(len(loads)), key=lambda index: (loads[index], index))
    # Find how many of the lowest loads receive something, and the level to which they are filled.
    filled = 1
    below = loads[order[0]]
    while filled < len(order) and loads[order[filled]] * filled < below + amount * unit:
        below += loads[order[filled]]
        filled += 1
    level = (below + amount * unit) // filled
    counts = [0] * len(loads)
    for index in order[:filled]:
        counts[index] = (level - loads[index]) // unit
    left = amount - sum(counts)
    assert 0 <= left <= filled, (amount, unit, loads, counts)
    lowest = sorted(order[:filled], key=lambda index: (loads[index] + counts[index] * unit, index))
    for index in lowest[:left]:
        counts[index] += 1
    return tuple(counts)


def sends_from_others(
    needs: Sequence[Need], source: ParallelLayout, living: Living, sizes: AtomSizes
) -> list[Send]:
    """Choose senders for the missing shards that a replica cannot supply from its own ranks.

    `needs` has the shards that `sends_within_replica` left over, ordered by replica. The senders
    are surviving TP ranks of the layout `source`, in another replica if possible. Raises NoHolder
    if some shard has no surviving holder.
    """
    sends: list[Send] = []
    by_home: dict[int, list[Need]] = defaultdict(list)
    for need in needs:
        by_home[need.home].append(need)
    sent = Counter[SlotRef]()
    for home, wanted in sorted(by_home.items()):
        having = [number for number, slots in living.items() if home in slots]
        # A replica with needs has already sent within itself. It sends more only if no other can.
        needy = {need.target.replica for need in wanted}
        holders = [number for number in having if number not in needy] or having
        if holders:
            receivers = len({need.target for need in wanted})
            count = min(len(holders), max(receivers, FEW_SENDERS))
            chosen = (holders[index * len(holders) // count] for index in range(count))
            sends += _in_even_parts(wanted, [SlotRef(number, home) for number in chosen], sizes)
        else:
            sends += _from_adopters(wanted, source, living, sizes, sent)
    return sends


def _elements(need: Need, sizes: AtomSizes) -> int:
    return len(need.atoms) * sizes.of(need.axis)


def sends_within_replica(
    needs: Sequence[Need], replica: ReplicaLayout, alive: frozenset[int], sizes: AtomSizes
) -> tuple[list[Send], list[Need]]:
    """Choose senders for a replica's missing shards among its own surviving TP ranks, `alive`.

    `replica` is the replica's old layout. Returns these transfers, and the remaining shards, which
    other replicas must send.
    """
    active = frozenset(replica.active)
    near: list[tuple[Need, int, Range]] = []
    left: list[Need] = []
    for need in needs:
        if need.home in alive:
            near.append((need, need.home, need.atoms))
        elif need.home in active:
            left.append(need)  # The owner is lost, and no other slot of the replica has the atoms.
        else:
            for slot, atoms in replica.shards.axis(need.axis).holders(need.atoms):
                if slot in alive:
                    near.append((need, slot, atoms))
                else:
                    left.append(need._replace(atoms=atoms))
    received = Counter[SlotRef]()
    for need in needs if near else ():
        received[need.target] += _elements(need, sizes)
    limit = max(received.values(), default=0)
    sent = Counter[int]()
    sends: list[Send] = []
    for need, slot, atoms in near:
        unit = sizes.of(need.axis)
        given = min(len(atoms), (limit - sent[slot]) // unit) if unit else len(atoms)
        sent[slot] += given * unit
        middle = atoms.start + given
        if atoms.start < middle:
            sends.append((need, Range(atoms.start, middle), SlotRef(replica.replica, slot)))
        if middle < atoms.stop:
            left.append(need._replace(atoms=Range(middle, atoms.stop)))
    return sends, left


def _in_even_parts(
    needs: Sequence[Need], senders: Sequence[SlotRef], sizes: AtomSizes
) -> Iterator[Send]:
    """Assign each of the `senders` a consecutive, nearly equal part of the shards to transfer."""
    units = {axis: sizes.of(axis) for axis in {need.axis for need in needs}}
    total = sum((atoms.stop - atoms.start) * units[axis] for _, axis, atoms, _ in needs)
    index = begin = 0
    for need in needs:
        _, axis, atoms, _ = need
        start = atoms.start
        unit = units[axis]
        end = begin + (atoms.stop - start) * unit
        while index + 1 < len(senders) and (bound := (index + 1) * total // len(senders)) < end:
            # Cut at the nearest boundary between atoms.
            stop = atoms.start + (2 * (bound - begin) + unit) // (2 * unit)
            if start < stop:
                yield need, Range(start, stop), senders[index]
            start = stop
            index += 1
        if start < atoms.stop:
            rest = atoms if start == atoms.start else Range(start, atoms.stop)
            yield need, rest, senders[index]
        begin = end


def _from_adopters(
    needs: Sequence[Need],
    source: ParallelLayout,
    living: Living,
    sizes: AtomSizes,
    sent: Counter[SlotRef],
) -> Iterator[Send]:
    """Choose senders for a shard whose original TP rank has no survivor in any replica.

    The senders are the ranks that took over parts of the shard after an earlier failure, and their
    loads are kept balanced. `sent` counts the elements that each rank sends, and is updated.
    """
    for need in needs:
        stock = [
            (SlotRef(number, slot), atoms)
            for number, alive in living.items()
            for slot, atoms in source.replica(number).shards.axis(need.axis).holders(need.atoms)
            if slot in alive
        ]
        bounds = {bound for _, atoms in stock for bound in (atoms.start, atoms.stop)}
        unit = max(1, sizes.of(need.axis))
        for start, stop in pairwise(sorted(bounds | {need.atoms.start, need.atoms.stop})):
            part = Range(start, stop)
            holders = [ref for ref, atoms in stock if atoms.contains(part)]
            if not holders:
                raise NoHolder(need.axis, part)
            loads = [sent[holder] for holder in holders]
            for holder, atoms in zip(holders, balanced_counts(len(part), unit, loads), strict=True):
                if atoms:
                    yield need, Range(start, start + atoms), holder
                    sent[holder] += atoms * unit
                    start += atoms
