"""A job's settings, its preflight checks, and where a start of it begins.

The script's flags are given as the launcher has read them, so Megatron is not needed.
"""

import asyncio
import errno
import json
import os
import shutil
import zipfile
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
import torch
import yaml
from failing_storage import failing_reads

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.checkpoint.last_load import LAST_LOAD, read_last_load, write_last_load
from everstep.elastic.checkpoint.megatron_tracker import (
    METADATA,
    TRACKER,
    TRAIN_STATE,
    folder_of,
    iterations,
    latest_iteration,
)
from everstep.elastic.checkpoint.skipped import SKIPPED, set_aside
from everstep.elastic.launch.run_spec import record_restart
from everstep.elastic.leader.save_location import SaveLocation
from everstep.elastic.protocol.messages import CheckpointRefused
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.run_files.rollbacks import roll_back
from everstep.elastic.snapshots.checksums import checksums_of
from everstep.elastic.snapshots.files import shard_name, write_shard
from everstep.elastic.store.job_clock import HostClocks, JobClock
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.checkpoint_flags import TRAINS_NOTHING
from everstep.trainer.config.file import ConfigError, load
from everstep.trainer.config.parallel_sizes import unfollowed_changes
from everstep.trainer.config.script import Script
from everstep.trainer.features.checkpoints import load_record
from everstep.trainer.features.snapshots.shards.snapshot_layout import Index
from everstep.trainer.launch import gpu_count, preflight
from everstep.trainer.launch.process_role import Role
from everstep.trainer.launch.reading.flags import read_flags
from everstep.trainer.launch.reading.script_job_file import dry_run_notes
from everstep.trainer.launch.resuming.history import History
from everstep.trainer.launch.resuming.resume import look_at_save
from everstep.trainer.launch.resuming.saved_states import SavedStates
from everstep.trainer.launch.starting.prepare import RunRefused
from everstep.trainer.model.job_shape import job_shape
from tests.unit.trainer.launch.starting_job import (
    WHOLE,
    job,
    saved,
    saved_whole,
)

__all__ = ["job"]


def lose_memory(stage):
    """All snapshots are lost. Returns the iteration from which the job then resumes."""
    stage.memory.clear()
    stage.replace(stage.kill(stage.devices[0], starting=True))
    stage.answer()
    return stage.plan.resume_step


def roll_back_until_halted(job, stage, sound_before=15):
    """Each attempt saves iteration 20, and then finds its weights corrupt."""
    while stage.finish is None:
        stage.run()
        job.saves(stage, 20)
        stage.weights_differ(23, sound_before)


def refuse(stage):
    """The ranks cannot load what the plan names."""
    plan = stage.plan
    what = plan.checkpoint or CheckpointId(*reversed(plan.megatron.restore))
    is_snapshot = plan.checkpoint is None
    stage.report(
        0, CheckpointRefused(plan.generation, stage.ranks[0], what, "cut short", True, is_snapshot)
    )
    stage.answer()


def test_the_run_has_its_workers_entry_and_the_users_code(job, monkeypatch):
    monkeypatch.delenv("OMP_NUM_THREADS")
    run = job.prepare().run
    assert run.worker_main.args[1].__module__ == "everstep.trainer.worker.entry"
    assert run.preload[0] == "everstep.trainer.worker.preload"
    assert list(run.code.digests) == ["pretrain.py"]
    assert list(run.inputs) == ["config.yaml"]
    assert os.environ["OMP_NUM_THREADS"] == "1", "as under torchrun"


def test_the_configuration_that_a_run_keeps_is_a_job_file(job):
    prepared = job.prepare()
    (job.folder / "kept.yaml").write_bytes(prepared.run.inputs["config.yaml"])
    assert load(job.folder / "kept.yaml").model_dump() == prepared.config.model_dump()
    kept = yaml.safe_load(prepared.run.inputs["config.yaml"])
    assert "learning_rate" not in kept["train"] and "vocab_size" not in kept["model"]


@pytest.mark.parametrize(
    ("latest", "flags", "first_step"),
    [
        (None, {}, 0),
        (50, {}, 50),
        (50, {"step": 30}, 30),
        (50, {"finetune": True}, 0),
        ("release", {}, 0),
        (50, {"iteration": 7}, 7),
        (None, {"iteration": 7}, 0),
        (50, {"pretrained": "/weights"}, 50),
        (None, {"pretrained": "/weights"}, 0),
    ],
)
def test_a_new_run_starts_where_megatron_would(job, latest, flags, first_step):
    if latest is not None:
        saved(job.folder / "old", latest)
    assert job.start(folder=job.folder / "old", **flags) == (first_step, False)


@pytest.mark.parametrize(("non_persistent", "first_step"), [(40, 50), (55, 55)])
def test_a_non_persistent_checkpoint_counts_if_it_is_newer(job, non_persistent, first_step):
    old, other = saved(job.folder / "old", 50), saved(job.folder / "other", non_persistent)
    assert job.start(folder=old, non_persistent=other) == (first_step, False)


def test_a_run_that_has_saved_resumes_from_there_whatever_the_flags_say(job):
    flags = {"folder": saved(job.folder / "old", 50), "finetune": True, "step": 50}
    job.has_run(5)
    assert job.start(**flags) == (0, False)
    saved(job.save, 20)
    assert job.start(**flags) == job.start() == (20, True)
    found = job.prepare(**flags).found
    assert f"resumes after iteration 20, from {job.save}" in found.describe(job.run_dir)
    assert found.restart({}).entry.checkpoint == "iter_0000020"
    assert look_at_save(job.config(), job.run_dir, new=None, seconds=1).newest.step == 19


def test_the_journal_tells_which_launches_should_be_equally_fast(job):
    def launch(arguments, *settings):
        job.script = Script(job.script.path, tuple(arguments.split()), 8)
        return record_restart(job.prepare(*settings).run, JobClock(HostClocks("boot"), 0.0))

    first = launch("--bf16 --wandb-exp-name monday --hf-token hf_abcdefghijkl")
    same = "--bf16 --wandb-exp-name tuesday --hf-token hf_mnopqrstuvwx"
    assert launch(same, "health.max_restarts=9").command_digest == first.command_digest
    assert launch(f"{same} --recompute-activations").command_digest != first.command_digest
    job.settings["megatron"]["expert_sizes"] = [1, 2]
    assert launch(same).is_moe and not first.is_moe


def test_every_start_resumes_from_the_newest_checkpoint(job):
    starts = [job.controlled(iteration).plan.resume_step for iteration in (10, 20, 30, 40)]
    assert starts == [0, 10, 20, 30]


@pytest.mark.parametrize("is_late", [False, True])
def test_what_torchrun_saved_between_two_starts_is_resumed(job, is_late):
    job.controlled(10)
    job.controlled(20)
    saved(job.save, 55)
    stage = job.controlled()
    if is_late:
        job.replace_controller(stage)
    assert lose_memory(stage) == 55


def test_a_controller_that_starts_late_knows_the_newest_checkpoint(job):
    job.controlled(10)
    # The rank that saved them is replaced, so only the journal knows of them.
    lose_memory(stage := job.controlled(20, 30))
    stage.run()
    job.replace_controller(stage)
    assert lose_memory(stage) == 30


def test_a_refused_checkpoint_is_tried_again_by_the_next_start_but_not_by_a_late_controller(job):
    job.controlled(10, 20)
    refuse(stage := job.controlled(runs=False))
    stage.run()
    job.replace_controller(stage)
    assert lose_memory(stage) == 10
    assert job.controlled().plan.resume_step == 20


def test_a_checkpoint_that_was_rolled_back_stays_void_until_it_is_saved_again(job):
    stage = job.controlled(10, 20, 30)
    stage.weights_differ(33, sound_before=15)
    stage.run()
    job.replace_controller(stage)
    assert lose_memory(stage) == 10
    assert "iteration 30 is not loaded" in job.prepare().found.describe(job.run_dir)
    assert job.controlled().plan.resume_step == job.controlled(20).plan.resume_step == 10
    assert job.controlled().plan.resume_step == 20


def test_a_halt_after_too_many_rollbacks_voids_the_checkpoints_too(job):
    sound_before, iteration = 15, 10
    stage = job.controlled(10)
    roll_back_until_halted(job, stage, sound_before)
    assert "raise rerun.max_rollbacks" in stage.finish.reason
    assert f"intact after iteration {sound_before}" in stage.finish.reason
    assert job.controlled().plan.resume_step == iteration


def test_a_sound_checkpoint_that_the_journal_lacks_replaces_a_corrupt_one(job):
    roll_back_until_halted(job, job.controlled())
    for iteration in 4, 12, 18:
        shutil.copytree(WHOLE, folder_of(job.save, iteration))
    (folder_of(job.save, 12) / "__0_0.distcp").unlink()
    assert job.start(folder=job.save) == (4, True)


@pytest.mark.parametrize("is_moved_away", [False, True])
@pytest.mark.parametrize("base", [4, 50])
def test_the_base_of_a_fine_tuning_run_never_replaces_a_corrupt_checkpoint(
    job, base, is_moved_away
):
    flags = fine_tuning_flags(job, base)
    roll_back_until_halted(job, job.trains(**flags))
    if is_moved_away:
        set_aside(str(job.save), 15)
    with pytest.raises(RunRefused, match="may have corrupt weights"):
        job.start(**flags)


@pytest.mark.parametrize("tracker", ["20", ""])
def test_a_fine_tuning_run_resumes_from_its_save_that_the_journal_lacks(job, tracker):
    flags = fine_tuning_flags(job, 5)
    job.trains(10, **flags)
    shutil.copytree(WHOLE, folder_of(job.save, 20))
    (job.save / TRACKER).write_text(tracker)
    assert job.start(**flags) == (20, True)


def fine_tuning_flags(job, *earlier):
    """Fill --save with another run's checkpoints, and return the flags to fine-tune the last."""
    for iteration in earlier:
        shutil.copytree(WHOLE, folder_of(job.save, iteration))
        # Only Megatron Bridge has this file, which would override the tracker after a rollback.
        (folder_of(job.save, iteration) / "train_state.pt").unlink()
    return {"folder": saved(job.save, earlier[-1]), "finetune": True}


@pytest.mark.parametrize("finetune", [True, False])
def test_a_save_that_the_journal_lacks_may_overwrite_one_from_before_the_fine_tuning(job, finetune):
    job.trains(10, **fine_tuning_flags(job, 10, 20, 30))
    assert job.start(folder=saved(job.save, 20), finetune=finetune) == (20, True)


@pytest.mark.parametrize("base", [4, 50])
def test_a_fine_tuning_run_falls_back_to_its_sound_save_that_the_journal_lacks(job, base):
    flags = fine_tuning_flags(job, base)
    roll_back_until_halted(job, job.trains(**flags))
    shutil.copytree(WHOLE, folder_of(job.save, 12))
    assert job.start(**flags) == (12, True)


def test_the_base_is_no_fallback_after_finetune_has_left_the_command(job):
    roll_back_until_halted(job, job.trains(**fine_tuning_flags(job, 4)))
    with pytest.raises(RunRefused, match="may have corrupt weights"):
        job.start(folder=job.save)


def test_the_base_is_no_fallback_for_a_run_that_did_not_record_it(job):
    flags = fine_tuning_flags(job, 4)
    roll_back_until_halted(job, job.trains(**flags))
    last = read_last_load(str(job.save))
    write_last_load(str(job.save), msgspec.structs.replace(last, foreign=[]))
    with pytest.raises(RunRefused, match="may have corrupt weights"):
        job.start(**flags)


def test_a_checkpoint_from_which_a_fine_tuning_run_has_resumed_stays_its_own(job):
    flags = fine_tuning_flags(job, 10, 20, 30)
    job.trains(10, **flags)
    saved(job.save, 20)
    stage = job.trains(30, **flags)
    stage.weights_differ(33, 25)
    set_aside(str(job.save), stage.plan.resume_step)
    assert job.start(**flags) == (20, True)


def test_rollback_offers_what_torchrun_saved_for_a_fine_tuning_run_but_not_the_base(job):
    job.trains(10, **fine_tuning_flags(job, 4, 10, 20, 30, 40))
    saved(job.save, 30)
    history = History(job.run_dir, str(job.save))
    states = SavedStates(str(job.save), job.started_with.megatron.load, history)
    assert states.choices() == "Iterations to return to: 10, 20, 30."


def test_a_corrupt_checkpoint_is_no_fallback_and_is_not_loaded_by_the_flags(job):
    stage = job.controlled()
    roll_back_until_halted(job, stage)
    assert "does not return to its initial weights" in stage.finish.reason
    with pytest.raises(RunRefused, match="may have corrupt weights"):
        job.start(folder=job.save)
    saved(job.save, 55)
    refuse(stage := job.controlled(runs=False))
    assert stage.finish.outcome == "halted"


def test_a_refused_snapshot_gives_way_to_the_checkpoint_that_the_tracker_names(job):
    job.controlled()
    saved(job.save, 20)
    job.has_snapshot(SnapshotId(1, 24))
    refuse(stage := job.controlled(runs=False))
    assert (stage.finish, stage.plan.resume_step) == (None, 20)
    job.has_snapshot(SnapshotId(stage.plan.generation, 22))
    assert job.controlled().plan.resume_step == 23


def test_a_refused_snapshot_without_a_checkpoint_halts_the_job(job):
    job.controlled()
    job.has_snapshot(SnapshotId(1, 24))
    refuse(stage := job.controlled(runs=False))
    assert "does not return to its initial weights" in stage.finish.reason


def test_an_unreadable_checkpoint_is_retried_with_backoff_until_the_job_halts(job):
    job.controlled(10, 20)
    stage, failed_at = job.controlled(runs=False), []
    while stage.finish is None:
        plan, rank = stage.plan, stage.ranks[-1]
        assert plan.resume_step == 20
        failed_at.append(stage.now)
        report = CheckpointRefused(plan.generation, rank, plan.checkpoint, "EIO", is_damaged=False)
        stage.report(rank.device.node, report)
        stage.answer()
        while stage.plan is plan and stage.finish is None:
            stage.wait(1.0)
    assert failed_at[-2] - failed_at[0] >= 30 > len(failed_at)
    assert "could not be read: EIO" in stage.finish.reason
    assert job.controlled().plan.resume_step == 20


@pytest.mark.parametrize("role", [None, Role(has_controller=True)], ids=["launcher", "controller"])
@pytest.mark.parametrize("name", [TRACKER, TRAIN_STATE, "journal.jsonl"])
def test_read_errors_at_a_start_are_retried_and_then_refused(job, capsys, role, name):
    job.controlled(10)
    with failing_reads(name, times=1):
        assert job.prepare(role=role).found.iteration == 10
    assert "is retried for up to" in capsys.readouterr().err
    with failing_reads(name), pytest.raises(RunRefused, match="again when the storage works"):
        job.prepare("checkpoint.timeout_seconds=0.1", role=role)


@pytest.mark.parametrize("lose", [os.remove, lambda path: os.truncate(path, 0)])
def test_a_run_whose_tracker_is_lost_resumes_from_its_newest_checkpoint(job, lose):
    job.controlled(10, 20)
    lose(job.save / TRACKER)
    (job.save / "iter_0000030").mkdir()
    assert job.start() == job.start(folder=job.save) == (20, True)


@pytest.mark.parametrize("unwritten", ["*", "*metadata*", "metadata.json"])
def test_a_job_whose_first_save_was_cut_short_starts_again(job, unwritten):
    ignore = shutil.ignore_patterns(unwritten, "run_config.yaml", "train_state.pt")
    shutil.copytree(WHOLE, job.save / WHOLE.name, ignore=ignore)
    assert job.start(folder=job.save) == (0, False), "with a fresh run directory"
    job.controlled()
    assert job.start(folder=job.save) == (0, False), "with its own"
    job.has_snapshot(SnapshotId(1, 3))
    assert job.start(folder=job.save) == (4, False), "from the snapshot that it was converting"


def test_a_new_run_refuses_a_save_with_checkpoints_but_no_tracker(job):
    shutil.copytree(WHOLE, job.save / "iter_0000030")
    with pytest.raises(RunRefused, match=f"iteration 30, but no {TRACKER}"):
        job.prepare(folder=job.save)


@pytest.mark.parametrize("event", ["checkpoint", "snapshot_written"])
def test_a_run_that_has_saved_does_not_start_on_an_empty_mount(job, event):
    job.run_dir = job.folder / "run"
    job.has_run(20, event)
    for load_from in job.save, saved(job.folder / "old", 5):
        with pytest.raises(RunRefused, match="Check that the storage is mounted"):
            job.prepare(folder=load_from)


def test_a_run_without_recorded_flags_is_requeued_and_names_the_unused_ones(job):
    job.controlled(10, 20)
    job.has_snapshot(SnapshotId(1, 24))
    said = job.prepare(folder=job.save, step=10).found.describe(job.run_dir)
    assert (
        "resumes after iteration 25" in said and "no record of earlier flags: --ckpt-step" in said
    )
    assert "use `everstep rollback`" in said and "train once without them" in said
    job.settings["checkpoint"]["location"] = str(job.folder / "new")
    job.run_dir = job.folder / "new/run"
    assert job.start(folder=job.save, step=10) == (10, False)


RESET = {"resets": ["--no-load-optim"]}


@pytest.mark.parametrize(("flags", "first"), [(RESET, 20), ({"step": 10}, 10)])
def test_changed_flags_apply_until_their_result_is_saved(job, flags, first):
    flags = flags | {"folder": job.save}
    job.trains(10, 20)
    job.has_snapshot(written := SnapshotId(1, 24))
    job.controlled(runs=False, **flags)
    assert iterations(job.save) == [10, 20], "nothing moves before the load has succeeded"
    stage = job.trains(**flags)
    assert (stage.plan.resume_step, stage.plan.checkpoint) == (first, None)
    assert (job.save / SKIPPED / Path(written.folder).name).is_dir()
    assert iterations(job.save) + iterations(job.save / SKIPPED) == [10, 20]
    assert latest_iteration(job.save) == first
    assert (lose_memory(stage), stage.plan.checkpoint) == (first, None), "in a recovery"
    assert job.start(**flags) == (first, False), "after a crash"
    stage = job.trains(30, **flags)
    assert lose_memory(stage) == 30 and stage.plan.checkpoint
    assert job.start(**flags) == (30, True)


def test_an_order_is_not_repeated_after_a_snapshot_or_an_unreported_save(job):
    job.trains(10, 20)
    stage = job.trains(step=10)
    job.has_snapshot(SnapshotId(stage.plan.generation, 12))
    assert job.trains(step=10).plan.resume_step == 13
    saved_whole(job.save, 20)
    assert job.start(folder=job.save, step=10) == (20, True)


def resize(job, tensor, replicas):
    job.settings["parallel"] |= {"tensor": tensor, "replicas": replicas}
    job.settings["script"]["world_size"] = tensor * replicas


def forget_newer_fields(job):
    record = json.loads((job.save / LAST_LOAD).read_text())
    del record["parallel_sizes"]
    (job.save / LAST_LOAD).write_text(json.dumps(record))


@pytest.mark.parametrize("is_from_torchrun", [False, True])
def test_another_tp_size_sets_the_snapshot_aside_once_the_checkpoint_is_loaded(
    job, is_from_torchrun
):
    if is_from_torchrun:
        saved_whole(job.save, 20)
        job.trains()
        (job.run_dir / "steps.jsonl").write_text('{"step": 24}\n')
    else:
        job.trains(10, 20)
    job.has_snapshot(written := SnapshotId(1, 24))
    resize(job, 4, 2)
    said = job.prepare(folder=job.save).found.describe(job.run_dir)
    assert "TP from 2 to 4, so the job repeats 5 iterations" in said
    job.controlled(runs=False, folder=job.save)
    resize(job, 2, 2)
    assert job.prepare(folder=job.save).found.iteration == 25, "with the earlier TP size"
    resize(job, 4, 2)
    stage = job.trains()
    assert (
        stage.plan.resume_step == 20 and (job.save / SKIPPED / Path(written.folder).name).is_dir()
    )
    job.has_snapshot(SnapshotId(stage.plan.generation, 22))
    assert job.prepare(folder=job.save).found.iteration == 23


@pytest.mark.parametrize("has_base", [False, True])
def test_another_tp_size_is_refused_if_the_run_has_only_a_snapshot(job, has_base):
    folder = saved(job.folder / "base", 5) if has_base else job.save
    job.trains(folder=folder)
    (job.run_dir / "steps.jsonl").write_text('{"step": 24}\n')
    job.has_snapshot(SnapshotId(1, 24))
    resize(job, 4, 2)
    with pytest.raises(RunRefused, match=r"TP from 2 to 4, .* no checkpoint .* earlier sizes"):
        job.prepare(folder=folder)
    forget_newer_fields(job)
    assert job.prepare(folder=folder).found.iteration == 25


def test_guessed_sizes_refuse_no_run_that_has_only_a_snapshot(job, monkeypatch):
    job.trains()
    job.has_snapshot(SnapshotId(1, 24))
    resize(job, 4, 2)
    monkeypatch.setattr("everstep.trainer.launch.resuming.evidence.is_guessed", lambda _: True)
    assert job.prepare(folder=job.save).found.iteration == 25


def test_a_snapshot_stays_if_a_full_disk_kept_its_sizes_from_being_recorded(job, monkeypatch):
    job.trains(10)
    resize(job, 4, 2)
    full = Mock(side_effect=OSError(errno.ENOSPC, "full"))
    monkeypatch.setattr(load_record, "write_last_load", full)
    job.has_snapshot(SnapshotId(job.trains().plan.generation, 14))
    assert job.start(folder=job.save) == (15, True)


@pytest.mark.parametrize(("position", "first"), [("rank 0", 10), ("pp 0 tp 0", 15)])
def test_another_world_size_costs_only_a_snapshot_without_replicas(job, position, first):
    job.trains(10)
    index = msgspec.msgpack.encode(Index(position, msgspec.Raw(b"\x90"), b"", (), False))
    path = Path(SnapshotId(1, 14).folder_in(str(job.save)), shard_name(0, 1, "token"))
    buffer = memoryview(bytes(8))
    write_shard(path, checksums_of(buffer, index), index, buffer)
    assert job.start(folder=job.save) == (first, True)


@pytest.mark.parametrize(
    ("before", "now", "changes"),
    [
        ({"CP": 2}, {"CP": 1}, ""),
        ({"CP": 1}, {"CP": 2}, "CP from 1 to 2"),
        ({"CP": 2, "EP": 2}, {"CP": 1, "EP": 2}, "CP from 2 to 1"),
        ({"PP": 2, "EP": 2}, {"PP": 4, "EP": 1}, "PP from 2 to 4, EP from 2 to 1"),
        ({}, {"EP": 2}, ""),
    ],
)
def test_a_snapshot_follows_only_sizes_that_keep_each_ranks_weights(before, now, changes):
    assert unfollowed_changes({"TP": 1} | before, {"TP": 1} | now) == changes


def test_a_late_controller_does_not_repeat_an_order(job):
    job.trains(10, 20)
    job.trains(15, step=10)
    found = job.prepare(role=Role(has_controller=True), folder=job.save, step=10).found
    assert (found.iteration, found.abandoned) == (15, 0)


def test_another_load_applies_once_and_moves_newer_checkpoints_aside(job):
    job.trains(10, 20)
    (folder_of(job.save, 10) / METADATA).touch()
    other = saved(job.folder / "other", 15)
    assert lose_memory(job.trains(folder=other)) == 15
    assert iterations(job.save / SKIPPED) == [20]
    assert job.trains(20, folder=other).plan.resume_step == 15
    assert job.start(folder=other) == job.start(folder=saved(job.folder / "copy", 15)) == (20, True)


@pytest.mark.parametrize(
    ("name", "flags", "staged"),
    [
        ("folder", {"finetune": True}, 7),
        ("pretrained", {"folder": None}, 5),
        ("folder", {}, 5),
        ("folder", {}, 20),
    ],
)
def test_a_chain_that_stages_what_it_loads_resumes_with_a_note(job, name, flags, staged):
    job.trains(10, 20, **flags, **{name: saved(job.folder / "job1", 5)})
    job.has_snapshot(SnapshotId(1, 24))
    flags = flags | {name: saved(job.folder / "job2", staged)}
    assert "job2 is not loaded" in job.prepare(**flags).found.describe(job.run_dir)
    assert job.trains(**flags).plan.resume_step == 25 and iterations(job.save) == [10, 20]


@pytest.mark.parametrize(("flags", "first"), [({"finetune": True}, 0), (RESET, 5)])
def test_a_new_loading_flag_returns_to_the_base(job, flags, first):
    job.trains(10, folder=(base := saved(job.folder / "base", 5)))
    assert job.trains(folder=base, **flags).plan.resume_step == first
    assert iterations(job.save / SKIPPED) == [10]


@pytest.mark.parametrize(
    ("left", "start"),
    [(RESET, (40, True)), ({"step": 10}, (10, False)), ({"folder": None}, (0, False))],
)
def test_after_removing_a_flag_the_job_starts_where_torchrun_would(job, left, start):
    job.trains(10, 20)
    job.trains(40, step=10, **RESET)
    assert job.start(**{"folder": job.save} | left) == start


def test_adding_a_flag_applies_the_others_too(job):
    job.trains(10, 20)
    job.trains(40, step=10)
    assert job.start(folder=job.save, step=10, **RESET) == (10, False)


def test_flags_that_ask_for_nothing_new_keep_the_snapshot(job):
    job.trains(10, folder=(base := saved(job.folder / "base", 50)), finetune=True, **RESET)
    job.has_snapshot(SnapshotId(1, 14))
    for flags in {"folder": base, "finetune": True}, {"folder": job.save}:
        found = job.prepare(**flags, **RESET).found
        assert found.iteration == 15 and "`everstep rollback`" in found.describe(job.run_dir)
    assert job.prepare(folder=job.save, step=10, **RESET).found.iteration == 10


def test_an_order_that_never_loaded_discards_nothing(job):
    job.trains(10, 20)
    job.has_snapshot(SnapshotId(1, 28))
    for _ in range(2):
        job.controlled(runs=False, folder=job.save, step=10)
    assert job.trains().plan.resume_step == 29
    refuse(stage := job.controlled(runs=False, folder=job.save))
    assert stage.plan.resume_step == 20


@pytest.mark.parametrize("loaded", [5, 15])
def test_the_snapshot_after_an_order_wins_whatever_becomes_of_its_source(job, loaded):
    job.trains(10, 20)
    (folder_of(job.save, 10) / METADATA).touch()
    stage = job.trains(folder=(other := saved(job.folder / "other", loaded)))
    job.has_snapshot(SnapshotId(stage.plan.generation, 17))
    assert job.trains(folder=saved(other, 90)).plan.resume_step == 18
    shutil.rmtree(other)
    assert job.trains(folder=other).plan.resume_step == 18


@pytest.mark.parametrize("finetune", [False, True])
def test_a_non_persistent_checkpoint_that_may_be_foreign_is_only_named(job, finetune):
    fast = saved_whole(job.folder / "fast", 70)
    base = saved(job.folder / "base", 90) if finetune else None
    flags = {"folder": base, "finetune": finetune, "non_persistent": fast}
    job.trains(10, **flags)
    assert job.trains(**flags).plan.resume_step == 10
    assert (iterations(fast), latest_iteration(fast)) == ([70], 70)
    assert f"iteration 70 in {fast}" in job.prepare(**flags).found.describe(job.run_dir)
    assert job.start(folder=job.save, non_persistent=fast) == (70, True), "the note's remedy"


def test_the_journal_alone_shows_that_the_tracker_was_set_back(job):
    job.controlled(10, 20)
    job.has_snapshot(SnapshotId(1, 24))
    assert "from 20 to 10" in job.prepare(folder=saved(job.save, 10)).found.describe(job.run_dir)
    stage = job.trains()
    assert stage.plan.resume_step == 10
    job.has_snapshot(SnapshotId(stage.plan.generation, 12))
    assert job.start(folder=job.save) == (13, True)


def test_a_tracker_that_a_fallback_set_back_is_no_order_without_the_record(job):
    job.controlled(10, 20)
    refuse(stage := job.controlled(runs=False))
    job.has_snapshot(SnapshotId(stage.plan.generation, 12))
    assert job.start(folder=saved(job.save, 10)) == (13, True)


def test_changing_from_fine_tuning_flags_to_a_plain_resume_keeps_the_snapshot(job):
    job.trains(10, folder=saved(job.folder / "base", 50), finetune=True, **RESET)
    job.has_snapshot(SnapshotId(1, 14))
    assert job.start(folder=job.save) == (15, True)


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        ({"step": 15}, "--ckpt-step names iteration 15, .* 10, 20"),
        ({"iteration": 5}, "overwrite the checkpoints .* another --save"),
    ],
)
def test_flags_that_cannot_be_obeyed_are_refused_with_a_remedy(job, flags, words):
    job.trains(10, 20)
    with pytest.raises(RunRefused, match=words):
        job.prepare(**{"folder": job.save} | flags)


@pytest.mark.parametrize("name", ["save/non_persistent", "fast"])
def test_a_tracker_that_was_set_back_moves_all_newer_state_aside_once(job, name):
    flags = {"folder": job.save, "non_persistent": (rolling := job.folder / name)}
    job.trains(10, 20, **flags)
    saved_whole(rolling, 23)
    job.has_snapshot(SnapshotId(1, 24))
    saved(job.save, 10)
    job.controlled(runs=False, **flags)
    stage = job.trains(**flags)
    assert stage.plan.checkpoint.step == 9 and iterations(job.save / SKIPPED) == [20]
    assert not list(rolling.rglob("iter_*")) and latest_iteration(rolling) is None
    assert len(list(job.folder.rglob("*iter_0000023"))) == 1
    job.has_snapshot(SnapshotId(stage.plan.generation, 12))
    assert job.start(**flags) == (13, True)


def test_a_tracker_that_names_no_checkpoint_is_refused(job):
    job.trains(10, 20)
    with pytest.raises(RunRefused, match=f"{TRACKER} names iteration 12, .* 10, 20"):
        job.prepare(folder=saved(job.save, 12))


@pytest.mark.parametrize(
    ("name", "text"), [(TRACKER, ""), (TRACKER, "\0\0"), (TRACKER, "22"), (LAST_LOAD, "{")]
)
def test_a_damaged_file_or_an_unreported_save_is_no_order(job, name, text):
    job.trains(10, 20)
    job.has_snapshot(SnapshotId(1, 24))
    (job.save / name).write_text(text)
    assert job.start(folder=job.save) == (25, True)


def test_a_tracker_that_a_rollback_set_back_is_no_order(job):
    stage = job.trains(10, 20)
    stage.weights_differ(23, sound_before=15)
    roll_back(str(job.save), Range(10, 24), (), stage.plan.generation)
    job.has_snapshot(SnapshotId(stage.plan.generation, 12))
    assert job.start(folder=job.save) == (13, True)


@pytest.mark.parametrize(("iteration", "newest"), [(15, 20), (25, 25)])
def test_a_resume_and_a_recovery_find_a_newer_non_persistent_checkpoint(job, iteration, newest):
    flags = {"folder": job.save, "non_persistent": job.save / "non_persistent"}
    job.trains(20, **flags)
    saved_whole(job.save / "non_persistent", iteration)
    assert job.start(**flags) == (newest, True)
    assert job.start(**flags, **RESET) == (newest, False)
    assert asyncio.run(SaveLocation(str(job.save)).read()).checkpoints[-1] == newest - 1


def test_an_evaluation_has_its_own_run_directory_and_no_save(job):
    job.has_run(100, "checkpoint", outcome="completed")
    job.settings["checkpoint"] = {"every_seconds": None}
    job.settings["megatron"]["why_not"] = {"snapshots": TRAINS_NOTHING}
    config, run, found = job.prepare(folder=saved(job.save, 100), step=40)
    assert found.iteration == 40
    assert (run.run_dir, run.save) == (job.run_dir / "evaluation", "")
    assert not found.is_done(config)


def test_a_script_that_ends_before_pretrain_leaves_the_run_alone(job):
    job.has_run(20, "checkpoint")
    Path(job.script.path).write_text("raise SystemExit(0)")
    job.settings = read_flags(job.script).settings
    assert job.prepare().run.run_dir == job.run_dir / "without_training"


def test_the_dry_run_of_an_evaluation_does_not_miss_snapshots(job):
    job.settings["checkpoint"] = {"every_seconds": None}
    job.settings["megatron"]["why_not"] = {"snapshots": TRAINS_NOTHING}
    assert "No snapshots are taken" not in "".join(dry_run_notes(job.config()))


def test_a_finished_run_whose_save_was_deleted_is_refused(job):
    job.run_dir = job.folder / "run"
    job.has_run(100, "checkpoint", outcome="completed")
    with pytest.raises(RunRefused, match="choose another --save and --run-dir"):
        job.prepare()


def test_a_finished_run_starts_again_with_other_arguments(job):
    saved(job.save, 100)
    job.has_run(100, "checkpoint", outcome="completed")
    (job.run_dir / "config.yaml").write_bytes(job.prepare().run.inputs["config.yaml"])
    for arguments in (), ("--eval-iters", "50"):
        job.script = Script(job.script.path, arguments, 8)
        config, _, found = job.prepare()
        assert found.is_done(config) == (not arguments)


@pytest.mark.parametrize(
    "role", [None, Role(has_controller=True), Role(range(1, 2), reads_run=True)]
)
def test_the_run_directory_of_a_run_with_another_save_is_refused(job, role):
    job.run_dir = job.folder / "runs/pretrain"
    job.has_run(100, "checkpoint", outcome="completed")
    job.settings["checkpoint"]["location"] = str(job.folder / "sft")
    with pytest.raises(RunRefused, match=f"with --save {job.save}, .* another --run-dir"):
        job.prepare(role=role, folder=saved(job.save, 100), finetune=True)


def test_a_run_that_was_moved_with_its_save_resumes(job):
    job.has_run(20, "checkpoint")
    moved = saved(job.save, 20).rename(job.folder / "moved")
    job.run_dir, job.settings["checkpoint"]["location"] = moved / "run", str(moved)
    assert job.start() == (20, True)


def test_a_checkpoint_that_the_user_brought_in_save_is_loaded_as_the_flags_say(job):
    flags = {"folder": saved(job.save, 50), "finetune": True}
    assert job.start(**flags) == (0, False)
    job.has_run(5)
    assert job.start(**flags) == (0, False)
    job.has_run(12, "checkpoint")
    saved(job.save, 10)
    assert job.start(**flags) == (10, True)


def test_checkpoints_in_save_that_a_new_run_would_not_load_are_refused(job):
    saved(job.save, 50)
    with pytest.raises(RunRefused, match=f"iteration 50, .* Give --load {job.save} to resume"):
        job.prepare(folder=saved(job.folder / "old", 3))
    agent = Role(range(1, 2))
    assert job.prepare(role=agent).run.shape.megatron.first_step == 0, "only controllers look"


@pytest.mark.parametrize(("step", "is_used"), [(19, False), (20, True)])
def test_a_snapshot_on_disk_is_loaded_if_it_is_newer_than_the_checkpoint(job, step, is_used):
    saved(job.save, 20)
    job.has_snapshot(written := SnapshotId(3, step))
    job.has_run(step + 1, "checkpoint")
    rules = job.prepare().run.shape.megatron
    assert (rules.snapshot_on_disk, rules.first_step) == (written if is_used else None, step + 1)
    assert look_at_save(job.config(), job.run_dir, new=None, seconds=1).newest.step == step


def test_the_snapshot_of_another_run_is_refused(job):
    job.has_snapshot(SnapshotId(3, 7))
    with pytest.raises(RunRefused, match="Give that run's --run-dir"):
        job.prepare()


def test_a_complete_run_is_done_until_it_gets_more_iterations(job):
    saved(job.save, 100)
    job.has_run(100, "checkpoint", outcome="completed")
    config, _, found = job.prepare()
    assert found.is_done(config)
    job.settings["train"] |= {"steps": 150, "global_batch_size": 16}
    config, run, found = job.prepare()
    assert not found.is_done(config) and run.shape.megatron.first_step == 100


def test_the_train_state_is_trusted_before_the_tracker_unless_it_is_cut_short(tmp_path):
    state = {"step": torch.tensor(70_000), "consumed_train_samples": torch.tensor(5)}
    torch.save(state, saved(tmp_path, 60_000) / TRAIN_STATE)
    assert latest_iteration(tmp_path) == 70_000
    os.truncate(tmp_path / TRAIN_STATE, 100)
    assert not zipfile.is_zipfile(tmp_path / TRAIN_STATE)
    assert latest_iteration(tmp_path) == 60_000


def test_a_damaged_tracker_is_named(job):
    with pytest.raises(RunRefused, match=f"{TRACKER} contains 'soon', .* Write the iteration"):
        job.prepare(folder=saved(job.folder / "old", "soon"))


@pytest.mark.parametrize(
    ("setting", "words"),
    [
        ("train.learning_rate=0.1", "train.learning_rate: There is no such setting"),
        ("model.num_layers=2", "The script's flags define the training"),
        ("parallel.replicas=2", "checked for 8 ranks, but the job has 4"),
        ("parallel.min_replicas=5", "Set it to 4 or less"),
        ("checkpoint.location=here", "without --save"),
    ],
)
def test_a_setting_that_cannot_work_here_is_refused_with_the_remedy(job, setting, words):
    with pytest.raises(ConfigError, match=words):
        job.config(setting)


def test_a_job_file_that_contradicts_its_script_is_refused(job):
    with pytest.raises(RunRefused, match=r"train.steps: .* is 7, .* --train-iters .* be 100"):
        job.prepare("train.steps=7")


def test_deadlines_that_are_left_out_follow_those_that_are_given(job):
    assert job.config().health.progress_initial_seconds == 3600
    assert job.config("health.progress_initial_seconds=5").health.progress_floor_seconds == 5
    assert job.config("health.rebuild_timeout_seconds=200").health.quiesce_timeout_seconds == 300


@pytest.mark.parametrize(
    ("section", "fewest", "why"),
    [
        ({}, 1, ""),
        ({"replicas_together": 2}, 2, "span 2 replicas"),
        ({"replicas_together": 2, "min_replicas": 3}, 4, "parallel.min_replicas is 3"),
        ({"why_not": {"fewer_replicas": "--sft counts padding"}, "min_replicas": 2}, 4, "--sft"),
    ],
)
def test_how_far_a_job_may_shrink(job, section, fewest, why):
    job.settings["megatron"] = {name: section[name] for name in section.keys() - {"min_replicas"}}
    rules = job_shape(
        job.config(f"parallel.min_replicas={section.get('min_replicas', 1)}")
    ).megatron
    assert rules.fewest_replicas == fewest and why in rules.why_not_fewer


def test_a_job_keeps_its_replicas_in_any_allocation(job):
    def fitted(nodes, *overrides):
        given = Allocation("job 1", nodes, 0, "n0", 4, "n0")
        config = job.config(*overrides, allocation=given)
        return config.parallel.replicas, config.cluster.nodes, config.cluster.spare_devices

    assert fitted(3) == (4, 3, 4)
    assert fitted(1, "cluster.start_timeout_seconds=60") == (4, 2, 0)
    with pytest.raises(ConfigError, match=r"set cluster.start_timeout_seconds to start with fewer"):
        fitted(1)


@pytest.mark.parametrize(("gpus", "words"), [(0, "everstep emulate"), (4, "4 GPUs for 8 ranks")])
def test_too_few_gpus_are_refused(job, monkeypatch, gpus, words):
    for module in gpu_count, preflight:
        monkeypatch.setattr(module, "count_accelerators", lambda: gpus)
    with pytest.raises(RunRefused, match=words):
        job.prepare()


def test_snapshots_that_cannot_fit_into_host_memory_are_refused_without_save(job):
    job.settings["checkpoint"] = {"every_seconds": None}
    with pytest.raises(
        RunRefused, match=r"x 8 ranks on this node x 2 snapshots .* x 2 .* estimated"
    ):
        job.prepare(f"megatron.state_bytes={10**15}")


@pytest.mark.parametrize(
    ("save", "remedy"),
    [
        ("{}/pretrain.py/save", "Choose another directory"),
        ("msc://unknown/save", "(Install it with|Set MSC_CONFIG)"),
    ],
)
def test_a_save_that_is_no_writable_folder_is_refused(job, save, remedy):
    job.settings["checkpoint"]["location"] = save = save.format(job.folder)
    with pytest.raises(RunRefused, match=f"--save {save}: .* {remedy}"):
        job.prepare()


def test_a_run_without_its_config_file_resumes_with_the_given_learning_rate(job):
    saved(job.save, 20)
    job.has_run(20, "checkpoint")
    (job.run_dir / "config.yaml").unlink()
    job.script = Script(job.script.path, ("--lr", "1e-3"), 8)
    assert job.start() == (20, True)


@pytest.mark.parametrize(
    ("flags", "refusal"),
    [
        ("--lr 0.001", None),
        ("--lr 1e-4 --override-opt_param-scheduler", None),
        ("--lr 1e-3 --lr=1e-4", "--lr has changed from 1e-3 to 1e-4 .* --override-opt-param"),
        ("--lr 1e-3 --min-lr 1e-5", "--min-lr has changed from 0 to 1e-5"),
    ],
)
def test_a_new_learning_rate_needs_megatrons_override_flag(job, flags, refusal):
    saved(job.save, 20)
    job.has_run(20, "checkpoint")
    before = yaml.safe_load((path := job.run_dir / "config.yaml").read_text())
    before["script"]["arguments"] = ["--lr", "1e-3"]
    path.write_text(yaml.safe_dump(before))
    job.script = Script(job.script.path, tuple(flags.split()), 8)
    if refusal is None:
        assert job.start(folder=job.save) == (20, True)
    else:
        with pytest.raises(RunRefused, match=refusal):
            job.start(folder=job.save)


def test_a_run_is_new_until_any_launch_has_trained(job):
    def is_new():
        return job.prepare().run.shape.megatron.is_new_run

    assert is_new()
    job.has_run(0, outcome="halted")
    assert is_new()
    # A later launch has taken back all steps.
    job.has_run(0, "resumed", outcome="halted")
    assert not is_new()


def test_a_run_that_continues_from_a_checkpoint_is_not_new(job):
    folder = saved(job.folder / "earlier", 20)
    assert not job.prepare(folder=folder).run.shape.megatron.is_new_run
    assert job.prepare(folder=folder, finetune=True).run.shape.megatron.is_new_run
