"""Ranks take up changed settings in the same vote, whenever each has heard of them."""

from everstep.elastic.protocol.updates import SettingsChanged
from everstep.trainer.votes.agreed_settings import AgreedSettings

FIRST = SettingsChanged('{"spike.window": 8}', ("a",))
SECOND = SettingsChanged('{"spike.window": 9}', ("a", "b"))


def vote(ranks):
    flags = frozenset({"pause", *(flag for rank in ranks for flag in rank.ballot())})
    return [rank.count(flags) for rank in ranks]


def test_all_ranks_take_the_newest_change_that_any_has_heard_of_and_only_once():
    ranks = [AgreedSettings(SettingsChanged()) for _ in range(3)]
    assert vote(ranks) == [None] * 3
    ranks[0].receive(FIRST)
    ranks[1].receive(SECOND)
    assert vote(ranks) == [SECOND] * 3
    ranks[2].receive(FIRST)
    ranks[0].receive(SECOND)
    assert not any(rank.ballot() for rank in ranks)


def test_a_change_that_the_plan_has_needs_no_vote():
    rank = AgreedSettings(SECOND)
    rank.receive(FIRST)
    rank.receive(SECOND)
    assert not rank.ballot()
