"""What the replays of a step say about its NaN or spike."""

import math
from math import inf, nan

import pytest

from everstep.trainer.features.numerics.judging.verdict import (
    FARTHEST,
    Evidence,
    Replay,
    Verdict,
    distance,
    verdict_on,
)

SAME = Replay(rise=90.0, from_first=0.1, from_previous=0.1)
NORMAL = Replay(rise=1.0, from_first=4.6, from_previous=4.6)
NORMAL_AGAIN = NORMAL._replace(from_previous=0.01)
WORSE = Replay(rise=1e6, from_first=9.2, from_previous=13.8)


def proving(replay, *ranks):
    return replay._replace(proofs=ranks)


@pytest.mark.parametrize(
    ("replays", "expected"),
    [
        pytest.param([], None, id="no replay yet"),
        pytest.param([SAME], Verdict.DATA, id="repeats"),
        pytest.param([NORMAL], None, id="one replay outvotes nothing"),
        pytest.param([NORMAL, SAME], Verdict.DATA, id="repeats the second time"),
        pytest.param([NORMAL, NORMAL_AGAIN], Verdict.UNPROVEN, id="gone twice"),
        pytest.param([NORMAL, NORMAL._replace(from_previous=0.5)], Verdict.UNDECIDED, id="noise"),
        pytest.param(
            [NORMAL._replace(rise=1e4), NORMAL_AGAIN._replace(rise=1e4)],
            Verdict.UNDECIDED,
            id="worse twice",
        ),
        pytest.param([NORMAL, WORSE], None, id="a replay is wrong too"),
        pytest.param([NORMAL, WORSE, NORMAL, NORMAL_AGAIN], Verdict.UNPROVEN, id="gone at last"),
        pytest.param([NORMAL, WORSE] * 2, Verdict.UNDECIDED, id="never twice the same"),
        pytest.param([proving(SAME, 3, 3)], Verdict.FAULTY, id="two proofs"),
        pytest.param([proving(SAME, 3)], None, id="a replay with a proof confirms nothing"),
        pytest.param([proving(SAME, 3)] * 2, Verdict.FAULTY, id="a proof in each replay"),
        pytest.param([proving(NORMAL, 3), NORMAL_AGAIN], Verdict.UNPROVEN, id="one proof"),
        pytest.param([proving(SAME, 2, 3, 3)], Verdict.DATA, id="several GPUs fail the check"),
    ],
)
def test_the_first_row_that_applies_gives_the_verdict(replays, expected):
    assert verdict_on(Evidence(100.0, tuple(replays))) is expected


@pytest.mark.parametrize(
    ("replays", "expected"),
    [
        pytest.param([NORMAL, NORMAL_AGAIN], Verdict.TRANSIENT, id="gone twice"),
        pytest.param([NORMAL, WORSE, NORMAL, NORMAL_AGAIN], Verdict.TRANSIENT, id="both outvoted"),
        pytest.param(
            [NORMAL._replace(has_untracked_state=True), NORMAL_AGAIN],
            Verdict.UNPROVEN,
            id="generator",
        ),
    ],
)
def test_a_nan_is_outvoted_without_a_wrong_product(replays, expected):
    assert verdict_on(Evidence(inf, tuple(replays))) is expected


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        ([2, 0, 8], [2, 0, 2], math.log(4)),
        ([nan, 1], [inf, 1], 0),
        ([nan], [1], FARTHEST),
        ([0], [1], FARTHEST),
        ([1e-300], [1e300], FARTHEST),
        ([1], [1, 1], FARTHEST),
    ],
)
def test_the_worst_reading_gives_the_distance_between_two_runs(one, other, expected):
    assert distance(one, other) == distance(other, one) == expected
