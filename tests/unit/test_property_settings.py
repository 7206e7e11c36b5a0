"""`tests.properties` relies on private names of hypothesis, so these tests check its effect."""

from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.internal.conjecture import providers

from tests import properties


def examples(**own_settings):
    """Return what a test with two parametrized cases draws in one of them."""
    drawn = []

    @settings(**own_settings)
    @given(st.integers())
    def test(number):
        drawn.append(number)

    properties.scale_examples([SimpleNamespace(function=test)] * 2)
    test()
    return drawn


@pytest.mark.skipif(properties.SEARCH, reason="EVERSTEP_SEARCH is set")
def test_examples_are_the_same_whichever_modules_are_imported(monkeypatch):
    first = examples(max_examples=200)
    monkeypatch.setattr(providers, "_local_constants", providers.Constants(integers={123456}))
    providers.CONSTANTS_CACHE.cache.clear()
    assert len(first) == 200
    assert examples(max_examples=200) == first


def test_a_search_is_random_and_longer_despite_a_tests_own_settings(monkeypatch):
    monkeypatch.setattr(properties, "SEARCH", 3)
    first, second = (examples(max_examples=10, derandomize=True) for _ in range(2))
    assert len(first) == len(second) == 30
    assert first != second
