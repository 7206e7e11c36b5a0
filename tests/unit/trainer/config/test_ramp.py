"""Batches that grow."""

from itertools import pairwise

from builders import DEMO
from hypothesis import given
from hypothesis import strategies as st

from everstep.elastic.protocol.kept_gradients import LocalBatch
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.file import load
from everstep.trainer.config.ramp import samples_before
from everstep.trainer.own_loop.config.ramp import thinned
from everstep.trainer.own_loop.data.replica_batch import indices_of
from everstep.trainer.own_loop.model.resume_invariants import changes, resume_invariants

RAMP = "train.batch_ramp=[{samples: 1, steps: 2}, {samples: 7, steps: 1}, {samples: 19, steps: 2}]"
CONFIG = load(DEMO, ["train.global_batch_size=24", RAMP])


@given(st.sets(st.integers(1, 23)))
def test_however_the_places_are_dealt_each_sample_comes_once_and_in_order(cuts):
    shares = [LocalBatch((), (Range(*each),)) for each in pairwise([0, *sorted(cuts), 24])]
    taken = [
        samples_before(CONFIG.train, step) + index
        for step in range(7)
        for share in shares
        for index in indices_of(thinned(share, CONFIG.train, step))
    ]
    assert taken == list(range(2 + 7 + 2 * 19 + 2 * 24))


def test_a_run_of_a_version_without_ramps_does_not_go_on_with_one():
    now = resume_invariants(CONFIG, "")
    before = {name: value for name, value in now.items() if name != "train.batch_ramp"}
    assert list(changes(before, now)) == ["train.batch_ramp"]
