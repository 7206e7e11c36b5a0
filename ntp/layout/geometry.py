"""Layouts: which slot (TP rank) of which replica owns which atoms (units of sharding).

These are the results of `ntp.layout.compat`. A running job does not use them.

On every axis, slot i has a *base shard* (`home`): the atoms that it owns at the full TP degree. An
active slot always owns its base shard, so replicas at different degrees agree on most atoms. The
base shard of a vacant slot (the *orphans*) is spread over the replica's active slots, so that their
sizes differ by at most one atom.

Along the atom dimension, a slot's local tensor is the concatenation of the ranges that it owns. The
base shard comes first, always as a separate range. The adopted ranges follow in ascending order,
merged where they touch. Every type here is plain data that validates itself, and
raises ValueError.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import chain, pairwise, product, starmap
from operator import attrgetter
from typing import NamedTuple

from everstep.ntp.layout.atoms import USUAL_AXES, AtomCounts, Axis, axis_order
from everstep.ntp.layout.ranges import Range, deal


class SlotRef(NamedTuple):
    """A tensor-parallel slot of one replica. Ordered by replica, then slot."""

    replica: int
    slot: int


AxisBaseShards = tuple[Axis, tuple[Range, ...]]
"""A sharded axis, and the range of it that each TP rank owns at full TP (its base shard)."""


@dataclass(frozen=True, slots=True)
class AxisShards:
    """The TP ranks that own the sharding units (atoms) of one axis in one replica.

    Raises ValueError unless every atom is owned exactly once.
    """

    axis: Axis
    home: tuple[Range, ...]
    """The range that each TP rank owns at full TP (its base shard). These ranges are contiguous
    from 0."""
    owned: tuple[tuple[Range, ...], ...]
    """The ranges that each TP slot owns, in storage order, starting with its range in `home`. A
    slot without a GPU has ()."""

    def __post_init__(self) -> None:
        if not self.home or len(self.owned) != len(self.home):
            raise ValueError(
                f"{self.axis}: There are {len(self.home)} base shards for {len(self.owned)} slots. "
                "Each slot needs exactly one."
            )
        if self.home[0].start != 0 or not _touch(self.home):
            raise ValueError(
                f"{self.axis}: The base shards {self.home} must be contiguous from atom 0."
            )
        for slot, (home, pieces) in enumerate(zip(self.home, self.owned, strict=True)):
            if pieces and (pieces[:1] != (home,) or not _ascend(pieces[1:])):
                raise ValueError(
                    f"{self.axis}: Slot {slot} owns {pieces}. Its base shard {home} must come "
                    "first, followed by the adopted ranges, ascending and merged."
                )
        everything = sorted(piece for pieces in self.owned for piece in pieces)
        complete = everything and everything[0].start == 0 and everything[-1].stop == self.atoms
        if not complete or not _touch(everything):
            raise ValueError(
                f"{self.axis}: The ranges {self.owned} must cover atoms 0..{self.atoms} once each."
            )

    @property
    def atoms(self) -> int:
        """The number of sharding units (atoms) on the axis."""
        return self.home[-1].stop

    def holders(self, within: Range) -> tuple[tuple[int, Range], ...]:
        """Return which TP ranks own the range `within` of sharding units, such as KV groups.

        The result has (TP rank, subrange) pairs, sorted by subrange. Each subrange lies inside a
        single range of that rank's shard.
        """
        found = [
            (slot, Range(max(piece.start, within.start), min(piece.stop, within.stop)))
            for slot, pieces in enumerate(self.owned)
            for piece in pieces
            if piece.start < within.stop and within.start < piece.stop
        ]
        return tuple(sorted(found, key=lambda entry: entry[1].start))


def _touch(ranges: Sequence[Range]) -> bool:
    return [piece.start for piece in ranges[1:]] == [piece.stop for piece in ranges[:-1]]


def _ascend(ranges: Sequence[Range]) -> bool:
    return len(ranges) < 2 or all(first.stop < second.start for first, second in pairwise(ranges))


@dataclass(frozen=True, slots=True)
class ShardMap:
    """The TP ranks that own the sharding units (atoms) of one replica, for each axis of the model.

    Raises ValueError if there is no axis, or if the axes disagree, repeat or are out of order.
    """

    tp_base: int
    axes: tuple[AxisShards, ...]

    def __post_init__(self) -> None:
        axes = [shards.axis for shards in self.axes]
        if not axes or axes != sorted(set(axes), key=axis_order):
            raise ValueError(
                f"The axes {axes} must be one or more of {USUAL_AXES} in this order, followed by "
                "any others sorted by name."
            )
        for shards in self.axes:
            if len(shards.home) != self.tp_base:
                raise ValueError(
                    f"{shards.axis} has {len(shards.home)} slots but tp_base is {self.tp_base}."
                )

    @property
    def base_shards(self) -> tuple[AxisBaseShards, ...]:
        """Each sharding axis with its base shards, the ranges that the slots own at full TP."""
        return tuple((shards.axis, shards.home) for shards in self.axes)

    def axis(self, axis: Axis) -> AxisShards:
        """Return the TP ranks' shards on a sharding axis. Raises ValueError if it is unknown."""
        for shards in self.axes:
            if shards.axis == axis:
                return shards
        raise ValueError(
            f"The model has no {axis} atoms. Its axes are {[s.axis for s in self.axes]}."
        )

    def owned(self, axis: Axis, slot: int) -> tuple[Range, ...]:
        """Return a TP slot's ranges of sharding units (atoms) in storage order.

        The result is () for a slot without a GPU, and for an unknown slot or axis.
        """
        for shards in self.axes:
            if shards.axis == axis and 0 <= slot < self.tp_base:
                return shards.owned[slot]
        return ()

    def local_atoms(self, axis: Axis, slot: int) -> int:
        """Return the number of sharding units (atoms) that a TP slot owns.

        The result is 0 for a slot without a GPU, and for an unknown slot or axis.
        """
        return sum(len(piece) for piece in self.owned(axis, slot))


@dataclass(frozen=True, slots=True)
class ReplicaLayout:
    """The active TP slots of one replica, in ascending order, and the shard that each owns.

    Raises ValueError if an active slot owns no atoms, or a vacant slot owns some.
    """

    replica: int
    active: tuple[int, ...]
    shards: ShardMap

    def __post_init__(self) -> None:
        for shards in self.shards.axes:
            owners = tuple(slot for slot, pieces in enumerate(shards.owned) if pieces)
            if owners != self.active:
                raise ValueError(
                    f"In replica {self.replica}, slots {owners} own atoms of {shards.axis}, but "
                    f"the active slots are {self.active}."
                )

    @property
    def degree(self) -> int:
        """The replica's TP degree, which is its number of active TP ranks."""
        return len(self.active)


@dataclass(frozen=True, slots=True)
class ParallelLayout:
    """The layouts of all participating replicas, sorted by replica number, which may have gaps.

    Raises ValueError if there is no replica, a number repeats, or the replicas disagree on the base
    shards (the shards at full TP).
    """

    tp_base: int
    replicas: tuple[ReplicaLayout, ...]

    def __post_init__(self) -> None:
        numbers = [replica.replica for replica in self.replicas]
        if not numbers or numbers[0] < 0 or numbers != sorted(set(numbers)):
            raise ValueError(
                f"The replicas {numbers} must be one or more non-negative numbers, ascending."
            )
        base_shards = self.base_shards
        # Most replicas share one map: only the others need a comparison.
        first = self.replicas[0].shards
        others = [r.shards for r in self.replicas if r.shards is not first]
        if first.tp_base != self.tp_base or any(
            shards.base_shards != base_shards for shards in others
        ):
            raise ValueError(
                f"All replicas must have the same base shards for tp_base {self.tp_base}."
            )

    @property
    def base_shards(self) -> tuple[AxisBaseShards, ...]:
        """Each sharding axis with its base shards (those at full TP), which all replicas share."""
        return self.replicas[0].shards.base_shards

    def replica(self, number: int) -> ReplicaLayout:
        """Return the layout of replica `number`. Raises ValueError if there is no such replica."""
        index = bisect_left(self.replicas, number, key=attrgetter("replica"))
        if index < len(self.replicas) and self.replicas[index].replica == number:
            return self.replicas[index]
        raise ValueError(
            f"There is no replica {number}. The replicas are "
            f"{[replica.replica for replica in self.replicas]}."
        )

    def slots(self) -> tuple[SlotRef, ...]:
        """Return the active TP slots by replica and slot, the rank order of a pipeline stage."""
        slots = (product((replica.replica,), replica.active) for replica in self.replicas)
        return tuple(starmap(SlotRef, chain.from_iterable(slots)))


def full_layout(counts: AtomCounts, tp_base: int, replicas: int) -> ParallelLayout:
    """Return the layout of `replicas` replicas at full TP, where each slot owns its base shard.

    Base shards are contiguous and differ by at most one sharding unit (atom), with the larger ones
    first. Raises ValueError if an axis has some atoms but fewer than slots, or if there is no axis,
    slot or replica.
    """
    if tp_base < 1 or replicas < 1:
        raise ValueError(f"tp_base {tp_base} and replicas {replicas} must both be at least 1.")
    axes: list[AxisShards] = []
    for axis in counts.axes:
        atoms = counts.of(axis)
        if atoms < tp_base:
            raise ValueError(
                f"{atoms} {axis} atoms cannot fill {tp_base} slots. Lower tp_base to {atoms}."
            )
        # Slot i starts after i even shards, plus one atom for each larger shard before it.
        share, bigger = divmod(atoms, tp_base)
        starts = [slot * share + min(slot, bigger) for slot in range(tp_base + 1)]
        home = tuple(Range(starts[slot], starts[slot + 1]) for slot in range(tp_base))
        axes.append(AxisShards(axis, home, tuple((piece,) for piece in home)))
    shards = ShardMap(tp_base, tuple(axes))
    active = tuple(range(tp_base))
    return ParallelLayout(
        tp_base,
        tuple(ReplicaLayout(number, active, shards) for number in range(replicas)),
    )


def reduced(full: ReplicaLayout, active: tuple[int, ...]) -> ReplicaLayout:
    """Return what becomes of a `full` replica if only the slots `active` (ascending) are left."""
    if active == full.active:
        return full
    axes = tuple(_spread_orphans(shards, active) for shards in full.shards.axes)
    return ReplicaLayout(full.replica, active, ShardMap(full.shards.tp_base, axes))


def _spread_orphans(shards: AxisShards, active: tuple[int, ...]) -> AxisShards:
    orphans = [home for slot, home in enumerate(shards.home) if slot not in active]
    share, bigger = divmod(shards.atoms, len(active))
    # The lowest slots get the extra atoms. They also have the larger base shards, which stay whole.
    gains = [share + (n < bigger) - len(shards.home[slot]) for n, slot in enumerate(active)]
    owned: list[tuple[Range, ...]] = [()] * len(shards.home)
    for slot, gained in zip(active, deal(orphans, gains), strict=True):
        owned[slot] = (shards.home[slot], *gained)
    return replace(shards, owned=tuple(owned))
