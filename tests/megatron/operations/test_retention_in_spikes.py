"""Megatron's retention spares the last checkpoint from before a loss spike."""

import pytest

from everstep.elastic.checkpoint.megatron_tracker import iterations
from everstep.elastic.checkpoint.skipped import SKIPPED
from tests.megatron.support.bad_data import GARBAGE, ROLLBACK, skipped, train, write_text

pytestmark = pytest.mark.chaos


def test_a_save_in_the_first_step_of_a_spike_leaves_a_checkpoint_to_roll_back_to(tmp_path):
    write_text(tmp_path, GARBAGE)
    # Every checkpoint before that of iteration 24 is deleted, though the job would rather load it.
    flags, settings = "--save-interval 8 --save-retain-interval 800", ["rerun.rollback_steps=100"]
    job = train(tmp_path, flags, gpus=1, settings=[*ROLLBACK, *settings])

    assert job.run.summary["outcome"] == "completed", job.run.output
    assert skipped(job) == [(24, GARBAGE[-1])]
    assert iterations(job.folder / "saved" / SKIPPED) == [GARBAGE[0] + 1]
    assert not job.entries("checkpoint_refused") and not job.entries("in_place_failed")
