"""Finding the device that caused a wrong result, from the first mismatch that each rank saw."""

from __future__ import annotations

import random

import pytest

from everstep.ntp.layout.coordinate import Coordinate
from everstep.trainer.features.numerics.judging.culprit import FirstWrong, find_culprit

CLEAN = FirstWrong(None)


def spread(
    rng: random.Random, stages: int, slots: int
) -> tuple[Coordinate, dict[Coordinate, FirstWrong]]:
    """A device errs, and its error spreads: to its stage with the next collective, and to each next
    stage with what is sent there, slot by slot."""
    culprit = Coordinate(1, rng.randrange(stages), rng.randrange(slots))
    number = rng.randrange(50)
    signs = {
        Coordinate(r, s, t): CLEAN for r in (0, 1) for s in range(stages) for t in range(slots)
    }
    for slot in range(slots):
        own = slot == culprit.slot
        signs[Coordinate(1, culprit.stage, slot)] = FirstWrong(number if own else number + 1)
    for stage in range(stages):
        if stage != culprit.stage:
            # Either all slots receive something wrong, or only that of the culprit does.
            all_receive, received = rng.random() < 0.5, rng.randrange(50)
            for slot in range(slots):
                foreign = all_receive or slot == culprit.slot
                sign = FirstWrong(received if foreign else received + 1, foreign)
                signs[Coordinate(1, stage, slot)] = sign
    return culprit, signs


@pytest.mark.parametrize("seed", range(50))
def test_the_rank_that_gave_something_wrong_first_is_the_culprit(seed: int) -> None:
    rng = random.Random(seed)
    culprit, signs = spread(rng, rng.choice((1, 2, 4)), rng.choice((1, 2, 4)))
    assert find_culprit(signs) == culprit


def test_bad_data_has_no_culprit() -> None:
    both = {Coordinate(0, 0, slot): FirstWrong(0) for slot in (0, 1)}
    assert find_culprit(both) is None
    assert find_culprit({Coordinate(0, 0, 0): CLEAN}) is None
