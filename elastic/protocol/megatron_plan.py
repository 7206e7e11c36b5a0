"""The plan of a job on Megatron's loop, on which no state moves between workers."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.snapshots import Guest, MegatronPart
from everstep.ntp.layout.groups import Coordinate


class MegatronPlan(Plan, frozen=True, tag="MegatronPlan", array_like=True, kw_only=True):
    """A plan whose ranks all start from a snapshot, a checkpoint or the script's initial state."""

    megatron: MegatronPart

    @property
    def guests(self) -> tuple[Guest, ...]:
        """The reduced-TP replicas that run outside Megatron's torch.distributed world."""
        return self.megatron.guests

    @property
    def is_in_place(self) -> bool:
        """Whether some ranks have already run the script in their process."""
        return self.megatron.in_place

    def skips(self, step: int) -> bool:
        """Return whether the job skips the iteration of `step`."""
        return any(part.start <= step < part.stop for part in self.left_out)

    def megatron_rank(self, place: Coordinate) -> int:
        """Return a worker's global rank in Megatron's order, with reduced-TP replicas last."""
        guest = self.guest_of(place.replica)
        if guest is None:
            return self.rank_in_world(place)
        before = self.guests[: self.guests.index(guest)]
        others = sum(len(self.rows[replica]) for earlier in before for replica in earlier.replicas)
        return len(self.whole_placement) + others + self.rank_in_world(place)

    def rank_in_world(self, place: Coordinate) -> int:
        """Return the rank of the worker at `place` in its torch.distributed world.

        Full-TP replicas share Megatron's world, and each group of reduced-TP replicas has its own.
        """
        guest = self.guest_of(place.replica)
        replicas = guest.replicas if guest else self.full_tp_replicas
        adjacent = self.megatron.adjacent_replicas or len(replicas)
        block, within = divmod(self._numbers_in_world[place.replica], adjacent)
        row = (block * self.stages_of(place.replica) + place.stage) * adjacent + within
        active = self.layout.replica(place.replica).active
        return row * len(active) + active.index(place.slot)

    @cached_property
    def _numbers_in_world(self) -> Mapping[int, int]:
        worlds = self.full_tp_replicas, *(guest.replicas for guest in self.guests)
        return {replica: number for world in worlds for number, replica in enumerate(world)}
