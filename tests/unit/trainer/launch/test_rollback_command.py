"""`everstep rollback` on a stopped job, and what the next start and torchrun then find."""

import asyncio
import shutil
from functools import partial
from itertools import count
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from typer.testing import CliRunner

from everstep.elastic.checkpoint.megatron_tracker import folder_of, iterations, latest_iteration
from everstep.elastic.checkpoint.skipped import SKIPPED
from everstep.elastic.leader.save_location import SaveLocation
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.messages import RollbackRequested
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.run_files.lines import read_journal
from everstep.elastic.run_files.rollbacks import RECORD, read_record
from everstep.elastic.run_files.run_dir import LOCK, write_missing
from everstep.ntp.layout.ranges import Range
from everstep.trainer.cli.main import app
from everstep.trainer.config.updated import with_settings
from everstep.trainer.features.checkpoints import loading
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.launch.resuming.stored_run import may_have_saved_after
from everstep.trainer.launch.starting.prepare import RunRefused
from everstep.trainer.script.torchrun_flags import skip_flags
from tests.unit.trainer.launch.starting_job import (
    ATTEMPT,
    command,
    fill,
    goes_back,
    job,  # noqa: F401
    saved,
)


@pytest.fixture
def run(job):  # noqa: F811
    """A job that has saved iterations 10, 20 and 30, and whose launcher was killed."""
    inputs = job.prepare().run.inputs
    job.stage = job.controlled(10, 20)
    job.stage.wait()
    job.saves(job.stage, 30)
    write_missing(job.run_dir, inputs | {LOCK: b""})
    for iteration in 10, 20, 30:
        fill(job.save, iteration)
    return job


def rollback(run, words="", code=0):
    result = CliRunner().invoke(app, ["rollback", str(run.run_dir), *words.split()])
    assert result.exit_code == code, (result.output, result.exception)
    return result.output


def next_start(run):
    shape = run.prepare(folder=run.save).run.shape
    return shape.megatron.first_step, shape.left_out


def test_a_rollback_holds_for_torchrun_and_for_a_new_run_directory(run):
    run.has_snapshot(snapshot := SnapshotId(1, 32))
    fill(run.save, 33)  # An asynchronous save that the tracker does not name yet.
    assert "0 (the run's start), 10, 20, 30, 33 (a snapshot)." in rollback(run)
    said = rollback(run, "--to 15 --skip 16-17 --skip 40")
    assert "returns to iteration 10" in said and "add: --iterations-to-skip 16 17 40\n" in said
    assert (latest_iteration(run.save), iterations(run.save / SKIPPED)) == (10, [20, 30, 33])
    assert (run.save / SKIPPED / Path(snapshot.folder).name).is_dir()
    assert next_start(run) == (10, (Range(15, 17), Range(39, 40)))
    run.run_dir = run.folder / "new"
    assert next_start(run) == (10, (Range(15, 17), Range(39, 40)))


def test_another_attempt_after_a_rollback_starts_from_its_ckpt_step(job):  # noqa: F811
    stage = goes_back(job)
    stage.wait()
    job.saves(stage, 30)
    write_missing(job.run_dir, job.prepare(folder=job.save, step=10).run.inputs | {LOCK: b""})
    fill(job.save, 10)
    command(job, f"{ATTEMPT} --iterations-to-skip 12 13")
    rollback(job, "--to 10")
    plan = job.trains(20, step=10).plan
    assert (plan.resume_step, plan.generation) == (10, read_record(str(job.save)).went_back_in)
    assert job.start(folder=job.save, step=10) == (20, True)


def test_an_abandoned_iteration_that_torchrun_has_saved_again_is_loaded(run):
    rollback(run, "--to 10")
    fill(saved(run.save, 20), 20)
    assert run.controlled().plan.resume_step == 20


def test_a_job_returns_to_a_snapshot_and_then_to_its_start(run):
    run.has_snapshot(SnapshotId(1, 24))
    assert "torchrun would resume from iteration 20" in rollback(run, "--to 25 --skip 26")
    assert next_start(run) == (25, (Range(25, 26),))
    rollback(run, "--to 0 --skip 1")
    assert next_start(run) == (0, (Range(0, 1), Range(25, 26)))
    assert latest_iteration(run.save) is None and run.controlled().plan.resume_step == 0


@pytest.mark.parametrize("renames", range(5))
def test_an_interrupted_rollback_holds_and_can_be_repeated(run, renames):
    done, plain = count(), Path.replace

    def rename(source, target):
        if target.is_relative_to(run.run_dir) or next(done) < renames:
            return plain(source, target)
        raise KeyboardInterrupt

    with patch.multiple(Path, rename=rename, replace=rename):
        rollback(run, "--to 10 --skip 12", code=130)
    assert next_start(run) == (10, (Range(11, 12),))
    is_untouched = iterations(run.save) == [10, 20, 30]
    tracked = latest_iteration(run.save)
    assert is_untouched or tracked == 10 or tracked not in iterations(run.save)
    rollback(run, "--to 10")
    assert (latest_iteration(run.save), iterations(run.save / SKIPPED)) == (10, [20, 30])
    assert "Skipped iterations: 12." in rollback(run)


def test_the_next_start_or_the_leader_finishes_what_rank_0_did_not(run):
    run.stage.handle(RollbackRequested("a", 10, (Range(11, 12),)))
    run.stage.wait()
    run.stage.answer()
    assert run.controlled(runs=False).plan.megatron.abandoned == 31
    asyncio.run(SaveLocation(str(run.save)).finish(Journaled(read_journal(run.run_dir))))
    run.run_dir = run.folder / "new"
    assert next_start(run) == (10, (Range(11, 12),))


def test_slurm_requeues_a_job_that_has_rolled_back_behind_its_start(run):
    is_progress = partial(may_have_saved_after, 29, run.config(), run.run_dir)
    rollback(run, "--to 10")
    assert is_progress(ExitCode.SAVED) and not is_progress(ExitCode.HALTED)
    run.controlled()
    assert not is_progress(ExitCode.SAVED)


def test_a_skip_can_be_removed_from_the_record(run):
    rollback(run, "--to 10 --skip 12")
    text = (record := run.save / RECORD).read_text()
    record.write_text(text.replace("[12,12]", "[12,3]"))
    with pytest.raises(RunRefused, match=r"rollbacks\.json is damaged"):
        next_start(run)
    record.write_text(text.replace("[12,12]", ""))
    assert next_start(run) == (10, ())


def test_a_refused_request_changes_nothing(run):
    (folder_of(run.save, 20) / "__0_0.distcp").unlink()
    for words, said in {
        "--to 5": "that old. Iterations to return to: 0 (the run's start), 10,",
        "--to 31": "only reached iteration 30",
        "--to 20": "iter_0000020 is damaged",
        "--to 10 --skip 10-12": "Give --to 9 or less",
        "--to 10 --skip 14-12": "a rising range",
        "--to 10 --skip 11-101": "has 100 iterations",
        "--skip 11": "needs --to",
    }.items():
        assert said in rollback(run, words, code=2)
    assert next_start(run) == (30, ())
    run.run_dir = shutil.copytree(run.save, run.folder / "copy") / "run"
    assert "is a copy" in rollback(run, "--to 10", code=2)


@pytest.mark.parametrize(
    ("settings", "own", "flags"),
    [
        ({}, "--iterations-to-skip 1 --iterations-to-skip 9 --lr 2", "--iterations-to-skip 5 6 9"),
        ({"megatron.skips_count_from": 0}, "--iterations-to-skip=2", "--iterations-to-skip 2 4 5"),
        (
            {"megatron.bridge": True},
            "train.iterations_to_skip=[2]",
            "train.iterations_to_skip=[2,5,6]",
        ),
    ],
)
def test_the_flags_for_torchrun_include_the_scripts_own_skips(run, settings, own, flags):
    config = with_settings(run.config(), settings | {"script.arguments": own.split()})
    assert skip_flags(config, [Range(4, 6)]) == flags.split()


@pytest.mark.parametrize("place", ["run", "runs/first", "save/runs/first", "."])
def test_a_copy_is_refused_but_a_moved_run_directory_is_not(run, tmp_path_factory, place):
    moved = run.run_dir.rename(tmp_path_factory.mktemp("moved") / "run")
    original = shutil.copytree(moved, run.folder / place, dirs_exist_ok=True)
    run.run_dir = shutil.copytree(run.folder, tmp_path_factory.mktemp("copies") / "b") / place
    assert "is a copy" in rollback(run, "--to 0", code=2)
    assert iterations(run.save) == [10, 20, 30]
    run.run_dir = original
    rollback(run, "--to 20")
    run.run_dir = moved
    rollback(run, "--to 10")


def test_a_rollback_to_the_start_returns_to_the_release_weights(run):
    run.trains(40)
    (run.save / "release").mkdir()
    rollback(run, "--to 0")
    assert latest_iteration(run.save) == 0
    _, _, found = run.prepare(folder=run.save)
    assert (found.iteration, found.source) == (0, str(run.save))
    run.trains(10)
    assert next_start(run) == (10, ())


@pytest.mark.parametrize("has_release", [True, False])
def test_the_ranks_find_the_release_weights_after_an_interrupted_rollback(run, has_release):
    if has_release:
        (run.save / "release").mkdir()
    with patch.object(Path, "rename", side_effect=KeyboardInterrupt):
        rollback(run, "--to 0", code=130)
    config, _, found = run.prepare(folder=run.save)
    assert bool(found.source) == has_release
    plan = run.controlled(folder=run.save).plan
    rank = Mock(rank=0, plan=plan, megatron=plan.megatron, config=config)
    rank.spec.payload = config.model_dump_json()
    with patch.object(loading.hooks, "attach"):
        loading.prepare_load(rank, Mock(), Mock())
    assert latest_iteration(run.save) == (0 if has_release else 30)
    loading.move_skipped(rank, loading.Loaded(0))
    assert iterations(run.save / SKIPPED) == [10, 20, 30]
