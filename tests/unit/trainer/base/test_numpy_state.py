"""The kept state of numpy's global generator is always its present one."""

import random

import numpy as np

from everstep.trainer.base.numpy_state import numpy_state


def test_the_state_follows_draws_gaussians_and_seeds():
    before, chance = np.random.get_state(), random.Random(0)
    changes = np.random.rand, np.random.randn, lambda: np.random.seed(chance.randrange(2)), int
    for _ in range(300):
        chance.choice(changes)()
        np.testing.assert_equal(numpy_state(), np.random.get_state())
    np.random.seed(0)
    assert numpy_state() is numpy_state()
    np.random.set_state(before)


def test_a_restored_gaussian_is_seen_although_the_words_are_the_same():
    before = np.random.get_state()
    np.random.seed(0)
    positions = set()
    for _ in range(2000):
        np.random.randn()
        with_gaussian = np.random.get_state()
        np.random.randn()
        numpy_state()
        np.random.set_state(with_gaussian)
        assert numpy_state()[2:] == with_gaussian[2:]
        positions.add(np.random.get_state()[2])
        np.random.randn()
    assert 624 in positions
    np.random.set_state(before)
