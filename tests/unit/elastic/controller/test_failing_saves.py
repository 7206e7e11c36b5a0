"""A job whose saves fail with its hooks tries without them, unless storage is at fault."""

import pytest
from megatron_stage import LIMITS, SAVES, MegatronStage, shape_of

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.controller.base.errors import CANNOT_SAVE, ENDS_RANK
from everstep.elastic.protocol.messages import (
    Quiesce,
    Relaunch,
    SaveFailed,
    SaveRequested,
    ScriptRaised,
    WriteSnapshot,
)
from everstep.elastic.protocol.snapshots import SnapshotId

ERROR = "KeyError: 'sharded_offsets'"
REFUSED = "OSError: [Errno 38] Function not implemented"


def trained(**rules):
    stage = MegatronStage(shape_of(**rules))
    stage.commit(8)
    return stage


def save_fails(stage, reason, step=9):
    member = stage.ranks[0]
    stage.report(0, SaveFailed(CheckpointId(step, stage.plan.generation), member, reason))


def fail_saves_for_long(stage, reason):
    for _ in range(2):
        save_fails(stage, reason)
        stage.wait(SAVES.timeout_seconds / 2)
    assert not stage.sent(Quiesce)
    save_fails(stage, reason)
    stage.wait()


def raise_in_saves(stage, error=ERROR, *, says=True):
    while not stage.finish:
        if says:
            save_fails(stage, f"{ENDS_RANK}an error")
        generation = stage.plan.generation
        stage.raises(9, *range(6), error=error)
        if not stage.finish and stage.plan.generation == generation:
            stage.write_snapshot()
        if not stage.finish and says:
            stage.run()


@pytest.mark.parametrize(
    "rules",
    [
        {},
        {"first_step": 5, "saved": CheckpointId(4, 0)},
        {"first_step": 5, "snapshot_on_disk": SnapshotId(1, 4)},
    ],
    ids=["new run", "checkpoint", "only a snapshot"],
)
def test_an_exception_in_every_save_leads_back_to_the_checkpoint_without_hooks(rules):
    raise_in_saves(stage := trained(**rules))
    assert stage.finish.relaunch.error.startswith(CANNOT_SAVE)
    assert stage.entries("snapshot_written") and not stage.entries("checkpoint_given_up")


def test_an_exception_outside_the_saves_still_halts():
    raise_in_saves(stage := trained(), says=False)
    assert stage.finish.outcome == "halted" and not stage.finish.relaunch


def test_an_outage_that_ends_the_ranks_in_a_save_gets_no_attempt():
    raise_in_saves(stage := trained(), "OSError: [Errno 116] Stale file handle")
    assert stage.finish.outcome == "halted" and "hooks" not in stage.finish.reason


@pytest.mark.parametrize("reason", [REFUSED, "ChildProcessError: the asynchronous saver hung"])
def test_lasting_refusals_lead_to_the_attempt_once_the_snapshot_is_written(reason):
    stage = trained()
    fail_saves_for_long(stage, reason)
    stage.answer()
    assert stage.finish is None
    stage.write_snapshot()
    assert reason in stage.finish.relaunch.error and stage.plan.generation == 1


def test_refusals_that_pass_within_the_patience_for_outages_cost_nothing():
    stage = trained()
    for _ in range(10):
        save_fails(stage, REFUSED)
        stage.wait(SAVES.timeout_seconds / 20)
    stage.finalize(9)
    stage.wait()
    assert not stage.sent(Quiesce) and stage.finish is None


def test_storage_that_refuses_the_snapshot_too_gets_no_attempt():
    stage = trained()
    fail_saves_for_long(stage, REFUSED)
    stage.answer()
    while not stage.finish:
        assert stage.sent(WriteSnapshot)
        stage.write_snapshot(REFUSED)
        stage.wait(10)
    assert stage.finish.outcome == "halted" and not stage.finish.relaunch


@pytest.mark.parametrize(
    ("reason", "rules"),
    [
        ("OSError: [Errno 28] No space left on device", {}),
        ("OSError: [Errno 122] Disk quota exceeded", {}),
        ("OSError: [Errno 5] Input/output error", {}),
        ("PermissionError: [Errno 13] Permission denied", {}),
        ("RuntimeError: [enforce fail at inline_container.cc:659] . unexpected pos 64 vs 0", {}),
        ("ChildProcessError: the asynchronous saver died: killed by SIGBUS", {}),
        (REFUSED, {"saved": CheckpointId(4, 0), "first_step": 5, "why_no_plain_resume": "no"}),
    ],
)
def test_a_job_trains_on_if_dropping_its_hooks_cannot_help(reason, rules):
    stage = trained(**rules)
    fail_saves_for_long(stage, reason)
    assert not stage.sent(Quiesce) and stage.finish is None


def test_hooks_that_return_after_failed_saves_are_tested_at_once():
    stage = trained(first_step=5, saved=CheckpointId(4, 0), could_not_save=True)
    stage.wait()
    stage.finalize(9)
    stage.wait()
    assert [request.after for request in stage.sent(SaveRequested)] == [8]


def without_hooks():
    first = f"{CANNOT_SAVE}the script failed 2 times in iteration 10: {ERROR}; fix that"
    return MegatronStage(shape_of(only_restarts=True, fewest_replicas=3, error_with_hooks=first))


def test_a_command_that_has_saved_is_stopped_in_order_and_gets_its_hooks_back():
    stage = without_hooks()
    request = Relaunch("it has saved", settings="{}")
    stage.report(2, ScriptRaised(1, stage.ranks[-1], 0, request.reason, "", None, request))
    assert not stage.sent(Quiesce)[-1].urgent
    stage.answer()
    assert stage.finish.relaunch == request and not stage.entries("script_error")


def test_an_attempt_that_takes_hours_to_reach_the_same_error_does_not_repeat_for_ever():
    stage = without_hooks()
    for _ in range(3):
        stage.wait(2 * LIMITS.progress_initial_seconds)
        for member in stage.ranks:
            raised = ScriptRaised(stage.plan.generation, member, 0, f"exit code 1: {ERROR}", "")
            stage.report(member.device.node, raised)
        stage.answer_and_retry()
        if not stage.finish:
            stage.run()
    assert stage.finish.outcome == "halted"
