"""Permutations that are computed position by position contain each number once."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from everstep.trainer.own_loop.data.permutation import key_of, order_of, permuted

KEYS = st.integers(0, 2**64 - 1)


@given(size=st.integers(1, 300), key=KEYS)
def test_each_number_is_at_one_place(size: int, key: int) -> None:
    assert sorted(permuted(place, size, key) for place in range(size)) == list(range(size))
    assert sorted(order_of(size, key).tolist()) == list(range(size))


def test_orders_look_random() -> None:
    order = [permuted(place, 1000, key_of(3)) for place in range(1000)]
    assert sum(place == number for place, number in enumerate(order)) < 10
    assert sum(abs(a - b) < 20 for a, b in pairwise(order)) < 100
    assert order != [permuted(place, 1000, key_of(4)) for place in range(1000)]


def test_keys_depend_on_every_number_and_their_order() -> None:
    keys = {key_of(*numbers) for numbers in [(), (0,), (0, 0), (1,), (1, 2), (2, 1), (1, 2, 0)]}
    assert len(keys) == 7
