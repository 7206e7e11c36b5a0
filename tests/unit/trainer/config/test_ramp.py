"""Batches that grow."""

from builders import DEMO

from everstep.trainer.config.file import load
from everstep.trainer.config.ramp import samples_before

RAMP = "train.batch_ramp=[{samples: 1, steps: 2}, {samples: 7, steps: 1}, {samples: 19, steps: 2}]"


def test_samples_add_up_through_the_ramp_and_after_it():
    train = load(DEMO, ["train.global_batch_size=24", RAMP]).train
    assert [samples_before(train, step) for step in range(8)] == [0, 1, 2, 9, 28, 47, 71, 95]
