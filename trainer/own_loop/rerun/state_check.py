"""Detects silent data corruption: state that changed without an update or differs between replicas.

Every `sdc.every_steps` steps, each rank digests its parameters and Adam moments twice: right after
an update, and before the next one. The second digest is added to the commit vote, weighted so that
the sum over all ranks is zero if the replicas agree. So a healthy step needs no extra collective.
If the sum is not zero, or a rank's state changed between its two digests, all ranks exchange their
digests to find the corrupt ranks (`trainer.own_loop.rerun.corruption`).

With the distributed optimizer, the holders of each optimizer shard must agree on that shard, and
all replicas must agree on the gathered parameters. With expert parallelism, all copies of an expert
must agree.

With `sdc.check_reduced`, every vote also carries a digest of the all-reduced gradients. Ranks that
hold the same state must have the same gradients, so a mismatch is found before any update is
applied.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain

import torch
import torch.distributed as dist

from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.ntp.layout.geometry import ShardMap
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.roles import Holders
from everstep.ntp.uneven.comm.process_groups import ProcessGroups
from everstep.trainer.own_loop.rerun.corruption import Corruption, Digests, find_corruption
from everstep.trainer.own_loop.rerun.state_digest import (
    LIMBS,
    MODULUS,
    Compared,
    joined,
    limbs,
    state_digest,
)

MULTIPLIERS = (1, 0x9E3779B97F4A7C15, 0xBF58476D1CE4E5B9)
"""The factors on the digests of the weights and of each Adam moment. They differ, so that the same
change in two of these tensors does not cancel out."""
COPIED, EXPERTS, GATHERED = 0x94D049BB133111EB, 0xD6E8FEB86659FD93, 0xA0761D6478BD642F
"""The factors on the digests of replicated tensors, expert-parallel experts and all-gathered
parameters."""


class StateCheck:
    """One rank's checks for silent data corruption, which compare checksums between replicas.

    A new one is created whenever the job is reconfigured. `states` is the dense weights and
    optimizer state, followed by those of each copy of experts on this rank. They are compared every
    `every` steps, or never if that is None. The all-gathered `parameters`, if given, are compared
    in the same steps. The `gradients`, if given, are compared in every step.
    """

    def __init__(
        self,
        every: int | None,
        states: Sequence[Sequence[Compared]],
        gradients: Compared | None,
        parameters: Compared | None,
        plan: OwnLoopPlan,
        place: Coordinate,
        groups: ProcessGroups,
        device: torch.device,
    ) -> None:
        has_others = len(plan.layout.replicas) > 1
        self._every = every if has_others else None
        self._gradients = gradients if has_others else None
        self._plan, self._place = plan, place
        self._states, self._parameters = states, parameters
        self._everybody = (tuple(layout.replica for layout in plan.layout.replicas),)
        self._holders = plan.holders or self._everybody
        self._groups, self._device = groups, device
        self._after: tuple[Digests, ...] | None = None
        self._before: tuple[Digests, ...] = ()
        self._computed_with: Digests = ()
        self._reduced: Digests = ()
        self.is_violated = False
        """Whether the last commit vote showed that some rank's state is corrupt."""
        self.sums_differ = False
        """Whether the last vote showed that the all-reduced gradients differ between replicas."""

    def is_due(self, step: int) -> bool:
        """Return whether the replicas' weights and Adam moments are compared in `step`."""
        return self._every is not None and step > 0 and step % self._every == 0

    def has_digests(self, step: int) -> bool:
        """Return whether `step` computes corruption checksums, which needs a GPU sync."""
        return self._gradients is not None or self.is_due(step)

    def updated(self, step: int) -> None:
        """Checksum the updated weights and Adam moments, if the next step checks for corruption."""
        self._after = self._digests() if self.is_due(step + 1) else None

    def claim(self, step: int) -> list[float]:
        """Return the checksums that this rank adds to the final all-reduce of `step`.

        Their sums over all ranks reveal silent data corruption. Call this after the step's last use
        of the weights and optimizer state.
        """
        is_due = self.is_due(step)
        self._before = self._digests() if is_due else ()
        self._computed_with = (
            state_digest([self._parameters]) if self._parameters and is_due else ()
        )
        self._reduced = state_digest([self._gradients]) if self._gradients else ()
        state = self._balance(self._computed_with, self._everybody) * GATHERED
        if is_due:
            state += self._balance(self._before[0], self._holders) + self._of_experts()
        gradients = self._balance(self._reduced, self._holders)
        is_altered = is_due and self._is_altered
        return [*limbs(state % MODULUS), *limbs(gradients % MODULUS), float(is_altered)]

    def _of_experts(self) -> int:
        """Return this rank's term of a global sum that is 0 if each expert's copies agree."""
        experts, copies, total = self._plan.experts, self._before[1:], 0
        for copy, digests in enumerate(copies):
            assert experts is not None
            others = len(experts.layout.replicas) * len(copies) - 1
            own = -others if copy == 0 and experts.is_first(self._place.slot_ref) else 1
            total += own * sum(f * mine for f, (mine, _) in zip(MULTIPLIERS, digests, strict=True))
        return total * EXPERTS

    def _balance(self, digests: Digests, holders: Holders) -> int:
        """Return this rank's term of a sum over all ranks that is zero if their checksums agree.

        `holders` lists, for each optimizer shard, the replicas that must have identical copies of
        it. Tensors that are not TP-sharded must be identical on all TP ranks. In each set of ranks
        that must agree, the first rank subtracts its checksum once for every other rank, and the
        other ranks add theirs.
        """
        if not digests:
            return 0
        replicas, coordinate, own = self._plan.layout.replicas, self._place, 0
        for number, shard_holders in enumerate(holders):
            if coordinate.replica in shard_holders:
                # The same change in two shards must not cancel out.
                own = (2 * number + 1) * (
                    1 - len(shard_holders) if coordinate.replica == shard_holders[0] else 1
                )
        is_first = coordinate.slot_ref == (replicas[0].replica, replicas[0].active[0])
        whole = 1 - is_first * sum(layout.degree for layout in replicas)
        return sum(
            factor * (own * mine + COPIED * whole * copied)
            for factor, (mine, copied) in zip(MULTIPLIERS, digests, strict=False)
        )

    def hear(self, claims: list[float]) -> None:
        """Record whether the all-reduced checksums show corrupt training state or gradients."""
        state, gradients, altered = claims[:LIMBS], claims[LIMBS:-1], claims[-1]
        self.is_violated = altered > 0 or joined(state) != 0
        self.sums_differ = joined(gradients) != 0

    def find(self) -> Corruption:
        """Find the ranks whose weights or optimizer state are corrupt.

        All ranks must call this once the checksums have shown corruption (`is_violated`).
        """
        found = self._compare(self._before[0], self._holders, self._is_altered)
        if self._computed_with:
            found += self._compare(self._computed_with, self._everybody, self._is_altered)
        if self._before[1:]:
            found.append(self._compare_experts())
        return _together(found)

    def find_wrong_sums(self) -> Corruption:
        """Find the ranks whose all-reduced gradients differ from those of the other replicas.

        All ranks must call this if `sums_differ` is true.
        """
        return _together(self._compare(self._reduced, self._holders, False))

    def _compare(self, here: Digests, holders: Holders, is_altered_here: bool) -> list[Corruption]:
        """Find corrupt ranks by comparing checksums between the ranks that hold the same data.

        Replicated tensors are compared across all ranks, and each optimizer shard across its
        `holders`.
        """
        digests, altered = self._gathered(here, is_altered_here)
        shards = {layout.replica: layout.shards for layout in self._plan.layout.replicas}
        replicated = {p: tuple((0, whole) for _, whole in pairs) for p, pairs in digests.items()}
        found = [find_corruption(replicated, altered, shards)]
        for replicas in map(set, holders):
            own = {
                p: tuple((n, 0) for n, _ in e) for p, e in digests.items() if p.replica in replicas
            }
            found.append(find_corruption(own, altered & own.keys(), shards))
        return found

    def _compare_experts(self) -> Corruption:
        """Find corrupt ranks by comparing the checksums of all copies of the MoE experts."""
        experts = self._plan.experts
        assert experts is not None
        digests: dict[Coordinate, Digests] = {}
        hosts: dict[Coordinate, Coordinate] = {}
        shards: dict[int, ShardMap] = {}
        for copy, here in enumerate(self._before[1:]):
            found, altered = self._gathered(here, self._is_altered)
            for coordinate, pairs in found.items():
                ep_group, slot = experts.held[coordinate.slot_ref][copy]
                # There are either several EP groups, or several copies in one group.
                held = Coordinate(ep_group + copy, coordinate.stage, slot)
                digests[held], hosts[held] = pairs, coordinate
                shards[held.replica] = experts.layout.replica(ep_group).shards
        corrupt = find_corruption(digests, (e for e in hosts if hosts[e] in altered), shards)
        return Corruption(frozenset(hosts[wrong] for wrong in corrupt.wrong), corrupt.is_tied)

    def _gathered(
        self, digests_here: Digests, is_altered_here: bool
    ) -> tuple[dict[Coordinate, Digests], set[Coordinate]]:
        """All-gather the checksums of the ranks' weights and optimizer state.

        Also returns the ranks whose state changed outside an optimizer step.
        """
        coordinates = [coordinate for coordinate, _ in self._plan.placement]
        flat = [part for number in chain(*digests_here) for part in limbs(number)]
        table = torch.zeros(
            len(coordinates), len(flat) + 1, dtype=torch.float64, device=self._device
        )
        mine = torch.tensor([*flat, float(is_altered_here)], dtype=torch.float64)
        table[coordinates.index(self._place)] = mine
        dist.all_reduce(table, group=self._groups.world)
        digests: dict[Coordinate, Digests] = {}
        altered = set[Coordinate]()
        for coordinate, (*parts, is_altered) in zip(
            coordinates, self._groups.world.read_together(table).tolist(), strict=True
        ):
            numbers = [joined(parts[i : i + LIMBS]) for i in range(0, len(parts), LIMBS)]
            digests[coordinate] = tuple(zip(numbers[::2], numbers[1::2], strict=True))
            if is_altered:
                altered.add(coordinate)
        return digests, altered

    @property
    def _is_altered(self) -> bool:
        return self._after is not None and self._after != self._before

    def _digests(self) -> tuple[Digests, ...]:
        return tuple(map(state_digest, self._states))


def _together(found: Sequence[Corruption]) -> Corruption:
    wrong = frozenset[Coordinate]().union(*(corruption.wrong for corruption in found))
    return Corruption(wrong, any(corruption.is_tied for corruption in found))
