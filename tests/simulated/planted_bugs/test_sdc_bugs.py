"""Planted bugs in the search for a faulty GPU: each is found, by the invariant that it breaks."""

from unittest.mock import patch

import pytest
from clock import Violation
from sdc_scenarios import DAY, LONG_RUN
from sdc_world import faulty_world, healthy_world

from everstep.elastic.controller.results.flaky_gpus import FlakyGpus
from everstep.trainer.megatron_loop.reruns.control import Control
from everstep.trainer.numerics import backoff


def violation_in(world):
    try:
        world.run()
    except Violation as violation:
        return violation
    return getattr(world.oracle, "miss", None)


def assert_found(bug, message, world_of, suits):
    """Play the jobs that `suits` picks, until one fails with the bug and passes without it."""
    for seed in (seed for seed in range(1000) if suits(world_of(seed).job)):
        with bug:
            found = violation_in(world_of(seed))
        if found and not violation_in(world_of(seed)):
            assert message in str(found).splitlines()[0]
            return
    pytest.fail("1000 seeds did not find it")


def test_blaming_a_gpu_for_a_spike_that_vanishes_with_other_weights_is_found():
    count = FlakyGpus.count

    def count_as_exact(*args, **facts):
        return count(*args, **facts | {"is_exact": True})

    def suits(job):
        vanishing = sum(it.nature == "vanishes" for it in job.spikes.values())
        days = job.steps * job.step_seconds / DAY
        return job.policy and job.snapshot_interval > 1 and vanishing > 10 * max(1, days)

    bug = patch.object(FlakyGpus, "count", count_as_exact)
    assert_found(bug, "healthy GPUs are removed", healthy_world, suits)


def test_a_control_that_always_passes_is_found():
    def with_hidden_state(seed):
        world = healthy_world(seed)
        world.job.hidden_state = "seeded"
        return world

    bug = patch.object(Control, "is_repeatable", True)
    assert_found(bug, "healthy GPUs are removed", with_hidden_state, lambda job: job.policy)


def test_reruns_without_a_backoff_are_found():
    def suits(job):
        is_long = job.steps * job.step_seconds > LONG_RUN
        return is_long and job.start_seconds == 300 and not job.may_stay

    bug = patch.object(backoff, "TRAINING_PER_RERUN", 0.0)
    assert_found(bug, "reruns cost", healthy_world, suits)


def test_a_backoff_that_hides_a_faulty_gpu_is_found():
    def unexplained(self, rise):
        return 0.0 if self.seconds else max(rise)

    def suits(job):
        return job.spikes and job.fault.sizes[0] > 0

    bug = patch.object(backoff.Backoff, "unexplained", unexplained)
    assert_found(bug, "trains on a wrong result", faulty_world, suits)


def test_counts_that_a_requeue_forgets_are_found():
    def suits(job):
        errors_a_day = job.fault.rate * job.layout.microbatches * DAY / job.step_seconds
        return job.allocation_seconds < DAY and 8 < errors_a_day < 30

    bug = patch.object(FlakyGpus, "recall", lambda *_: None)
    assert_found(bug, "the faulty GPU", faulty_world, suits)
