"""No data set strays from its weight by more than a sample, at any moment."""

from __future__ import annotations

from collections import Counter
from itertools import islice

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from everstep.trainer.own_loop.data.blend import MAX_PARTS, Blend, whole_parts


@settings(max_examples=50, deadline=None)
@given(weights=st.lists(st.integers(1, 60), min_size=1, max_size=12))
def test_every_prefix_follows_the_weights(weights: list[int]) -> None:
    blend, total = Blend(weights), sum(weights)
    counts = Counter[int]()
    for sample in range(2 * total + 3):
        number, place = blend.at(sample)
        assert place == counts[number]
        counts[number] += 1
        for each, weight in enumerate(weights):
            assert abs(counts[each] - weight * (sample + 1) / total) <= 1


def test_weights_are_taken_as_they_are_written() -> None:
    assert whole_parts([0.3, 0.7]) == [3, 7]
    assert whole_parts([0.1, 0.1, 0.1]) == [1, 1, 1]
    assert whole_parts([250, 750]) == [1, 3]


def test_unwieldy_weights_are_rounded() -> None:
    weights = [1234567.0, 7654321.0, 1111111.0]
    parts = whole_parts(weights)
    assert sum(parts) == MAX_PARTS
    for part, weight in zip(parts, weights, strict=True):
        assert part / MAX_PARTS == pytest.approx(weight / sum(weights), abs=1e-5)


def test_a_weight_of_nothing_is_refused() -> None:
    with pytest.raises(
        ValueError, match=r"weight 1 is less than 1/65536 of the sum of all weights"
    ):
        Blend([1.0, 999_999_999.0])


def test_the_order_repeats_itself() -> None:
    blend = Blend([2, 1])
    assert [blend.at(sample) for sample in islice(range(6), 6)] == [
        *[blend.at(sample) for sample in range(3)],
        *[(number, place + (2 if number == 0 else 1)) for number, place in map(blend.at, range(3))],
    ]
