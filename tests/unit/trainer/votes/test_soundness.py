"""A vote has no result if any rank may have aborted a collective of the work before it."""

from __future__ import annotations

import threading
from datetime import timedelta
from unittest.mock import Mock

import pytest
from torch.distributed import DistError, HashStore

from everstep.trainer.base.errors import Interrupted
from everstep.trainer.base.interruption import Interruption
from everstep.trainer.base.signed_store import SignedStore
from everstep.trainer.votes import soundness
from everstep.trainer.votes.votes import Votes


@pytest.fixture
def gpu_is_done(monkeypatch):
    done = threading.Event()
    monkeypatch.setattr(soundness, "use_gpu", Mock())
    monkeypatch.setattr(soundness, "torch", Mock())
    monkeypatch.setattr(soundness, "marker", lambda: Mock(synchronize=done.wait))
    return done


@pytest.fixture
def store():
    """A store in which a wait for a missing key fails at once."""
    (store := HashStore()).set_timeout(timedelta(milliseconds=1))
    return store


class Rank:
    """Rank 0 is the only full replica, and rank 1 is a guest."""

    def __init__(self, number, store):
        assignment = Mock(rank=number, world_size=1, plan=Mock(placement=range(2)))
        self.interruption, signed = Interruption(), SignedStore(store, "token", 1)
        self.soundness = soundness.Soundness(assignment, signed, self.interruption)
        self.votes = Votes(signed, 0, 1, self.soundness.of_launched_work)


def test_no_ballot_is_cast_for_work_that_ends_after_the_interruption(store, gpu_is_done):
    rank = Rank(0, store)
    vote = rank.votes.cast("vote")
    rank.interruption.set()
    gpu_is_done.set()
    assert isinstance(vote.exception(), Interrupted)
    assert store.num_keys() == 0


def test_no_ballot_is_cast_for_the_gradients_of_an_interrupted_guest(store, gpu_is_done):
    first, guest = Rank(0, store), Rank(1, store)
    gpu_is_done.set()
    first.soundness.rely_on_guests()
    guest.soundness.confirm_as_guest()
    first.votes.cast("vote").result()

    first.soundness.rely_on_guests()
    guest.interruption.set()
    with pytest.raises(Interrupted):
        guest.soundness.confirm_as_guest()
    for _ in "this vote", "any later one":
        assert isinstance(first.votes.cast("vote").exception(), DistError)
