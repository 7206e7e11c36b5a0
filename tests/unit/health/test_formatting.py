"""Durations and errors as people write them."""

from __future__ import annotations

import pytest

from everstep.health.formatting import GIST_CHARACTERS, duration, gist

PEER = "Connection closed by peer [127.0.0.1]:17273"


@pytest.mark.parametrize(
    ("seconds", "words"),
    [
        (0, "0 s"),
        (0.234, "0.23 s"),
        (9.97, "10 s"),
        (59.9984, "60 s"),
        (125, "2 min 5 s"),
        (3599.7, "1 h"),
        (5400, "1 h 30 min"),
        (1e6, "11 d 14 h"),
    ],
)
def test_durations(seconds: float, words: str) -> None:
    assert duration(seconds) == words


def test_an_error_of_gloo_keeps_its_address() -> None:
    place = "[/pytorch/third_party/gloo/gloo/transport/tcp/pair.cc:538] "
    assert gist(f"{place}{PEER}\nException raised from\n") == PEER
    assert gist(f"RuntimeError: {place}{PEER}") == f"RuntimeError: {PEER}"


@pytest.mark.parametrize("before", range(GIST_CHARACTERS - len(PEER) - 2, GIST_CHARACTERS + 1))
def test_a_long_error_is_cut_between_words(before: int) -> None:
    error = "x" * before + " " + PEER
    beginning = gist(error).removesuffix(" ...")
    assert before <= len(beginning) <= GIST_CHARACTERS
    assert f"{error} ".startswith(f"{beginning} ")


def test_an_error_without_words() -> None:
    assert gist("") == gist("\n ") == ""
