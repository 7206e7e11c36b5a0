"""Layouts: which slot (TP rank) of which replica owns which atoms (units of sharding).

These are the results of `ntp.layout.compat`. A running job does not use them.

On every axis, slot i has a *base shard* (`home`): the atoms that it owns at the full TP degree. An
active slot always owns its base shard, so replicas at different degrees agree on most atoms. The
base shard of a vacant slot (the *orphans*) is spread over the replica's active slots, so that their
sizes differ by at most one atom.

Along the atom dimension, a slot's local tensor is the concatenation of the ranges that it owns. The
base shard comes first, always as a separate range. The adopted ranges follow in ascending order,
merged where they touch.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from everstep.ntp.layout.atoms import AXES, AtomCounts, Axis
from everstep.ntp.layout.ranges import Range, deal


@dataclass(frozen=True, slots=True)
class AxisShards:
    """The TP ranks that own the sharding units (atoms) of one axis in one replica."""

    axis: Axis
    home: tuple[Range, ...]
    """The range that each TP rank owns at full TP (its base shard). These ranges are contiguous
    from 0."""
    owned: tuple[tuple[Range, ...], ...]
    """The ranges that each TP slot owns, in storage order, starting with its range in `home`. A
    slot without a GPU has ()."""

    @property
    def atoms(self) -> int:
        """The number of sharding units (atoms) on the axis."""
        return self.home[-1].stop


@dataclass(frozen=True, slots=True)
class ShardMap:
    """The TP ranks that own the sharding units (atoms) of one replica, on each axis."""

    tp_base: int
    axes: tuple[AxisShards, ...]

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
    """The active TP slots of one replica, in ascending order, and the shard that each owns."""

    replica: int
    active: tuple[int, ...]
    shards: ShardMap

    @property
    def degree(self) -> int:
        """The replica's TP degree, which is its number of active TP ranks."""
        return len(self.active)


@dataclass(frozen=True, slots=True)
class ParallelLayout:
    """The layouts of all participating replicas, sorted by replica number, which may have gaps."""

    tp_base: int
    replicas: tuple[ReplicaLayout, ...]

    def replica(self, number: int) -> ReplicaLayout:
        """Return the layout of replica `number`. Raises ValueError if there is no such replica."""
        for replica in self.replicas:
            if replica.replica == number:
                return replica
        raise ValueError(
            f"There is no replica {number}. The replicas are "
            f"{[replica.replica for replica in self.replicas]}."
        )


def full_layout(counts: AtomCounts, tp_base: int, replicas: int) -> ParallelLayout:
    """Return the layout of `replicas` replicas at full TP, where each slot owns its base shard.

    Base shards are contiguous and differ by at most one sharding unit (atom), with the larger ones
    first. Raises ValueError if an axis has some atoms but fewer than slots, or if there is no axis,
    slot or replica.
    """
    if tp_base < 1 or replicas < 1:
        raise ValueError(f"tp_base {tp_base} and replicas {replicas} must both be at least 1.")
    if not counts.axes:
        raise ValueError(f"The model needs atoms on one or more of the axes {AXES}.")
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
