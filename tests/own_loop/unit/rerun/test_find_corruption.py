"""Whose state is wrong, where one slot is known to be, at random layouts."""

from __future__ import annotations

import random
from dataclasses import dataclass

import pytest
from builders import model_shape, replica_layout

from everstep.ntp.layout.geometry import ShardMap
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.own_loop.rerun.corruption import MODULUS, Corruption, Digests, find_corruption

BASE, KINDS = 3, 3


@dataclass
class Job:
    """The digests of replicas that agree. Each has its active slots, and `stages` stages."""

    rng: random.Random
    active: list[tuple[int, ...]]
    stages: int = 1

    def __post_init__(self) -> None:
        self.shards: dict[int, ShardMap] = {
            number: replica_layout(model_shape(), BASE, active).shards
            for number, active in enumerate(self.active)
        }
        self.digests: dict[Coordinate, Digests] = {}
        for stage in range(self.stages):
            base_shards = [[self.number() for _ in range(BASE)] for _ in range(KINDS)]
            copies = [self.number() for _ in range(KINDS)]
            # What a vacant slot had is divided in the same way wherever the same slots are left.
            divided: dict[tuple[int, ...], list[dict[int, int]]] = {}
            for number, active in enumerate(self.active):
                parts = divided.setdefault(
                    active, [self.divide(each, active) for each in base_shards]
                )
                for slot in active:
                    self.digests[Coordinate(number, stage, slot)] = tuple(
                        (own[slot], copy) for own, copy in zip(parts, copies, strict=True)
                    )

    def number(self) -> int:
        return self.rng.randrange(MODULUS)

    def divide(self, base_shards: list[int], active: tuple[int, ...]) -> dict[int, int]:
        """The digests of the slots: of their base shards, and of parts of the vacant ones."""
        own = {slot: base_shards[slot] for slot in active}
        for slot in set(range(BASE)) - set(active):
            rest = base_shards[slot]
            for taker in active[1:]:
                part = self.number()
                own[taker] = (own[taker] + part) % MODULUS
                rest -= part
            own[active[0]] = (own[active[0]] + rest) % MODULUS
        return own

    def spoil(self, place: Coordinate, copied: bool) -> None:
        """Change a digest: that of a replicated tensor, or of the slot's own atoms."""
        kinds = [list(pair) for pair in self.digests[place]]
        kinds[self.rng.randrange(KINDS)][copied] = self.number()
        self.digests[place] = tuple((own, copy) for own, copy in kinds)

    def find(self, *altered: Coordinate) -> Corruption:
        return find_corruption(self.digests, altered, self.shards)


FULL = tuple(range(BASE))


@pytest.mark.parametrize("seed", range(40))
def test_the_wrong_slot_is_found_among_three_replicas(seed: int) -> None:
    rng = random.Random(seed)
    active = [FULL, FULL, rng.choice([FULL, (0, 2), (1,)])]
    job = Job(rng, active, rng.choice((1, 3)))
    assert job.find() == Corruption(frozenset(), False)
    place, copied = rng.choice(sorted(job.digests)), rng.random() < 0.5
    job.spoil(place, copied)
    found = job.find()
    assert not found.is_tied
    if copied or active[place.replica] == FULL:
        assert found.wrong == {place}
    else:
        # No other replica has its layout, so all that is known is that one of its slots is wrong.
        row = {each for each in job.digests if each[:2] == place[:2]}
        assert found.wrong == row


def test_two_replicas_are_tied_unless_one_knows_that_it_changed() -> None:
    job, place = Job(random.Random(1), [FULL, (0, 2)]), Coordinate(1, 0, 2)
    job.spoil(place, copied=False)
    assert job.find() == Corruption(frozenset(), True)
    assert job.find(place) == Corruption(frozenset({place}), False)


def test_what_every_slot_holds_is_settled_within_two_replicas() -> None:
    job, place = Job(random.Random(2), [FULL, FULL]), Coordinate(0, 0, 2)
    job.spoil(place, copied=True)
    assert job.find() == Corruption(frozenset({place}), False)
