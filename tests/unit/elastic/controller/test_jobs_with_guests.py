"""The controller of a job in which a replica that lost a GPU runs as a guest.

Most tests also run with a new leader before every event.
"""

from dataclasses import replace
from functools import partial

import pytest
from builders import failed, step_done
from megatron_stage import MegatronStage, shape_of
from msgspec import structs

from everstep.elastic.controller.base.phases import Phase
from everstep.elastic.planning.shape.job_shape import GuestRules
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.messages import (
    Anomaly,
    Fence,
    GuestsRefused,
    PhaseDone,
    RecoveryPhase,
)
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.protocol.topology import Member
from everstep.elastic.run_files.steps import StepAssembler
from everstep.health.error_causes import cause_in
from everstep.health.events import DeviceId, Severity

SHAPE = shape_of(tensor=3, batch=24, guests=GuestRules(degrees=(1, 2, 3), always=True))
LOST = DeviceId(0, 0)
"""The first worker of a plan is then a guest's, and not Megatron's rank 0."""
GUEST_RANK, WHY = 6, "its layers cannot be padded"


@pytest.fixture(params=[False, True], ids=["one leader", "new leaders"])
def start(request):
    return partial(MegatronStage, SHAPE, successors=request.param)


def with_guest(stage, *, runs=True):
    """Step 4 is committed, and replica 0 has lost a GPU."""
    stage.commit(4)
    stage.kill(LOST)
    stage.answer()
    assert [guest.replicas for guest in stage.plan.guests] == [(0,)]
    if runs:
        stage.run()
    return stage


def refuse(stage, rank, reason=WHY):
    member = stage.ranks[rank]
    stage.report(
        member.device.node, GuestsRefused(stage.plan.generation, member, reason, cause_in(reason))
    )


def restart(stage, rank):
    stage.replace(stage.kill(stage.ranks[rank].device, starting=True))
    stage.answer()


def test_a_guest_is_journaled_and_becomes_whole_when_its_device_returns(start):
    stage = with_guest(start())
    samples = stage.plan.batch_split[0]
    assert stage.entries("plan")[-1]["guests"] == [
        {"replicas": [0], "degree": 2, "samples": samples, "batch": 24}
    ]
    stage.commit(5)
    stage.replace(Member(LOST, 1))
    stage.answer()
    assert (stage.plan.guests, len(stage.plan.rows), stage.plan.resume_step) == ((), 3, 6)


def test_the_loss_of_a_guests_node_costs_no_committed_step(start):
    stage = with_guest(start())
    stage.commit(5)
    stage.lose_node(0)
    stage.answer()
    assert (stage.plan.resume_step, stage.entries("plan")[-1]["lost_steps"]) == (6, 0)


def test_a_guest_that_dies_before_a_checkpoint_is_reported_costs_no_step(start):
    stage = with_guest(start())
    last = stage.ranks[GUEST_RANK - 1]
    stage.report(last.device.node, step_done(2, last, 5, 1.0, awaited=True, is_saved=True))
    restart(stage, GUEST_RANK)
    assert (stage.plan.checkpoint, stage.entries("plan")[-1]["lost_steps"]) == ((5, 2), 0)


def test_a_replacement_is_awaited_rather_than_a_guest_started(start):
    stage = start()
    stage.commit(4)
    stage.kill(LOST, starting=True)
    stage.answer()
    assert stage.controller.phase is Phase.QUIESCING


def test_a_guest_that_is_ready_does_not_make_the_loaded_snapshot_committed():
    stage = MegatronStage(SHAPE)
    stage.commit(4)
    stage.snapshot(5, copied=False)
    stage.kill(LOST)
    stage.answer()
    guest = stage.ranks[GUEST_RANK]
    stage.report(0, *(PhaseDone(2, guest, phase, 0.0) for phase in RecoveryPhase))
    restart(stage, GUEST_RANK)
    megatron_part = stage.plan.megatron
    assert (megatron_part.restore, megatron_part.fallback) == (SnapshotId(1, 5), SnapshotId(1, 4))


def test_only_whole_replicas_end_the_job(start):
    stage = with_guest(start())
    stage.finalize(999)
    stage.script_ends(999, GUEST_RANK)
    assert stage.finish is None
    stage.script_ends(999)
    assert stage.finish.outcome == "completed"


def test_rank_0_ends_the_job_at_once_if_it_has_not_saved(start):
    stage = with_guest(start())
    stage.script_ends(999)
    assert stage.finish.outcome == "completed"


def test_lines_of_steps_come_from_whole_ranks_alone():
    stage = with_guest(MegatronStage(SHAPE))
    plan, steps = stage.plan, StepAssembler(stage.controller.plans)
    lines = []
    for place, member in plan.placement:
        done = step_done(2, member, 5, 9.0, replica=place.replica)
        if member in plan.guest_members:
            done = structs.replace(
                done, step_metrics=structs.replace(done.step_metrics, loss=-1.0), at=99.0
            )
        lines += [each.line for each in steps.add_report(done)]
    (line,) = lines
    assert (line.degrees, line.at, line.samples_per_second) == (((2,), (3,), (3,)), 9.0, 24.0)
    assert line.step_metrics.loss != -1.0


# Guests that cannot run.


def test_a_refusal_restarts_the_job_without_guests_and_blames_nobody(start):
    stage = with_guest(start(), runs=False)
    refuse(stage, GUEST_RANK)
    refuse(stage, GUEST_RANK + 1, "another reason")
    stage.answer()
    plan = stage.plan
    assert (plan.generation, list(plan.rows), plan.resume_step) == (3, [1, 2], 5)
    assert plan.megatron.why_no_guests == WHY
    assert [each["reason"] for each in stage.entries("guests_refused")] == [WHY]
    assert stage.sent(Fence) == stage.entries("script_error") == []
    assert len(stage.entries("failure")) == 1


def test_a_refusal_in_a_whole_job_restarts_nothing_and_outlives_the_rank(start):
    stage = start()
    refuse(stage, 0)
    stage.commit(4)
    assert stage.controller.generation == 1
    stage.kill(LOST)
    stage.answer()
    assert (stage.plan.guests, len(stage.plan.rows)) == ((), 2)
    stage.run()
    stage.wait()
    assert (stage.controller.generation, len(stage.entries("guests_refused"))) == (2, 1)


def test_a_refusal_of_an_earlier_start_does_not_count():
    earlier = ("plan", 7), ("guests_refused", 7, WHY)
    stage = with_guest(MegatronStage(SHAPE, journaled=earlier, successors=True))
    assert stage.plan.megatron.why_no_guests == ""


def test_an_error_that_repeats_with_guests_is_tried_without_them_and_then_with_all_gpus(start):
    stage = with_guest(start())
    for _ in range(2):
        assert stage.plan.guests
        stage.raises(5, GUEST_RANK, GUEST_RANK + 1)
        stage.run()
    assert not stage.plan.guests and not stage.plan.megatron.saves_first
    assert "bad sample" in stage.plan.megatron.why_no_guests
    stage.raises(5, 0, 1)
    assert "bad sample" in stage.entries("waiting_for_devices")[0]["reason"]


def test_a_crash_that_repeats_with_guests_is_tried_without_them():
    stage = with_guest(MegatronStage(SHAPE))
    for rank in (GUEST_RANK, 0):
        member = stage.ready.pop(stage.ranks[rank].device)
        crash = failed(member, stage.now)
        error = "CUDA error: misaligned address"
        failure = replace(crash.failure, crash=error, severity=Severity.TRANSIENT)
        stage.handle(structs.replace(crash, failure=failure))
        stage.replace(member)
        stage.answer_and_retry()
    assert not stage.plan.guests and not stage.plan.megatron.saves_first
    assert "misaligned address" in stage.plan.megatron.why_no_guests


def test_a_doubted_step_is_repeated_without_guests_which_return_afterwards(start):
    stage = with_guest(start())
    first = stage.ranks[0]
    found = AnomalyKind.NAN, Diagnosis.UNDECIDED, Remedy.REDO, (first,), "the loss was nan"
    stage.report(first.device.node, Anomaly(2, first, 5, 0, *found, 0.0, 0.0))
    stage.answer()
    stage.run()
    stage.report(first.device.node, Anomaly(3, first, 5, 0, *found, 0.0, 0.0))
    stage.answer()
    assert not stage.plan.guests and first not in stage.plan.members
    stage.run()
    stage.commit(5)
    stage.answer()
    assert stage.plan.guests and stage.entries("guests_refused") == []
