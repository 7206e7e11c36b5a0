"""The controller of a job. Most tests also run with a new leader before
every event, which must come to the same decisions."""

from dataclasses import replace
from functools import partial

import pytest
from builders import failed, stall
from megatron_stage import LIMITS, SAVES, MegatronStage, shape_of
from msgspec import UNSET

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.controller.base.phases import Phase
from everstep.elastic.controller.state.anomalies import anomaly_entry
from everstep.elastic.controller.state.saves import NO_SAVES
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.training import ScriptErrorEntry
from everstep.elastic.protocol.messages import (
    Anomaly,
    CheckpointRefused,
    Fence,
    Leave,
    Quiesce,
    SaveRequested,
    SnapshotDamaged,
    SnapshotInterval,
    SnapshotWritten,
    StopRequested,
    WriteSnapshot,
)
from everstep.elastic.protocol.plan import Action, StateSource
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId, FaultKind
from everstep.health.hangs import StackSnapshot

GPU = DeviceId(1, 0)
RIGID = shape_of(fewest_replicas=3, why_not_fewer="its loader is external")


@pytest.fixture(params=[False, True], ids=["one leader", "new leaders"])
def start(request):
    return partial(MegatronStage, successors=request.param)


def restart(stage):
    """A worker fails and is replaced."""
    stage.replace(stage.kill(GPU, starting=True))
    stage.answer()


def write(stage, problem=""):
    """The agents do what the newest WriteSnapshot says. A new leader would give the order anew."""
    stage.successors, order = False, stage.sent(WriteSnapshot)[-1]
    for node in sorted(set(order.writers)):
        stage.report(node, SnapshotWritten(node, order.snapshot, problem))
    stage.wait()


def anomaly(stage, step, diagnosis, remedy, suspects=(), sound_before=0):
    first, kind = stage.ranks[0], AnomalyKind.NAN
    found = (kind, diagnosis, remedy, suspects, "the loss was nan", 0.0, 0.0, sound_before)
    stage.report(first.device.node, Anomaly(stage.plan.generation, first, step, 0, *found))


# What the ranks load.


def test_the_newest_complete_snapshot_is_restored_even_if_nobody_reported_it(start):
    stage = start()
    stage.commit(4)
    stage.snapshot(5, copied=False)
    restart(stage)
    plan = stage.plan
    assert (plan.action, plan.resume_step) == (Action.CONTINUE, 6)
    assert plan.megatron.restore == SnapshotId(1, 5)
    assert plan.megatron.holders == ((0,), (0,), (1,), (1,), (2,), (2,))
    entry = stage.entries("plan")[-1]
    assert (entry["snapshot"], entry["snapshot_copies"], entry["lost_steps"]) == (5, 2, 0)
    assert entry["state_source"] == StateSource.PEERS


def test_a_spare_node_loads_the_copies_of_the_lost_one_from_its_buddy(start):
    stage = start(spares=2)
    stage.commit(4)
    stage.snapshot(5, copied=False)
    stage.lose_node(1)
    stage.answer()
    plan = stage.plan
    assert (plan.action, plan.megatron.restore) == (Action.SWAP_SPARE, SnapshotId(1, 4))
    assert plan.megatron.holders[2:4] == ((2,), (2,))
    assert [member.device.node for member in stage.ranks] == [0, 0, 3, 3, 2, 2]


def test_a_node_without_workers_is_awaited_for_its_memory(start):
    stage = start()
    stage.commit(4)
    stage.kill(DeviceId(1, 0))
    stage.kill(DeviceId(1, 1))
    stage.answer(0, 2)
    assert stage.controller.phase is Phase.QUIESCING
    stage.answer(1)
    assert stage.plan.megatron.holders[2] == (1, 2)


@pytest.mark.parametrize("is_needed", [False, True])
def test_a_silent_agent_is_awaited_for_longer_if_steps_would_be_lost(is_needed):
    stage = MegatronStage()
    stage.commit(4)
    stage.kill(DeviceId(1, 0))
    stage.kill(DeviceId(1, 1))
    if is_needed:
        stage.lose_node(2)
    stage.answer(*((0,) if is_needed else (0, 2)))
    stage.wait(LIMITS.lease_seconds)
    assert (stage.controller.phase is Phase.QUIESCING) == is_needed
    stage.wait(LIMITS.quiesce_timeout_seconds)
    assert stage.plan.resume_step == (0 if is_needed else 5)


def test_without_a_node_and_its_buddy_the_newest_checkpoint_is_loaded(start):
    stage = start()
    for step in (1, 3):
        stage.commit(step)
        stage.finalize(step)
    stage.commit(6)
    stage.lose_node(1)
    stage.lose_node(2)
    stage.answer()
    stage.wait(LIMITS.spawn_timeout_seconds)
    assert (stage.plan.action, stage.plan.checkpoint) == (Action.RESTORE, CheckpointId(3, 1))
    assert stage.entries("plan")[-1]["lost_steps"] == 3
    stage.run()
    assert stage.entries("restored")[-1]["checkpoint"] == "iter_0000004"


def test_a_checkpoint_that_is_newer_than_the_snapshot_is_loaded(start):
    stage = start()
    stage.commit(4)
    stage.finalize(5)
    restart(stage)
    assert (stage.plan.checkpoint, stage.plan.megatron.restore) == (CheckpointId(5, 1), None)


def test_without_checkpoints_a_job_that_lost_committed_steps_halts(start):
    stage = start(checkpoints=NO_SAVES)
    stage.commit(4)
    stage.lose_node(1)
    stage.lose_node(2)
    stage.answer()
    stage.wait(LIMITS.spawn_timeout_seconds)
    assert stage.finish.outcome == "halted"
    assert "no snapshot of iteration 5 is left, and there are no checkpoints" in stage.finish.reason


def test_a_failure_before_the_first_commit_starts_the_same_way_again(start):
    stage = start(shape_of(first_step=50), checkpoints=NO_SAVES)
    restart(stage)
    plan = stage.plan
    assert (plan.generation, plan.action, plan.resume_step) == (2, Action.CONTINUE, 50)
    assert plan.state_source is StateSource.INITIALIZE


def test_a_snapshot_of_steps_that_were_taken_again_is_not_restored(start):
    stage = start()
    stage.commit(4)
    given_up = {node: dict(held) for node, held in stage.memory.items()}
    stage.memory.clear()
    restart(stage)
    stage.memory.update(given_up)
    restart(stage)
    assert (stage.plan.resume_step, stage.plan.megatron.restore) == (0, None)


def test_a_damaged_copy_is_not_used(start):
    stage = start()
    stage.commit(4)
    stage.replace(stage.kill(GPU, starting=True))
    stage.answer(0, 1)
    stage.successors = False
    stage.report(1, SnapshotDamaged(1, SnapshotId(1, 4), 2))
    stage.answer(2)
    assert stage.plan.megatron.holders[2:4] == ((2,), (1, 2))
    assert stage.entries("snapshot_damaged") == [{"node": 1, "step": 4, "rank": 2}]


def test_what_was_trained_under_torchrun_meanwhile_comes_before_the_journal(start):
    earlier = (("plan", 3), ("checkpoint", 99, 3, "shared"), ("checkpoint", 699, 3, "shared"))
    saved = CheckpointId(499, 3)
    stage = start(shape_of(first_step=500, saved=saved), journaled=earlier, runs=False)
    assert (stage.plan.generation, stage.plan.checkpoint) == (4, saved)
    for older in (CheckpointId(99, 3), None):
        plan = stage.plan
        stage.report(0, CheckpointRefused(plan.generation, stage.ranks[0], plan.checkpoint, "cut"))
        stage.answer()
        assert older is None or stage.plan.checkpoint == older
    assert stage.finish.outcome == "halted"
    assert "no known checkpoint in /save can be loaded" in stage.finish.reason


def test_a_start_loads_the_snapshot_that_the_last_one_wrote_unless_it_is_refused(start):
    written = SnapshotId(7, 41)
    earlier = (("checkpoint", 29, 2, "shared"),)
    stage = start(shape_of(first_step=42, snapshot_on_disk=written), journaled=earlier, runs=False)
    plan = stage.plan
    assert (plan.generation, plan.resume_step, plan.megatron.restore) == (8, 42, written)
    assert plan.megatron.folder == written.folder_in("/save")
    stage.report(
        0, CheckpointRefused(8, stage.ranks[0], CheckpointId(41, 7), "cut", is_snapshot=True)
    )
    stage.answer()
    assert stage.plan.checkpoint == CheckpointId(29, 2)


# Who runs them.


def test_the_job_does_not_shrink_while_a_replacement_is_started(start):
    stage = start()
    stage.commit(4)
    member = stage.ready.pop(GPU)
    stage.handle(failed(member, stage.now))
    # The record that says whether there is a replacement has not arrived yet.
    stage.answer()
    stage.record(1, starting=True)
    stage.wait(2.0)
    assert stage.controller.phase is Phase.QUIESCING
    assert stage.entries("replacement_awaited")[0]["devices"] == [str(GPU)]
    stage.replace(member)
    assert (stage.plan.generation, len(stage.plan.rows)) == (2, 3)


@pytest.mark.parametrize(
    ("spares", "seconds", "action"),
    [
        (0, LIMITS.spawn_timeout_seconds, Action.DROP_REPLICA),
        (1, LIMITS.rebuild_timeout_seconds, Action.SWAP_SPARE),
    ],
)
def test_the_wait_for_a_replacement_is_bounded(spares, seconds, action):
    stage = MegatronStage(spares=spares)
    stage.kill(GPU, starting=True)
    stage.answer()
    stage.wait(seconds - 1)
    assert stage.controller.phase is Phase.QUIESCING
    stage.wait(1.0)
    assert stage.plan.action is action


@pytest.mark.parametrize(("replicas", "batch", "grows"), [(3, 12, True), (4, 4, False)])
def test_the_job_grows_again_only_if_that_saves_a_microbatch(start, replicas, batch, grows):
    stage = start(shape_of(replicas=replicas, batch=batch))
    stage.commit(4)
    lost = stage.kill(GPU)
    stage.kill(DeviceId(1, 1))
    stage.kill(DeviceId(2, 0))
    stage.answer()
    stage.run()
    stage.replace(lost)
    stage.wait()
    assert (stage.controller.phase is Phase.QUIESCING) == grows
    assert not grows or not stage.sent(Quiesce)[-1].urgent


def test_a_node_that_drains_stays_until_a_newer_snapshot_is_committed(start):
    stage = start()
    stage.commit(4)
    stage.record(2, draining=True)
    stage.answer()
    assert list(stage.plan.rows) == [0, 1]
    assert not stage.sent(Leave)
    stage.run()
    assert not stage.sent(Leave)
    stage.commit(5)
    assert stage.sent(Leave) == [Leave(2, 1)]


def test_a_node_that_drains_stays_while_it_holds_the_fallback_snapshot(start):
    stage = start()
    stage.commit(4)
    stage.record(2, draining=True)
    stage.answer()
    stage.snapshot(5, copied=False)
    stage.replace(stage.kill(stage.ranks[0].device, starting=True))
    stage.answer()
    megatron_part = stage.plan.megatron
    assert (megatron_part.restore, megatron_part.fallback) == (SnapshotId(2, 5), SnapshotId(1, 4))
    stage.run()
    assert not stage.sent(Leave)
    stage.commit(6)
    assert stage.sent(Leave) == [Leave(2, 1)]


def test_a_job_that_cannot_shrink_writes_its_snapshot_waits_and_resumes_from_memory(start):
    stage = start(RIGID)
    stage.commit(4)
    stage.lose_node(1)
    stage.answer()
    assert stage.sent(WriteSnapshot)[-1].writers == (0, 0, 2, 2, 0, 2)
    assert "its loader is external" in stage.entries("waiting_for_devices")[0]["reason"]
    write(stage)
    (written,) = stage.entries("snapshot_written")
    assert written == {"generation": 1, "step": 4, "folder": SnapshotId(1, 4).folder_in("/save")}
    stage.succeed()
    stage.node_returns(1)
    stage.answer(1)
    assert (stage.plan.action, stage.plan.resume_step) == (Action.CONTINUE, 5)
    assert stage.plan.megatron.holders


def test_the_written_snapshot_is_loaded_if_memory_is_lost_meanwhile(start):
    stage = start(RIGID)
    stage.commit(4)
    stage.lose_node(1)
    stage.answer()
    write(stage)
    stage.succeed()
    stage.lose_node(2)
    stage.node_returns(1)
    stage.node_returns(2)
    stage.answer()
    assert (stage.plan.resume_step, stage.plan.megatron.holders) == (5, ())
    assert stage.plan.megatron.folder == SnapshotId(1, 4).folder_in("/save")


@pytest.mark.parametrize(("problem", "outcome"), [("", "saved"), ("disk full", "halted")])
def test_a_job_for_which_no_devices_come_ends(problem, outcome):
    stage = MegatronStage(RIGID)
    stage.commit(4)
    stage.kill(GPU)
    stage.answer()
    write(stage, problem)
    assert stage.finish is None
    stage.wait(LIMITS.spawn_timeout_seconds)
    write(stage, problem)
    assert stage.finish.outcome == outcome
    assert problem in stage.finish.reason


def test_other_holders_write_for_a_node_that_is_lost():
    stage = MegatronStage(RIGID)
    stage.commit(4)
    stage.kill(GPU)
    stage.answer()
    stage.lose_node(2)
    stage.answer()
    for node in (0, 1):
        stage.report(node, SnapshotWritten(node, SnapshotId(1, 4)))
    stage.wait()
    assert set(stage.sent(WriteSnapshot)[-1].writers) == {0, 1}
    write(stage)
    assert len(stage.entries("snapshot_not_written")) == len(stage.entries("snapshot_written")) == 1


def test_a_rank_for_which_all_wait_while_they_start_is_fenced():
    stage = MegatronStage(runs=False)
    for node in range(3):
        workers = tuple(
            StackSnapshot(d, begun={"world": int(d != GPU)}, rank=rank, is_waiting=d != GPU)
            for rank, d in enumerate(stage.devices)
            if d.node == node
        )
        stage.report(node, stall=replace(stall(node, generation=1), workers=workers))
    stage.wait()
    stage.wait(LIMITS.corroboration_seconds)
    (fence,) = stage.sent(Fence)
    assert (fence.member.device, fence.kind, fence.is_certain) == (GPU, FaultKind.HANG, True)
    assert stage.controller.phase is Phase.QUIESCING


def test_the_journal_says_when_snapshots_become_less_frequent():
    stage = MegatronStage()
    stage.report(0, SnapshotInterval(1, stage.ranks[0], 19, 2.5))
    assert stage.entries("snapshot_interval") == [{"step": 19, "steps": 2.5, "cause": "copying"}]


def test_the_journal_says_once_that_the_same_interval_now_risks_more():
    stage = MegatronStage()
    for avoided in None, 0.01, 0.02:
        stage.report(0, SnapshotInterval(1, stage.ranks[0], 19, 9, avoided_overhead=avoided))
    assert [it.get("avoided_overhead") for it in stage.entries("snapshot_interval")] == [None, 0.01]


# The end.


def test_the_script_alone_ends_the_job(start):
    stage = start()
    stage.commit(999)
    stage.finalize(999)
    stage.wait()
    assert stage.finish is None
    stage.script_ends(999)
    assert stage.finish.outcome == "completed"


def test_an_early_exit_awaits_the_checkpoint_of_the_first_rank(start):
    stage = start()
    stage.commit(4)
    stage.script_ends(4, rank=-1, is_early=True)
    assert stage.finish is None
    stage.finalize(4)
    stage.script_ends(4, is_early=True)
    assert stage.finish.outcome == "saved"


def test_a_stop_has_the_ranks_save_and_exit(start):
    stage = start()
    stage.commit(4)
    stage.handle(StopRequested("SIGTERM", save=True))
    stage.commit(6)
    stage.finalize(6)
    (request,) = stage.sent(SaveRequested)
    assert (request.generation, request.last, stage.finish) == (1, True, None)
    stage.script_ends(6, is_early=True)
    assert (stage.finish.outcome, stage.finish.reason) == ("saved", "SIGTERM")


@pytest.mark.parametrize("rank", [0, 1, -1])
def test_after_sigterm_the_lone_exit_of_any_rank_ends_the_job(start, rank):
    stage = start()
    stage.commit(4)
    stage.handle(StopRequested("SIGTERM", save=True, is_urgent=True))
    assert not stage.sent(Quiesce)
    stage.script_ends(0, rank, is_alone=True)
    (order,) = stage.sent(Quiesce)
    assert order.urgent and order.after_sigterm
    stage.answer()
    write(stage)
    assert (stage.finish.outcome, stage.finish.reason) == ("saved", "SIGTERM")
    assert stage.plan.generation == 1


def test_after_a_failure_during_a_stop_the_snapshot_is_written_and_the_job_ends(start):
    stage = start()
    stage.commit(4)
    stage.handle(StopRequested("SIGUSR1", save=True))
    restart(stage)
    write(stage)
    assert (stage.finish.outcome, stage.plan.generation) == ("saved", 1)


def test_a_user_who_asks_for_a_checkpoint_gets_it_despite_a_failure(start):
    stage = start()
    stage.commit(4)
    stage.handle(StopRequested.by_command(save=True))
    restart(stage)
    write(stage)
    assert stage.plan.megatron.saves_first
    stage.run()
    stage.finalize(4)
    stage.script_ends(4, is_early=True)
    assert stage.finish.outcome == "saved"


def test_a_stop_during_a_recovery_keeps_the_snapshot_though_new_ranks_start_too_slowly(start):
    stage = start()
    stage.commit(4)
    restart(stage)
    stage.handle(StopRequested("SIGTERM", save=True))
    stage.wait(0.8 * SAVES.grace_seconds)
    stage.answer()
    write(stage)
    assert (stage.finish.outcome, stage.finish.reason) == ("saved", "SIGTERM")
    assert stage.plan.generation == 2


def test_ranks_that_are_recovering_at_a_stop_save_once_they_train(start):
    stage = start()
    stage.commit(4)
    restart(stage)
    stage.handle(StopRequested("SIGUSR1", save=True))
    stage.run()
    assert (stage.sent(SaveRequested)[-1].generation, len(stage.sent(Quiesce))) == (2, 1)


@pytest.mark.parametrize(("problem", "outcome"), [("", "saved"), ("disk full", "interrupted")])
def test_the_snapshot_is_written_if_the_ranks_do_not_save_in_time(start, problem, outcome):
    stage = start()
    stage.commit(4)
    stage.handle(StopRequested("SIGTERM", save=True))
    stage.wait(0.7 * SAVES.grace_seconds)
    assert not stage.sent(Quiesce)
    stage.wait(0.1 * SAVES.grace_seconds)
    stage.answer()
    write(stage, problem)
    stage.wait(SAVES.timeout_seconds)
    write(stage, problem)
    assert (stage.finish.outcome, stage.plan.generation) == (outcome, 1)
    assert problem in stage.finish.reason


def test_a_stop_ends_unsaved_only_after_the_grace_period_and_the_storage_timeout(start):
    stage = start()
    stage.commit(4)
    stage.handle(StopRequested("SIGTERM", save=True))
    stage.wait(SAVES.grace_seconds)
    assert stage.finish is None
    stage.wait(SAVES.timeout_seconds)
    assert stage.finish.outcome == "interrupted"
    assert "took too long" in stage.finish.reason


def test_a_halt_after_too_many_recoveries_saves_first():
    stage = MegatronStage()
    stage.commit(4)
    for attempt in range(LIMITS.max_fruitless_recoveries + 2):
        stage.run()
        stage.replace(stage.kill(stage.devices[attempt], starting=True))
        stage.answer()
    assert stage.plan.megatron.saves_first
    stage.finalize(4)
    stage.script_ends(4, is_early=True)
    assert stage.finish.outcome == "halted"
    assert "6 attempts committed no iteration" in stage.finish.reason
    assert len(stage.entries("halt")) == 1


# Errors of the script.


@pytest.mark.parametrize("ranks", [(2,), (0, 1, 2, 3, 4, 5)], ids=["a needed GPU", "all ranks"])
def test_an_error_that_repeats_halts_the_job_after_a_save_and_blames_nobody(start, ranks):
    stage = start(spares=3) if len(ranks) > 1 else start(RIGID)
    stage.commit(4)
    stage.raises(6, *ranks)
    assert (stage.plan.resume_step, stage.plan.megatron.saves_first) == (5, False)
    stage.run()
    stage.raises(6, *ranks)
    assert stage.plan.megatron.saves_first
    stage.finalize(4)
    stage.script_ends(4, is_early=True)
    assert stage.finish.outcome == "halted"
    assert "ValueError: bad sample" in stage.finish.reason
    (entry,) = stage.entries("script_error")
    assert (entry["step"], entry["generation"], entry["traceback"][:9]) == (6, 1, "Traceback")
    assert not stage.sent(Fence) + stage.entries("failure") + stage.entries("quarantined")


def test_a_new_leader_does_not_repeat_the_error_of_a_plan_that_it_lacks():
    old = {
        "step": 6,
        "generation": 99,
        "member": "",
        "traceback": "",
        "error": "KeyError on rank 1",
    }
    stage = MegatronStage(journaled=Journaled([ScriptErrorEntry(**old)]))
    stage.commit(4)
    stage.raises(6, 2, error="KeyError")
    assert not stage.entries("script_error")


def test_the_agents_write_the_snapshot_if_the_script_cannot_even_save(start):
    stage = start()
    stage.commit(4)
    for _ in range(3):
        stage.raises(5, *range(6))
    write(stage)
    assert stage.finish.outcome == "halted"
    assert [each["step"] for each in stage.entries("snapshot_written")] == [4]


@pytest.mark.parametrize("step", [6, 0], ids=["in a step", "in the restart"])
@pytest.mark.parametrize("follows_the_rank", [False, True])
def test_a_gpu_stays_banned_only_if_the_error_stays_behind(follows_the_rank, step):
    stage = MegatronStage(spares=1)
    stage.commit(4)
    for _ in range(2):
        stage.raises(step, 2)
        stage.run()
    assert stage.ranks[2].device == DeviceId(3, 0)
    if follows_the_rank:
        stage.raises(step, 2)
    else:
        stage.commit(6)
    assert stage.plan.megatron.saves_first == follows_the_rank
    banned = [ban.what for ban in stage.sent(FailureRecord)[-1].bans]
    assert banned == ([] if follows_the_rank else [str(GPU)]) and not stage.sent(Fence)


def test_an_error_before_anything_was_loaded_ends_the_launch_the_second_time(start):
    stage = start(spares=1, runs=False)
    stage.raises(0, *range(6))
    assert stage.finish is None
    stage.raises(0, *range(6))
    assert stage.finish.relaunch.error and stage.plan.generation == 2


# Megatron's rerun state machine.


def test_a_step_rerun_pending_runs_on_other_devices_until_it_is_settled(start):
    stage = start()
    stage.commit(4)
    anomaly(stage, 6, Diagnosis.UNDECIDED, Remedy.REDO, (stage.ready[GPU],))
    stage.answer()
    assert not stage.plan.pending_rerun.has_moved
    stage.run()
    anomaly(stage, 6, Diagnosis.UNDECIDED, Remedy.REDO, (stage.ready[GPU],))
    stage.answer()
    for step in (5, 6):
        assert (stage.plan.pending_rerun.step, stage.plan.pending_rerun.has_moved) == (6, True)
        stage.run()
        assert stage.controller.phase is Phase.RUNNING
        stage.commit(step)
        if step == 5:
            stage.replace(stage.kill(DeviceId(0, 0), starting=True))
            stage.answer()
    assert stage.sent(Quiesce)[-1].reason.startswith(f"{GPU}")


def test_a_result_that_is_wrong_everywhere_ends_the_job_with_a_checkpoint(start):
    stage = start()
    stage.commit(4)
    anomaly(stage, 5, Diagnosis.CORRECT, Remedy.HALT)
    stage.answer()
    assert stage.plan.megatron.saves_first
    stage.finalize(4)
    stage.script_ends(4, is_early=True)
    assert stage.finish.outcome == "failed_on_result_validation"


def test_a_rollback_voids_newer_snapshots_and_checkpoints_though_a_failure_came_first(start):
    stage = start()
    for step in (1, 3):
        stage.commit(step)
        stage.finalize(step)
    stage.commit(6)
    stage.replace(stage.kill(GPU, starting=True))
    anomaly(stage, 7, Diagnosis.PERSISTENT, Remedy.ROLLBACK, sound_before=3)
    for _ in range(2):
        stage.answer()
        assert (stage.plan.checkpoint, stage.plan.left_out) == (CheckpointId(1, 1), ())
        stage.replace(stage.kill(GPU, starting=True))


def test_a_script_that_ends_itself_completes_the_job(start):
    stage = start(checkpoints=NO_SAVES)
    stage.script_ends(4)
    assert stage.finish.outcome == "completed"
    assert stage.finish.reason == "the script ended after iteration 5"


def test_sigterm_reaches_the_script_of_a_job_that_saves_nothing():
    stage = MegatronStage(checkpoints=NO_SAVES)
    stage.commit(4)
    stage.handle(StopRequested("SIGTERM", save=False, is_urgent=True))
    assert stage.sent(Quiesce)[-1].after_sigterm
    assert stage.finish is None
    stage.answer()
    assert stage.finish.outcome == "interrupted"


@pytest.mark.parametrize(
    ("gpus", "device", "node"),
    [([(1, 0)], "node1/0", UNSET), ([(1, 0), (1, 1)], None, 1), ([(0, 0), (1, 0)], None, UNSET)],
)
def test_an_anomaly_names_its_only_suspect_or_their_common_node(gpus, device, node):
    suspects = tuple(Member(DeviceId(*gpu), 1) for gpu in gpus)
    found = AnomalyKind.NAN, Diagnosis.TRANSIENT, Remedy.REDO, suspects, "a NaN", 0.0, 0.0
    entry = anomaly_entry(Anomaly(1, suspects[0], 3, 0, *found))
    assert (entry.device, entry.node) == (device, node)
