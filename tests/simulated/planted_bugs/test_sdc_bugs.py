"""Planted bugs in the search for a faulty GPU: each is found, by the invariant that it breaks."""

import math
from unittest.mock import patch

import pytest
from clock import Violation
from msgspec.structs import replace
from sdc_scenarios import DAY, LONG_RUN, SILENT
from sdc_world import (
    faulty_world,
    healthy_world,
    world_that_needs_its_faulty_gpu,
    world_with_false_proofs,
)

from everstep.elastic.controller.results import proofs
from everstep.elastic.controller.results.rollbacks import Rollbacks
from everstep.elastic.controller.state.anomalies import Anomalies
from everstep.elastic.protocol.anomalies import Remedy
from everstep.elastic.protocol.plan import PendingRerun
from everstep.trainer.features.numerics.judging import trigger
from everstep.trainer.features.numerics.judging.verdict import Evidence, Verdict
from everstep.trainer.features.numerics.reruns import Reruns


def violation_in(world):
    try:
        world.run()
    except Violation as violation:
        return violation
    return None


def assert_found(bug, message, world_of, suits):
    """Play the jobs that `suits` picks, until one fails with the bug and passes without it."""
    for seed in (seed for seed in range(1000) if suits(world_of(seed).job)):
        with bug:
            found = violation_in(world_of(seed))
        if found and not violation_in(world_of(seed)):
            assert message in str(found).splitlines()[0]
            return
    pytest.fail("1000 seeds did not find it")


def test_removing_a_gpu_before_the_others_can_fail_the_check_is_found():
    def suits(job):
        return job.layout.microbatches == 1 and job.layout.workers <= 4

    bug = patch.object(proofs, "TRIAL_STEPS", -1)
    assert_found(bug, "healthy GPUs are removed", world_with_false_proofs, suits)


def test_ignored_proofs_are_found():
    bug = patch.object(proofs, "ENOUGH_PROOFS", 100)
    assert_found(bug, "a proven GPU trains on", faulty_world, lambda job: job.fault.products)


def test_training_on_with_a_proven_gpu_because_the_job_needs_it_is_found():
    def suits(job):
        return job.layout.workers > 1 and job.fault.sizes == SILENT

    bug = patch.object(proofs, "NEEDED_PROOFS", 10**6)
    assert_found(bug, "a proven GPU trains on", world_that_needs_its_faulty_gpu, suits)


def test_errors_that_stay_in_the_weights_are_found():
    bug = patch.object(Rollbacks, "_leave_errors", Rollbacks._keep_errors)
    assert_found(bug, "stay in the weights", faulty_world, lambda job: job.fault.products)


def test_proofs_that_a_requeue_forgets_are_found():
    def suits(job):
        return job.fault.products and job.allocation_seconds < DAY and not job.leader_changes

    bug = patch.object(proofs.Proofs, "recall", lambda *_: None)
    assert_found(bug, "a proven GPU trains on", faulty_world, suits)


def test_removing_a_gpu_for_a_spike_that_does_not_repeat_is_found():
    record = Anomalies.record

    def fence(self, anomaly):
        if Verdict.UNPROVEN.value in anomaly.reason:
            anomaly = replace(anomaly, remedy=Remedy.FENCE, suspects=(anomaly.member,))
        return record(self, anomaly)

    def suits(job):
        return not (job.fault.products or job.fault.may_be_nan)

    assert_found(patch.object(Anomalies, "record", fence), "without a proof", faulty_world, suits)


def test_blaming_a_gpu_for_a_nan_that_vanishes_on_fewer_replicas_is_found():
    def suits(job):
        has_nans = any(math.isnan(spike.loss) for spike in job.spikes.values())
        return has_nans and job.has_dropout and not job.layout.spares

    bug = patch.object(PendingRerun, "lacks_control", False)
    assert_found(bug, "healthy GPUs are removed", healthy_world, suits)


def test_keeping_an_infinity_that_two_replays_outvote_is_found():
    bug = patch.object(Evidence, "is_outvoted", False)
    assert_found(bug, "an exposed error", faulty_world, lambda job: job.fault.sizes[1] == 1e30)


def test_keeping_an_outvoted_result_without_a_report_is_found():
    bug = patch.object(Reruns, "step_committed", lambda *_: None)
    assert_found(bug, "kept silently", faulty_world, lambda job: job.fault.sizes == (1e4, 1e4))


def test_replacing_a_finite_result_without_a_proof_is_found():
    bug = patch.object(Evidence, "is_outvoted", Evidence.is_gone)
    assert_found(bug, "without a proof", faulty_world, lambda job: job.fault.sizes[0] > 1000)


def test_trusting_replays_that_drew_other_random_numbers_is_found():
    def with_own_noise(seed):
        world = healthy_world(seed)
        world.job.hidden_state = "unseeded"
        return world

    bug = patch.object(Evidence, "is_outvoted", True)
    assert_found(bug, "the right result", with_own_noise, lambda job: job.has_own_code)


def test_replays_without_a_budget_are_found():
    def suits(job):
        return job.steps * job.step_seconds > LONG_RUN and len(job.spikes) > job.steps / 500

    assert_found(patch.object(trigger, "STEPS_PER_RUN", 0), "replays cost", healthy_world, suits)
