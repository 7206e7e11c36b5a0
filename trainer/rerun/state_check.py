"""Looks for state that changed without an update, or differs between replicas.

Every `sdc.every_steps` steps each rank digests its parameters and moments twice: right after an
update, and before the next one. The second digest travels in the commit vote, weighted so that the
sum over all ranks is zero if replicas agree. So a step in which nothing is wrong has no further
collective. If the sum is not zero, or a rank finds that its state changed in between, all ranks
exchange their digests and find out who is wrong (`trainer.rerun.corruption`).

With the distributed optimizer, the holders of each shard must agree on that, and all replicas on
the gathered parameters. So must the copies of the experts that teams own.

With `sdc.check_reduced` a digest of the summed gradients travels in each vote too. All who hold the
same state must have the same sums, and if one does not, this is known before any update is applied.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain

import torch
import torch.distributed as dist

from everstep.elastic.protocol.plan import Plan
from everstep.ntp.comm.process_groups import ProcessGroups
from everstep.ntp.layout.geometry import ShardMap
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.roles import Holders
from everstep.trainer.rerun.corruption import Corruption, Digests, find_corruption
from everstep.trainer.rerun.state_digest import (
    LIMBS,
    MODULUS,
    Compared,
    joined,
    limbs,
    state_digest,
)

MULTIPLIERS = (1, 0x9E3779B97F4A7C15, 0xBF58476D1CE4E5B9)
"""Of the kinds of state: the same change in two of them must not cancel out."""
COPIED, EXPERTS, GATHERED = 0x94D049BB133111EB, 0xD6E8FEB86659FD93, 0xA0761D6478BD642F
"""The same for replicated tensors, the experts of teams, and gathered parameters."""


class StateCheck:
    """The checks of one generation, in the process at `place`.

    `every`: steps between two checks of the state; None: there are none. `states` are that of the
    replica, and then the copies of the team's experts. `gradients` are checked in each vote, and
    the gathered `parameters` with the state, unless they are None.
    """

    def __init__(
        self,
        every: int | None,
        states: Sequence[Sequence[Compared]],
        gradients: Compared | None,
        parameters: Compared | None,
        plan: Plan,
        place: Coordinate,
        groups: ProcessGroups,
        device: torch.device,
    ) -> None:
        has_others = len(plan.layout.replicas) > 1
        self._every = every if has_others else None
        self._gradients = gradients if has_others else None
        self._plan, self._place = plan, place
        self._states, self._parameters = states, parameters
        self._everybody = (tuple(each.replica for each in plan.layout.replicas),)
        self._holders = plan.holders or self._everybody
        self._groups, self._device = groups, device
        self._after: tuple[Digests, ...] | None = None
        self._before: tuple[Digests, ...] = ()
        self._computed_with: Digests = ()
        self._reduced: Digests = ()
        self.is_violated = False
        """Whether the last vote showed that something is wrong with the state."""
        self.sums_differ = False
        """Whether it showed that replicas have different sums of the gradients."""

    def is_due(self, step: int) -> bool:
        """Whether state is compared in the vote of `step`."""
        return self._every is not None and step > 0 and step % self._every == 0

    def has_digests(self, step: int) -> bool:
        """Whether `claim` waits for the GPU in `step`."""
        return self._gradients is not None or self.is_due(step)

    def updated(self, step: int) -> None:
        """The state has the update of `step`, and rests until the next one."""
        self._after = self._digests() if self.is_due(step + 1) else None

    def claim(self, step: int) -> list[float]:
        """What this rank adds to the vote of `step`, which does not use the state any more."""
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
        """What adds up to zero over all ranks if all copies of the experts agree."""
        experts, copies, total = self._plan.experts, self._before[1:], 0
        for copy, each in enumerate(copies):
            assert experts is not None
            others = len(experts.layout.replicas) * len(copies) - 1
            own = -others if copy == 0 and experts.is_first(self._place.slot_ref) else 1
            total += own * sum(f * mine for f, (mine, _) in zip(MULTIPLIERS, each, strict=True))
        return total * EXPERTS

    def _balance(self, digests: Digests, holders: Holders) -> int:
        """What adds up to zero over all ranks if the `holders` of each shard agree on it, and all
        slots on the replicated tensors: the first one subtracts what all others add."""
        if not digests:
            return 0
        replicas, place, own = self._plan.layout.replicas, self._place, 0
        for number, some in enumerate(holders):
            if place.replica in some:
                # The same change in two shards must not cancel out.
                own = (2 * number + 1) * (1 - len(some) if place.replica == some[0] else 1)
        is_first = place.slot_ref == (replicas[0].replica, replicas[0].active[0])
        whole = 1 - is_first * sum(each.degree for each in replicas)
        return sum(
            factor * (own * mine + COPIED * whole * copied)
            for factor, (mine, copied) in zip(MULTIPLIERS, digests, strict=False)
        )

    def hear(self, claims: list[float]) -> None:
        """The sum of all claims, as the vote gave it."""
        state, gradients, altered = claims[:LIMBS], claims[LIMBS:-1], claims[-1]
        self.is_violated = altered > 0 or joined(state) != 0
        self.sums_differ = joined(gradients) != 0

    def find(self) -> Corruption:
        """Whose state is wrong; all ranks must ask, behind a vote that was violated."""
        found = self._compare(self._before[0], self._holders, self._is_altered)
        if self._computed_with:
            found += self._compare(self._computed_with, self._everybody, self._is_altered)
        if self._before[1:]:
            found.append(self._compare_experts())
        return _together(found)

    def find_wrong_sums(self) -> Corruption:
        """Who has other sums of the gradients; all ranks must ask, behind a vote that said so."""
        return _together(self._compare(self._reduced, self._holders, False))

    def _compare(self, here: Digests, holders: Holders, is_altered_here: bool) -> list[Corruption]:
        """Compare the replicated tensors among all, and each shard among its holders."""
        digests, altered = self._gathered(here, is_altered_here)
        shards = {each.replica: each.shards for each in self._plan.layout.replicas}
        replicated = {p: tuple((0, whole) for _, whole in each) for p, each in digests.items()}
        found = [find_corruption(replicated, altered, shards)]
        for some in map(set, holders):
            own = {p: tuple((n, 0) for n, _ in e) for p, e in digests.items() if p.replica in some}
            found.append(find_corruption(own, altered & own.keys(), shards))
        return found

    def _compare_experts(self) -> Corruption:
        """Each copy of the experts is compared as if it were a replica."""
        experts = self._plan.experts
        assert experts is not None
        digests: dict[Coordinate, Digests] = {}
        hosts: dict[Coordinate, Coordinate] = {}
        shards: dict[int, ShardMap] = {}
        for copy, here in enumerate(self._before[1:]):
            found, altered = self._gathered(here, self._is_altered)
            for place, each in found.items():
                ep_group, slot = experts.held[place.slot_ref][copy]
                # There are several teams, or several copies in one.
                held = Coordinate(ep_group + copy, place.stage, slot)
                digests[held], hosts[held] = each, place
                shards[held.replica] = experts.layout.replica(ep_group).shards
        corrupt = find_corruption(digests, (e for e in hosts if hosts[e] in altered), shards)
        return Corruption(frozenset(hosts[each] for each in corrupt.wrong), corrupt.is_tied)

    def _gathered(
        self, digests_here: Digests, is_altered_here: bool
    ) -> tuple[dict[Coordinate, Digests], set[Coordinate]]:
        """The digests of all places, and those whose state is altered."""
        places = [place for place, _ in self._plan.placement]
        flat = [part for number in chain(*digests_here) for part in limbs(number)]
        table = torch.zeros(len(places), len(flat) + 1, dtype=torch.float64, device=self._device)
        mine = torch.tensor([*flat, float(is_altered_here)], dtype=torch.float64)
        table[places.index(self._place)] = mine
        dist.all_reduce(table, group=self._groups.world)
        digests: dict[Coordinate, Digests] = {}
        altered = set[Coordinate]()
        for place, (*parts, is_altered) in zip(
            places, self._groups.world.read_together(table).tolist(), strict=True
        ):
            numbers = [joined(parts[i : i + LIMBS]) for i in range(0, len(parts), LIMBS)]
            digests[place] = tuple(zip(numbers[::2], numbers[1::2], strict=True))
            if is_altered:
                altered.add(place)
        return digests, altered

    @property
    def _is_altered(self) -> bool:
        return self._after is not None and self._after != self._before

    def _digests(self) -> tuple[Digests, ...]:
        return tuple(map(state_digest, self._states))


def _together(found: Sequence[Corruption]) -> Corruption:
    wrong = frozenset[Coordinate]().union(*(each.wrong for each in found))
    return Corruption(wrong, any(each.is_tied for each in found))
