"""Who sends the atoms that slots lack in a change of layout.

Theory of operation. Replicas are bitwise equal, so any living holder will do, and the only choice
is who sends how much. A change takes as long as the slot that sends or receives most, and what a
slot receives is given: what it lacks. So nobody should send more than the neediest slot receives;
below that, more senders only mean more messages. A need is served, in this order,

1. by slots of its own replica, which share its scale-up domain and the fast links in it. They hold
   the home of a slot that returns. Each gives up to what the neediest slot of the replica receives;
2. by slot h of other replicas, for atoms of home h, as each of them has all of it in one range. The
   needs of one home, of all axes, lie on one line measured in elements, and each sender gives an
   even consecutive part, cut between atoms. There are as many senders as there are receivers, or
   FEW_SENDERS if that is more, since a single connection seldom fills a link;
3. by slots of other replicas that adopted atoms of home h, only if no slot h is alive. Each has
   only a part of the home, so even parts of the line would be cut again at their bounds. Atoms with
   the same holders come from those that have the least to send so far.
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
"""Senders for the needs of one home, where it has as many holders, however few slots have needs."""

Living = Mapping[int, frozenset[int]]
"""By replica, ascending: the slots whose process is alive and has its state."""


def atom_name(axis: Axis) -> str:
    """What people call an atom of an axis."""
    words = {"kv": "KV", "mlp": "MLP", "vocab": "vocabulary"}
    return " ".join(words.get(word, word) for word in axis.split("_"))


def atoms_name(axis: Axis | None, atoms: Range | None) -> str:
    """Text for a range of atoms (its first and last), or for all replicated tensors (None)."""
    if axis is None or atoms is None:
        return "the replicated tensors"
    last = atoms.stop - 1
    return (
        f"{atom_name(axis)}s {atoms.start}-{last}"
        if atoms.start < last
        else f"{atom_name(axis)} {last}"
    )


class NoHolder(ValueError):
    """Something that a target slot needs is held by no living process."""

    def __init__(self, axis: Axis | None, atoms: Range | None) -> None:
        super().__init__(f"nobody alive holds {atoms_name(axis, atoms)}")
        self.axis = axis
        self.atoms = atoms


class Need(NamedTuple):
    """`target` lacks `atoms`, which belong to one home and lie in one range that it is to own."""

    target: SlotRef
    axis: Axis
    atoms: Range
    home: int


Share = tuple[Need, Range, SlotRef]
"""Of a need, these atoms come from this slot."""


def even_shares(amount: int, unit: int, loads: Sequence[int]) -> tuple[int, ...]:
    """How many of `amount` atoms of `unit` elements each bearer takes on top of `loads`.

    Water-filling: the loads that receive something end within one atom of each other. Ties go to
    the earlier bearer. Exact in integers; the cost does not depend on `amount`.
    """
    order = sorted(range(len(loads)), key=lambda index: (loads[index], index))
    # Find how many of the lowest loads receive something, and the level to which they are filled.
    filled, below = 1, loads[order[0]]
    while filled < len(order) and loads[order[filled]] * filled < below + amount * unit:
        below += loads[order[filled]]
        filled += 1
    level = (below + amount * unit) // filled
    shares = [0] * len(loads)
    for index in order[:filled]:
        shares[index] = (level - loads[index]) // unit
    left = amount - sum(shares)
    assert 0 <= left <= filled, (amount, unit, loads, shares)
    lowest = sorted(order[:filled], key=lambda index: (loads[index] + shares[index] * unit, index))
    for index in lowest[:left]:
        shares[index] += 1
    return tuple(shares)


def shares_of_others(
    needs: Sequence[Need], source: ParallelLayout, living: Living, sizes: AtomSizes
) -> list[Share]:
    """All atoms of `needs`, each from one living slot of `source`, in another replica if possible.

    They are what `own_shares` left, one replica after another. Raises NoHolder if there are atoms
    that no slot has.
    """
    shares: list[Share] = []
    by_home: dict[int, list[Need]] = defaultdict(list)
    for need in needs:
        by_home[need.home].append(need)
    sent = Counter[SlotRef]()
    for home, wanted in sorted(by_home.items()):
        having = [number for number, slots in living.items() if home in slots]
        # A replica with needs has sent its own share already; it sends more only if no other can.
        needy = {need.target.replica for need in wanted}
        holders = [number for number in having if number not in needy] or having
        if holders:
            receivers = len({need.target for need in wanted})
            count = min(len(holders), max(receivers, FEW_SENDERS))
            chosen = (holders[index * len(holders) // count] for index in range(count))
            shares += _in_even_parts(wanted, [SlotRef(number, home) for number in chosen], sizes)
        else:
            shares += _from_adopters(wanted, source, living, sizes, sent)
    return shares


def _elements(need: Need, sizes: AtomSizes) -> int:
    return len(need.atoms) * sizes.of(need.axis)


def own_shares(
    needs: Sequence[Need], replica: ReplicaLayout, alive: frozenset[int], sizes: AtomSizes
) -> tuple[list[Share], list[Need]]:
    """Of the needs of one replica: the shares that its own slots send, those `alive` of `replica`
    in the source layout, and the needs left to other replicas."""
    active = frozenset(replica.active)
    near: list[tuple[Need, int, Range]] = []
    left: list[Need] = []
    for need in needs:
        if need.home in alive:
            near.append((need, need.home, need.atoms))
        elif need.home in active:
            left.append(need)  # Its owner is gone, and no other slot of the replica has it.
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
    shares: list[Share] = []
    for need, slot, atoms in near:
        unit = sizes.of(need.axis)
        given = min(len(atoms), (limit - sent[slot]) // unit) if unit else len(atoms)
        sent[slot] += given * unit
        middle = atoms.start + given
        if atoms.start < middle:
            shares.append((need, Range(atoms.start, middle), SlotRef(replica.replica, slot)))
        if middle < atoms.stop:
            left.append(need._replace(atoms=Range(middle, atoms.stop)))
    return shares, left


def _in_even_parts(
    needs: Sequence[Need], senders: Sequence[SlotRef], sizes: AtomSizes
) -> Iterator[Share]:
    """Lay the needs on a line and cut it into one part for each sender."""
    units = {axis: sizes.of(axis) for axis in {need.axis for need in needs}}
    total = sum((atoms.stop - atoms.start) * units[axis] for _, axis, atoms, _ in needs)
    index = begin = 0
    for need in needs:
        _, axis, atoms, _ = need
        start, unit = atoms.start, units[axis]
        end = begin + (atoms.stop - start) * unit
        while index + 1 < len(senders) and (bound := (index + 1) * total // len(senders)) < end:
            # The nearest gap between atoms.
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
) -> Iterator[Share]:
    """From all slots that have the atoms, balanced with what is `sent`; adds to that."""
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
            for holder, atoms in zip(holders, even_shares(len(part), unit, loads), strict=True):
                if atoms:
                    yield need, Range(start, start + atoms), holder
                    sent[holder] += atoms * unit
                    start += atoms
