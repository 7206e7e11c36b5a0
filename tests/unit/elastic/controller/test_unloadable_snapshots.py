"""A snapshot that does not load is set aside, unless something else explains the failure."""

from dataclasses import replace
from functools import partial

import pytest
from builders import failed, limits, stall
from megatron_stage import SAVES, MegatronStage, shape_of
from msgspec import structs

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.planning.verdicts import judge_restore
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.messages import (
    ConnectionLost,
    PhaseDone,
    RecoveryChecked,
    RecoveryPhase,
    ScriptRaised,
    StopRequested,
)
from everstep.elastic.protocol.recovery_checks import RecoveryKind
from everstep.elastic.protocol.snapshots import HeldSnapshot, SnapshotId
from everstep.elastic.run_files.journal import Recorder
from everstep.health.events import DeviceId, Severity
from everstep.health.hangs import StackSnapshot
from everstep.trainer.launch.resuming.history import History

SNAPSHOT, CHECKPOINT = SnapshotId(1, 46), CheckpointId(39, 1)
LIMITS = limits(max_recoveries=100, max_fruitless_recoveries=20)
PATIENT = SAVES.model_copy(update={"timeout_seconds": 1800.0})
ALL = range(6)


@pytest.fixture(params=[False, True], ids=["one leader", "changing leaders"])
def start(request):
    return partial(MegatronStage, successors=request.param, limits=LIMITS, checkpoints=PATIENT)


def recovering(stage, *, has_checkpoint=True):
    if has_checkpoint:
        stage.commit(CHECKPOINT.step)
        stage.finalize(CHECKPOINT.step)
    stage.commit(SNAPSHOT.step)
    stage.replace(stage.kill(DeviceId(0, 0), starting=True))
    stage.answer()
    return stage


def resuming(start, saved=CHECKPOINT):
    shape = shape_of(first_step=SNAPSHOT.step + 1, saved=saved, snapshot_on_disk=SNAPSHOT)
    return start(shape, runs=False, on_disk=(HeldSnapshot(SNAPSHOT, 6, tuple(ALL)),))


def finish_phase(stage, phase=RecoveryPhase.REBUILD, ranks=None):
    for member in ranks or stage.ranks:
        stage.report(member.device.node, PhaseDone(stage.plan.generation, member, phase, stage.now))


def load_raises(stage, error="SnapshotMismatch: it lacks a weight", ranks=None, **kwargs):
    finish_phase(stage)
    for member in ranks or stage.ranks:
        raised = ScriptRaised(stage.plan.generation, member, 0, error, "Traceback", **kwargs)
        stage.report(member.device.node, raised)
    stage.answer_and_retry()


def load_changes_state(stage):
    verdicts = judge_restore(RecoveryKind.SAME_LAYOUT, "a weight differs", (), is_in_place=False)
    stage.report(0, RecoveryChecked(stage.plan.generation, stage.ranks[0], verdicts))
    stage.answer_and_retry()


def load_hangs(stage, ranks=None):
    finish_phase(stage, ranks=ranks)
    waiting = {"begun": {"world": 1}, "is_waiting": True}
    stacks = [StackSnapshot(it.device, rank=rank, **waiting) for rank, it in enumerate(stage.ranks)]
    for node in sorted({it.device.node for it in stacks}):
        workers = tuple(it for it in stacks if it.device.node == node)
        stage.report(node, stall=replace(stall(node, stage.plan.generation), workers=workers))
    stage.wait()
    stage.wait(LIMITS.corroboration_seconds)
    stage.answer_and_retry()


def load_loses_connection(stage):
    finish_phase(stage)
    member = stage.ranks[0]
    stage.report(member.device.node, ConnectionLost(stage.plan.generation, member, "timed out"))
    stage.wait(LIMITS.corroboration_seconds)
    stage.answer_and_retry()


def banned(stage):
    return [ban.what for ban in stage.sent(FailureRecord)[-1].bans]


def check_is_set_aside(stage):
    assert stage.plan.checkpoint.step == CHECKPOINT.step and stage.plan.megatron.abandoned == 47
    assert "the snapshot of iteration 47 does not load" in stage.plan.reason
    (entry,) = stage.entries("snapshot_not_loaded")
    assert (entry["step"], entry["resume_step"]) == (46, 40)
    assert stage.entries("plan")[-1]["lost_steps"] == 7


def check_is_kept(stage, failures=0):
    assert len(stage.entries("attempt_failed")) >= failures
    assert stage.plan.megatron.restore == SNAPSHOT and not stage.entries("snapshot_not_loaded")


@pytest.mark.parametrize("replicas", [1, 3, 6])
def test_a_hanging_load_tries_both_copies_and_then_the_checkpoint(start, replicas):
    stage = recovering(start(shape_of(replicas=replicas)))
    for reads_other_copies in False, True, False:
        check_is_kept(stage)
        assert stage.plan.megatron.reads_other_copies == reads_other_copies
        load_hangs(stage)
    check_is_set_aside(stage)
    assert stage.entries("snapshot_written") and len(stage.ranks) == 2 * replicas
    assert banned(stage) == list(stage.plan.megatron.banned_features) == ["snapshots"]


@pytest.mark.parametrize(
    "fail", [load_raises, partial(load_raises, bug_in="snapshots"), load_changes_state]
)
def test_the_snapshot_of_an_earlier_start_bans_nothing(start, fail):
    stage = resuming(start)
    fail(stage)
    check_is_kept(stage)
    fail(stage)
    check_is_set_aside(stage)
    assert not banned(stage)
    stage.run()
    recovering(stage, has_checkpoint=False)
    assert stage.plan.resume_step == 47 and stage.plan.megatron.holders


def test_a_checkpoint_that_torchrun_saved_will_do(start):
    stage = resuming(start, saved=None)
    stage.saved_steps = (CHECKPOINT.step,)
    load_raises(stage)
    stage.wait()
    load_raises(stage)
    check_is_set_aside(stage)


@pytest.mark.parametrize("trains", [False, True])
def test_the_next_start_has_the_snapshot_unless_the_checkpoint_has_trained(tmp_path, trains):
    recorder = Recorder(tmp_path, "job", {}, lambda _: None)
    stage = recovering(MegatronStage(recorder=recorder))
    load_raises(stage)
    load_raises(stage)
    check_is_set_aside(stage)
    if trains:
        stage.run()
        stage.commit(40)
        stage.finalize(40)
    else:
        load_raises(stage, "CheckpointingException: other shapes")
        load_raises(stage, "CheckpointingException: other shapes")
        assert stage.finish.outcome == "halted"
    history = History(tmp_path)
    assert history.has_snapshot(SNAPSHOT) != trains and not history.unfinished


def test_without_a_checkpoint_the_job_writes_its_snapshot_and_halts(start):
    stage = recovering(start(), has_checkpoint=False)
    for _ in range(2):
        load_raises(stage)
    assert stage.plan.megatron.saves_first
    load_raises(stage)
    stage.write_snapshot()
    check_is_kept(stage)
    assert stage.finish.outcome == "halted" and "no checkpoint to go back to" in stage.finish.reason
    assert stage.entries("snapshot_written")[-1]["step"] == SNAPSHOT.step


def test_without_a_checkpoint_a_resumed_job_halts(start):
    stage = resuming(start, saved=None)
    load_raises(stage)
    load_raises(stage)
    check_is_kept(stage)
    assert "2 attempts to load the snapshot of iteration 47 failed" in stage.finish.reason


@pytest.mark.parametrize("is_stopped", [False, True])
def test_the_snapshot_stays_in_memory_until_it_is_on_disk(start, is_stopped):
    stage = recovering(start())
    load_raises(stage)
    stage.answer_and_retry = stage.answer
    load_raises(stage)
    stage.write_snapshot("No space left on device")
    stage.wait(5)
    assert stage.plan.megatron.restore == SNAPSHOT
    if is_stopped:
        stage.handle(StopRequested("a user asked", save=True, by_user=True))
    stage.write_snapshot()
    assert (stage.plan.checkpoint is None) == is_stopped


# Failures that are not the snapshot's.


@pytest.mark.parametrize("phases", [(), (RecoveryPhase.REBUILD, RecoveryPhase.RESHARD)])
def test_an_error_before_or_after_the_load_keeps_the_snapshot(start, phases):
    stage = resuming(start)
    for _ in range(2):
        for phase in phases:
            finish_phase(stage, phase)
        stage.raises(0, *ALL)
    check_is_kept(stage)
    assert stage.finish.outcome == "halted"


def test_waiting_for_a_rank_that_builds_its_model_is_no_failed_load(start):
    stage = recovering(start())
    for _ in range(5):
        load_hangs(stage, stage.ranks[1:])
    check_is_kept(stage, 5)


def test_a_network_outage_is_waited_out(start):
    stage = recovering(start())
    stage.broken_links.update(stage.lives)
    for _ in range(5):
        load_hangs(stage)
    check_is_kept(stage, 5)


def test_a_storage_outage_is_waited_out(start):
    stage = resuming(start)
    for _ in range(5):
        load_raises(stage, "OSError: [Errno 116] Stale file handle")
    check_is_kept(stage)


@pytest.mark.parametrize("is_on_disk", [False, True])
def test_an_outage_that_no_test_rules_out_gets_its_time_first(start, is_on_disk):
    stage = resuming(start) if is_on_disk else recovering(start())
    fail = load_hangs if is_on_disk else load_loses_connection
    for _ in range(5):
        fail(stage)
    check_is_kept(stage)
    stage.now += PATIENT.timeout_seconds
    fail(stage)
    fail(stage)
    check_is_set_aside(stage)
    assert len(stage.ranks) == 6


def test_a_gpu_on_which_the_load_fails_is_replaced_first(start):
    stage = recovering(start(spares=2))
    for _ in range(2):
        load_raises(stage, ranks=stage.ranks[:1])
    check_is_kept(stage)
    assert banned(stage) == ["node0/0"]


def test_a_load_that_fails_on_fewer_replicas_waits_for_the_gpus(start):
    stage = recovering(start())
    stage.kill(DeviceId(2, 0))
    stage.answer()
    load_raises(stage)
    load_raises(stage)
    check_is_kept(stage)
    assert stage.entries("waiting_for_devices")


def test_crashes_between_the_load_and_the_first_step_set_the_jobs_own_snapshot_aside(start):
    stage = recovering(start())
    for rank in 0, 2:
        finish_phase(stage)
        finish_phase(stage, RecoveryPhase.RESHARD)
        report = failed(stage.ranks[rank], stage.now)
        failure = replace(report.failure, crash="SIGSEGV", severity=Severity.TRANSIENT)
        stage.replace(stage.fail(structs.replace(report, failure=failure), starting=True))
        stage.answer_and_retry()
    check_is_set_aside(stage)
