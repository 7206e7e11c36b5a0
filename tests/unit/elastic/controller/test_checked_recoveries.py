"""The first recovery of each kind repeats a step, and a kind that gives another result is dropped.

All tests also run with a new leader before every event.
"""

import math
from dataclasses import replace
from unittest.mock import Mock

import pytest
from megatron_stage import MegatronStage, shape_of
from small_model import small_model

from everstep.elastic.controller.snapshots.recovery_checks import RecoveryChecks
from everstep.elastic.planning.shape.job_shape import GuestRules, ReplicaRange
from everstep.elastic.protocol.deferral import Deferral
from everstep.elastic.protocol.messages import Origin, RecoveryChecked, ScaleRequested
from everstep.elastic.protocol.recovery_checks import (
    CheckOutcome,
    RecoveryKind,
    RecoveryVerdict,
    StepResult,
)
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.health.events import DeviceId

SHAPE = shape_of(tensor=3, batch=24, guests=GuestRules(degrees=(1, 2, 3), always=True))
LOST, NORM = DeviceId(0, 0), 2.0


@pytest.fixture(params=[False, True], ids=["one leader", "new leaders"])
def stage(request):
    stage = MegatronStage(SHAPE, successors=request.param)
    stage.commit(1)
    stage.finalize(1)
    return stage


def train(stage, committed, norm=NORM):
    """The two steps after the committed one have complete snapshots."""
    stage.commit(committed)
    for step in committed + 1, committed + 2:
        stage.snapshot(step)
        stage.results[SnapshotId(stage.plan.generation, step)] = (StepResult(step, 5.0, norm, 24),)


def lose_gpu(stage):
    member = stage.kill(LOST)
    stage.answer()
    return member


def kill_process(stage):
    # A GPU that fails twice would be quarantined.
    stage.replace(stage.kill(stage.ranks[stage.plan.generation % 8].device, starting=True))
    stage.answer()


def repeat(stage, norm=NORM):
    """The ranks start, and get this gradient norm in the step that is checked."""
    stage.run()
    plan = stage.plan
    check = plan.megatron.check
    result = StepResult(check.known.step if check.known else plan.resume_step, 5.0, norm, 24)
    if stage.check(result):
        stage.answer()


def fail_twice(stage, norm):
    repeat(stage, norm)
    repeat(stage, norm)


def outcomes(stage):
    return [f"{it['kind']} {it['outcome']}" for it in stage.entries("recovery_checked")]


def test_only_the_first_recovery_of_a_kind_repeats_a_step(stage):
    train(stage, 4)
    kill_process(stage)
    assert (stage.plan.resume_step, stage.plan.megatron.check.known.step) == (6, 6)
    repeat(stage)
    train(stage, 10)
    kill_process(stage)
    assert (stage.plan.resume_step, stage.plan.megatron.check) == (13, None)
    stage.run()
    train(stage, 20)
    lose_gpu(stage)
    repeat(stage)
    assert outcomes(stage) == ["same_layout verified", "reduced_tp verified"]
    assert not any(plan["lost_steps"] for plan in stage.entries("plan"))


@pytest.mark.parametrize("successors", [False, True])
def test_a_repeated_step_keeps_its_batch_in_every_attempt(successors):
    stage = MegatronStage(replace(shape_of(batch=9), batch_tolerance=0.12), successors=successors)
    train(stage, 4)
    lose_gpu(stage)
    for norm in 2 * NORM, NORM:
        deferral = Deferral.of(stage.plan.megatron)
        assert (stage.plan.resume_step, deferral.at(6), deferral.at(7)) == (6, (0, 0), (1, 1))
        repeat(stage, norm)
    assert outcomes(stage) == ["fewer_replicas retried", "fewer_replicas verified"]


@pytest.mark.parametrize("successors", [False, True])
def test_a_verified_guest_with_fewer_stages_does_not_verify_one_at_reduced_tp(successors):
    guests, model = GuestRules(degrees=(1, 2), always=True), small_model(2, layers=6)
    shape = shape_of(2, 3, 2, batch=24, guests=guests, model=model)
    stage, checked = MegatronStage(shape, successors=successors), []
    for step in 4, 10, 20:
        train(stage, step)
        stage.kill(stage.ranks[-1].device)
        stage.answer()
        checked.append((min(stage.plan.degrees()), bool(stage.plan.megatron.check)))
        repeat(stage) if stage.plan.megatron.check else stage.run()
    assert checked == [((2, 2), True), ((2, 2), False), ((1, 1, 1), True)]


def test_a_committed_step_is_not_given_up_for_a_check(stage):
    train(stage, 4)
    stage.commit(6)
    stage.snapshot(5)
    kill_process(stage)
    assert (stage.plan.resume_step, stage.plan.megatron.check.known) == (7, None)
    repeat(stage)
    train(stage, 10)
    kill_process(stage)
    repeat(stage)
    assert outcomes(stage) == ["same_layout postponed", "same_layout verified"]


def test_a_step_with_a_checkpoint_is_not_repeated(stage):
    train(stage, 4)
    stage.finalize(6)
    kill_process(stage)
    assert stage.plan.resume_step == 7


def test_a_step_that_overflowed_is_not_repeated(stage):
    train(stage, 4, norm=math.nan)
    kill_process(stage)
    assert stage.plan.resume_step == 7


def test_a_second_failure_does_not_skip_the_check(stage):
    train(stage, 4)
    kill_process(stage)
    stage.run()
    lose_gpu(stage)
    repeat(stage)
    assert outcomes(stage) == ["reduced_tp verified"]


def test_the_results_of_an_unverified_layout_prove_nothing(stage):
    stage.commit(4)
    lose_gpu(stage)
    repeat(stage)
    train(stage, 10)
    kill_process(stage)
    assert stage.plan.megatron.check.known is None


def test_a_smaller_job_counts_its_microbatches_even_after_a_rollback(stage):
    stage.commit(4)
    lose_gpu(stage)
    stage.run()
    stage.weights_differ(5, sound_before=2)
    assert (stage.plan.resume_step, stage.plan.megatron.check.kind) == (2, "reduced_tp")


def test_each_mismatch_leads_to_the_next_safer_kind(stage):
    train(stage, 4)
    lost = lose_gpu(stage)
    fail_twice(stage, 2.1)
    assert (stage.plan.guests, len(stage.plan.rows), stage.plan.resume_step) == ((), 2, 6)
    fail_twice(stage, 2.2)
    assert "gradient norm 2.2 (was 2)" in stage.entries("waiting_for_devices")[-1]["reason"]
    stage.replace(lost)
    for _ in range(3):
        stage.wait(stage.checkpoints.timeout_seconds / 2)
    assert (len(stage.plan.placement), stage.plan.resume_step) == (9, 6)
    fail_twice(stage, 2.3)
    repeat(stage, 2.4)
    assert (stage.plan.checkpoint.step, stage.plan.megatron.check.known.step) == (1, 6)
    repeat(stage)
    assert outcomes(stage)[-2:] == ["same_layout mismatch", "checkpoint verified"]
    train(stage, 10)
    kill_process(stage)
    assert stage.plan.megatron.restore is None


def test_a_mismatch_outlasts_the_evidence_that_a_job_is_deterministic(stage):
    train(stage, 4)
    kill_process(stage)
    repeat(stage)
    train(stage, 10)
    lose_gpu(stage)
    fail_twice(stage, 2 * NORM)
    assert all(it.is_deterministic for it in stage.plan.megatron.verdicts)
    checks = RecoveryChecks(Mock(plan=stage.plan, pending_reruns=Mock(open=None)), 8)
    checks.follow_command(Mock())
    (verdict,) = checks.annotate_plan(stage.plan, None).megatron.verdicts
    assert verdict.outcome == "mismatch" and not verdict.is_deterministic


def test_a_kind_is_kept_if_the_safer_one_gives_the_same_new_result(stage):
    train(stage, 4)
    lose_gpu(stage)
    fail_twice(stage, 2.1)
    repeat(stage, 2.1)
    assert outcomes(stage)[-1] == "reduced_tp old_result_suspect"
    stage.commit(7)
    stage.wait()
    stage.answer()
    assert stage.plan.guests


def test_a_dying_gpus_result_costs_no_committed_step(stage):
    train(stage, 4, norm=2.1)
    kill_process(stage)
    fail_twice(stage, NORM)
    assert (stage.plan.megatron.restore.step, stage.plan.megatron.check.known.step) == (6, 7)
    repeat(stage)
    train(stage, 10)
    kill_process(stage)
    repeat(stage)
    assert outcomes(stage)[-2:] == ["same_layout old_result_suspect", "same_layout verified"]
    assert not any(plan["lost_steps"] for plan in stage.entries("plan"))


def test_a_disputed_result_does_not_become_the_known_one_after_another_failure(stage):
    train(stage, 4)
    kill_process(stage)
    repeat(stage, 2.1)
    stage.run()
    stage.snapshot(6)
    stage.results[SnapshotId(stage.plan.generation, 6)] = (StepResult(6, 5.0, 2.1, 24),)
    kill_process(stage)
    assert stage.plan.megatron.check.known is None


def test_snapshots_are_kept_if_the_checkpoint_gives_the_same_new_result(stage):
    train(stage, 4)
    kill_process(stage)
    fail_twice(stage, 2.1)
    repeat(stage, 2.2)
    assert stage.plan.checkpoint.step == 1
    repeat(stage, 2.1)
    train(stage, 10)
    kill_process(stage)
    assert stage.plan.megatron.restore.step == 11


@pytest.fixture(params=[False, True], ids=["one leader", "new leaders"])
def staying(request):
    return MegatronStage(SHAPE.with_megatron(why_new_processes=""), successors=request.param)


def fail_in_place(stage, committed, fail=kill_process, origin=Origin.KEPT):
    """Train and fail, with survivors that keep their processes. Returns the next plan's check."""
    train(stage, committed)
    stage.processes = dict.fromkeys(stage.ranks, (origin, ""))
    fail(stage)
    return stage.plan.megatron.check


def test_in_place_is_checked_again_with_a_warm_spare_and_with_another_layout(staying):
    fail_in_place(staying, 4)
    repeat(staying)
    assert fail_in_place(staying, 10) is None
    staying.run()
    assert fail_in_place(staying, 20, origin=Origin.WARM_SPARE).kind == "in_place"
    repeat(staying)
    fail_in_place(staying, 30, lose_gpu)
    repeat(staying)
    kinds = "same_layout", "in_place", "in_place", "reduced_tp", "in_place"
    assert outcomes(staying) == [f"{kind} verified" for kind in kinds]


def test_after_a_mismatch_in_place_new_processes_repeat_the_same_step(staying):
    fail_in_place(staying, 4, lose_gpu)
    repeat(staying, 2 * NORM)
    assert (staying.plan.is_in_place, staying.plan.megatron.restore.step) == (False, 5)
    repeat(staying)
    assert outcomes(staying) == ["in_place retried", "reduced_tp verified", "in_place mismatch"]
    fail_in_place(staying, 10)
    assert staying.plan.guests and not staying.plan.is_in_place
    assert not any(plan["lost_steps"] for plan in staying.entries("plan"))


def find_wrong_samples(stage, kind):
    """The layout passes its check and trains, until two ranks object to a step."""
    repeat(stage)
    train(stage, 8)
    verdicts = (RecoveryVerdict(kind, CheckOutcome.MISMATCH, "other samples"),)
    for member in stage.ranks[:2]:
        stage.report(member.device.node, RecoveryChecked(stage.plan.generation, member, verdicts))
    stage.answer()
    assert outcomes(stage) == [f"{kind} verified", f"{kind} mismatch"]
    assert stage.finish is None


def test_wrong_samples_in_a_later_step_cost_a_verified_layout(stage):
    train(stage, 4)
    lose_gpu(stage)
    find_wrong_samples(stage, RecoveryKind.REDUCED_TP)
    assert not stage.plan.guests


@pytest.mark.parametrize("successors", [False, True])
def test_wrong_samples_return_a_scaled_job_to_its_own_size(successors):
    shape = replace(SHAPE, scaling=ReplicaRange(SHAPE.replicas, 1, SHAPE.replicas))
    stage = MegatronStage(shape, successors=successors)
    train(stage, 4)
    stage.handle(ScaleRequested("request", SHAPE.replicas - 1, "a user asked"))
    stage.wait()
    stage.answer()
    find_wrong_samples(stage, RecoveryKind.FEWER_REPLICAS)
    assert len(stage.ranks) == SHAPE.workers
