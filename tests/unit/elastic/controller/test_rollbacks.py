"""Skipped batches and rollbacks, with one leader and with a new one before every event."""

from functools import partial

import pytest
from megatron_stage import MegatronStage, shape_of

from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.controller.state.saves import NO_SAVES
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.messages import (
    Anomaly,
    Origin,
    RollbackRequested,
    SnapshotWritten,
    StopRequested,
    WriteSnapshot,
)
from everstep.elastic.protocol.recovery_checks import StepResult
from everstep.elastic.protocol.snapshots import HeldSnapshot, SnapshotId
from everstep.ntp.layout.ranges import Range

POLICY = partial(RerunConfig, on_correct_result="rollback")


@pytest.fixture(params=[False, True], ids=["one leader", "new leaders"])
def start(request):
    def trained(saved=(), older=(), reruns=None, **options):
        """Return a job that has committed step 20."""
        stage = MegatronStage(reruns=reruns or POLICY(), **options)
        for step in saved:
            stage.commit(step)
            stage.finalize(step)
        stage.commit(20)
        for step in older:
            stage.snapshot(step)
        stage.successors = request.param
        return stage

    return trained


def spike(stage, remedy=Remedy.ROLLBACK, step=21, since=18, suspects=()):
    first = stage.ranks[0]
    diagnosis = Diagnosis.UNDECIDED if remedy is Remedy.REDO else Diagnosis.CORRECT
    found = AnomalyKind.SPIKE, diagnosis, remedy, suspects, "it rose", 0.0, 0.0, since, True
    stage.report(first.device.node, Anomaly(stage.plan.generation, first, step, 0, *found))


def loaded(stage):
    """Let the ranks stop, and return the next plan's first step and the steps that it skips."""
    stage.answer()
    return stage.plan.resume_step, *stage.plan.left_out


def restart(stage):
    stage.replace(stage.kill(stage.ranks[stage.plan.generation].device, starting=True))


def ask(stage, step, *skips):
    stage.handle(RollbackRequested("r", step, skips))
    stage.wait()


def test_a_skip_ends_the_rerun_and_readmits_the_suspects(start):
    stage = start()
    for ranks in 6, 4:
        spike(stage, Remedy.REDO, suspects=(stage.ranks[2],))
        stage.answer()
        assert len(stage.ranks) == ranks
        stage.run()
    spike(stage, Remedy.SKIP)
    assert loaded(stage) == (21, Range(21, 22))
    assert (stage.plan.pending_rerun, len(stage.ranks)) == (None, 6)
    assert [entry["only_skips"] for entry in stage.entries("rollback")] == [True]


@pytest.mark.parametrize(
    ("saved", "older", "steps", "first", "is_from_memory"),
    [
        ((9,), (12, 19), 1, 13, True),
        ((9,), (9,), 1, 10, True),
        ((14,), (12,), 1, 15, False),
        ((9, 17, 18), (), 1, 18, False),
        ((4, 9, 17), (), 2, 10, False),
        ((), (12, 16), 100, 13, True),
        ((), (), 1, 0, False),
    ],
)
def test_a_rollback_loads_the_newest_state_that_is_old_enough(
    start, saved, older, steps, first, is_from_memory
):
    stage = start(saved, older, POLICY(rollback_steps=steps))
    spike(stage)
    assert loaded(stage) == (first, Range(first, 22))
    assert bool(stage.plan.megatron.holders) == is_from_memory
    assert [(it["step"], it["last_step"]) for it in stage.entries("steps_corrupt")] == [(first, 21)]


def test_a_rollback_does_not_aim_at_a_checkpoint_that_megatron_has_deleted(start):
    stage = start((4, 9, 14), (), POLICY(rollback_steps=100))
    stage.saved_steps = (14,)
    spike(stage)
    assert loaded(stage) == (15, Range(15, 22))


def test_a_rollback_does_not_aim_at_a_snapshot_that_a_checkpoint_has_replaced(start):
    resumed = shape_of(first_step=5, snapshot_on_disk=SnapshotId(1, 4))
    stage = start((14,), (), POLICY(rollback_steps=100), shape=resumed)
    stage.saved_steps = (14,)
    spike(stage)
    assert loaded(stage) == (15, Range(15, 22))


def test_a_deleted_snapshot_stays_out_once_its_checkpoint_has_been_moved_aside(start):
    resumed = shape_of(first_step=5, snapshot_on_disk=SnapshotId(1, 4))
    stage = start((), (12,), POLICY(rollback_steps=100), shape=resumed)
    stage.on_disk = (HeldSnapshot(SnapshotId(stage.plan.generation, 12), 6, tuple(range(6))),)
    spike(stage)
    assert loaded(stage) == (13, Range(13, 22))


def test_failures_during_a_rollback_neither_load_abandoned_steps_nor_change_the_skips(start):
    stage = start((9,), (12,))
    stage.results[SnapshotId(1, 20)] = (StepResult(13, 1.0, 1.0, 1),)
    spike(stage)
    assert loaded(stage) == (13, Range(13, 22))
    restart(stage)
    assert loaded(stage) == (13, Range(13, 22))
    assert stage.plan.megatron.check.known is None
    stage.memory.clear()
    stage.saved_steps = 9, 19
    restart(stage)
    assert (*loaded(stage), stage.plan.megatron.abandoned) == (10, Range(13, 22), 22)
    stage.run()
    stage.commit(22)
    restart(stage)
    assert (*loaded(stage), stage.plan.megatron.abandoned) == (23, Range(13, 22), 0)
    assert len(stage.entries("rollback")) == 1


def test_the_snapshot_is_written_before_a_checkpoint_is_abandoned_for_it(start):
    stage = start((19,), (12,))
    spike(stage)
    stage.answer()
    (order,) = stage.sent(WriteSnapshot)
    assert (order.snapshot.step, stage.plan.generation) == (12, 1)
    # A new leader would give the order anew.
    stage.successors = False
    for node in sorted(set(order.writers)):
        stage.report(node, SnapshotWritten(node, order.snapshot, ""))
    stage.wait()
    assert (stage.plan.resume_step, stage.plan.left_out) == (13, (Range(13, 22),))


def test_a_job_that_is_stopped_during_a_rollback_journals_the_skips(start):
    stage = start((9, 19))
    spike(stage)
    stage.handle(StopRequested("everstep stop", save=True))
    stage.answer()
    assert stage.finish.outcome == "saved"
    assert [tuple(entry["data"]) for entry in stage.entries("rollback")] == [(10, 21)]


@pytest.mark.parametrize("job", [{"saved": (19,)}, {"checkpoints": NO_SAVES}])
def test_without_a_state_from_before_the_spike_only_the_batch_is_skipped(start, job):
    stage = start(**job)
    spike(stage)
    assert loaded(stage) == (21, Range(21, 22))
    assert "no snapshot or checkpoint from before iteration 19" in stage.plan.reason


def test_too_many_rollbacks_halt_and_are_listed(start):
    stage = start((9,), (), POLICY(max_rollbacks=2))
    for step in 21, 24:
        spike(stage, step=step, since=step - 2)
        assert loaded(stage) == (10, Range(10, step + 1))
        stage.run()
    spike(stage, step=27, since=25)
    stage.answer()
    assert stage.finish.outcome == "halted"
    assert "(from iteration 22 to 10, from iteration 25 to 10)" in stage.finish.reason
    assert "raise rerun.rollback_steps" in stage.finish.reason


def test_the_reruns_and_the_rollback_of_a_spike_keep_the_processes(start):
    stage = start((9,), shape=shape_of(why_new_processes=""))
    stage.processes = dict.fromkeys(stage.ranks, (Origin.KEPT,))
    for suspects in (), (stage.ranks[2],):
        spike(stage, Remedy.REDO, suspects=suspects)
        stage.answer()
        assert stage.plan.is_in_place and stage.plan.pending_rerun.suspects == suspects
        stage.run()
    spike(stage)
    stage.answer()
    assert stage.plan.is_in_place and not stage.entries("in_place_failed")


@pytest.mark.parametrize(
    ("step", "skips", "first"),
    [(15, (), 15), (12, (Range(12, 14), Range(30, 31)), 10), (15, (Range(7, 8),), 5), (3, (), 3)],
)
def test_a_request_is_served_once_from_a_state_without_the_skipped_steps(start, step, skips, first):
    stage = start((4, 9, 14))
    stage.saved_steps = 2, 4, 9, 14
    ask(stage, step, *skips)
    assert loaded(stage) == (first, *skips)
    stage.run()
    stage.commit(first)
    ask(stage, step, *skips)
    assert stage.controller.generation == 2
    assert [entry["request"] for entry in stage.entries("rollback")] == ["r"]


@pytest.mark.parametrize(
    ("step", "reason"), [(5, "these iterations: 10, 21"), (30, "only reached iteration 21")]
)
def test_an_impossible_request_is_refused_and_loses_no_step(start, step, reason):
    stage = start((9,))
    ask(stage, step, Range(40, 41))
    assert loaded(stage) == (21,)
    (refused,) = stage.entries("rollback_refused")
    assert reason in refused["reason"]
