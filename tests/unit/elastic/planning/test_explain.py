"""Every change of a plan has a reason in words."""

from __future__ import annotations

import pytest

from everstep.elastic.planning.explain import explain_change, explain_first_plan
from everstep.elastic.protocol.plan import Action
from everstep.elastic.protocol.topology import Layout, Member, RankPlacement, ReplicaLayout
from everstep.health.events import DeviceId
from everstep.ntp.layout.coordinate import Coordinate

PLACES = (Coordinate(0, 0, 0), Coordinate(0, 0, 1))
HOMES = {place: DeviceId(0, place.slot) for place in PLACES}
ELSEWHERE = Member(DeviceId(1, 0), 1)


def test_a_device_that_takes_its_own_place_back_from_another_is_named() -> None:
    at_home = [RankPlacement(place, Member(HOMES[place], 1)) for place in PLACES]
    swapped = [at_home[0], RankPlacement(PLACES[1], ELSEWHERE)]
    for before, rows, device in (
        (swapped, at_home, HOMES[PLACES[1]]),
        (at_home, swapped, ELSEWHERE.device),
    ):
        explained = explain_change({0: tuple(before)}, {0: tuple(rows)}, HOMES, 1, 0)
        assert explained == (Action.SWAP_SPARE, f"{device} takes replica 0 TP rank 1")


@pytest.mark.parametrize(
    ("ready", "needed", "words"),
    [
        (1, 1, "the only worker is ready: TP1"),
        (1, 4, "1 of 4 workers are ready: TP1"),
        (3, 1, "all 3 workers are ready: TP1"),
    ],
)
def test_the_first_plan_says_how_many_workers_there_are(
    ready: int, needed: int, words: str
) -> None:
    assert explain_first_plan(Layout(1, (ReplicaLayout(0, (0,)),)), ready, needed) == words
