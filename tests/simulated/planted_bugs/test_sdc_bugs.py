"""Planted bugs in the search for a faulty GPU: each is found, by the invariant that it breaks."""

import pytest
from clock import Violation
from sdc_scenarios import DAY, LONG_RUN
from sdc_world import faulty_world, healthy_world

from everstep.elastic.controller.megatron.flaky_gpus import FlakyGpus
from everstep.trainer.numerics import backoff


def assert_found(monkeypatch, message, world_of, suits):
    """Play the jobs that `suits` picks until one fails, which must pass without the bug."""

    def play(seed):
        world = world_of(seed)
        world.run()
        if miss := getattr(world.oracle, "miss", None):
            raise miss

    for seed in (seed for seed in range(1000) if suits(world_of(seed).job)):
        try:
            play(seed)
        except Violation as violation:
            found = str(violation).splitlines()[0]
            break
    else:
        pytest.fail("1000 seeds did not find it")
    assert message in found
    monkeypatch.undo()
    play(seed)


def test_blaming_a_gpu_for_a_spike_that_vanishes_with_other_weights_is_found(monkeypatch):
    count = FlakyGpus.count

    def count_as_exact(*arguments, **facts):
        return count(*arguments, **facts | {"is_exact": True})

    def suits(job):
        vanishing = sum(it.nature == "vanishes" for it in job.spikes.values())
        days = job.steps * job.step_seconds / DAY
        return job.policy and job.snapshot_interval > 1 and vanishing > 10 * max(1, days)

    monkeypatch.setattr(FlakyGpus, "count", count_as_exact)
    assert_found(monkeypatch, "healthy GPUs are removed", healthy_world, suits)


def test_reruns_without_a_backoff_are_found(monkeypatch):
    def suits(job):
        is_long = job.steps * job.step_seconds > LONG_RUN
        return is_long and job.start_seconds == 300 and not job.may_stay

    monkeypatch.setattr(backoff, "TRAINING_PER_RERUN", 0.0)
    assert_found(monkeypatch, "reruns cost", healthy_world, suits)


def test_a_backoff_that_hides_a_faulty_gpu_is_found(monkeypatch):
    def wants_rerun(self, rise):
        return not self.seconds and max(rise) >= backoff.LARGE_RISE

    def suits(job):
        return job.spikes and job.fault.sizes[0] > 0

    monkeypatch.setattr(backoff.Backoff, "wants_rerun", wants_rerun)
    assert_found(monkeypatch, "trains on a wrong result", faulty_world, suits)


def test_counts_that_a_requeue_forgets_are_found(monkeypatch):
    def suits(job):
        errors_a_day = job.fault.rate * job.layout.microbatches * DAY / job.step_seconds
        return job.allocation_seconds < DAY and 8 < errors_a_day < 30

    monkeypatch.setattr(FlakyGpus, "recall", lambda *_: None)
    assert_found(monkeypatch, "the faulty GPU", faulty_world, suits)
