"""Which checkpoints remain after saves that fail, and after those that only everstep asks for."""

import shutil
from argparse import Namespace
from unittest.mock import MagicMock, Mock

import pytest
import torch

from everstep.elastic.checkpoint.megatron_tracker import TRACKER, folder_of, iterations
from everstep.elastic.checkpoint.skipped import SKIPPED
from everstep.trainer.features.checkpoints import saves
from everstep.trainer.features.checkpoints.save_files.kept_checkpoints import RECORD


class Job:
    """The saves of one rank, with a stand-in for Megatron's writes and retention."""

    def __init__(self, folder):
        self.folder, self.link = folder, Mock()
        self.flags = Namespace(save_interval=5, save_retain_interval=10, most_recent_k=None)
        self.start()

    def start(self):
        assignment = Mock(rank=0, **{"plan.checkpoint": None})
        assignment.config.checkpoint.location = str(self.folder)
        self.saves = saves.RankSaver(assignment, self.link, MagicMock(), Mock())

    def resume_from_snapshot(self):
        unsaved = self.saves.unsaved
        self.start()
        self.saves.unsaved = unsaved

    def begin(self, iteration):
        self.saves.begin(iteration - 1, is_extra=iteration % 5 != 0)
        (folder_of(self.folder, iteration) / "mp_rank_00").mkdir(parents=True, exist_ok=True)

    def finish(self, iteration, delete=shutil.rmtree):
        torch.save({}, folder_of(self.folder, iteration) / "mp_rank_00/model_optim_rng.pt")
        tracker, deleted = self.folder / TRACKER, []
        if (interval := self.flags.save_retain_interval) and tracker.exists():
            previous = self.saves._displaced(iteration - 1, int(tracker.read_text()))
            deleted = [previous] if previous % interval and previous != iteration else []
        tracker.write_text(str(iteration))
        if count := self.flags.most_recent_k:
            left = self.saves._most_recent(str(self.folder), count, None)
            deleted = iterations(self.folder)[:-left]
        for each in deleted:
            delete(folder_of(self.folder, each))

    def save(self, *numbers):
        for iteration in numbers:
            self.begin(iteration)
            self.finish(iteration)
            self.saves.report_finalized()
        return iterations(self.folder)

    @property
    def substitutes(self):
        reports = (call.args[0] for call in self.link.send.call_args_list)
        named = (it for it in reports if getattr(it, "replaces", ()))
        return {it.checkpoint.step + 1: [step + 1 for step in it.replaces] for it in named}


@pytest.fixture
def job(tmp_path, monkeypatch):
    at_once = Mock(submit=lambda work, *args: work(*args))
    monkeypatch.setattr(saves, "ThreadPoolExecutor", lambda *_: at_once)
    monkeypatch.setattr(saves, "in_background", lambda work, _: work())
    monkeypatch.setattr(saves.hooks, "attach", Mock())
    monkeypatch.setattr(saves.RankSaver, "_agree", staticmethod(frozenset))
    monkeypatch.setattr(saves.library.Library, "is_saving", lambda _: False)
    monkeypatch.setattr(saves.library.Library, "arguments", lambda _: made.flags)
    return (made := Job(tmp_path))


def test_the_substitute_of_a_permanent_checkpoint_is_named_and_outlasts_a_restart(job, capsys):
    job.save(5)
    for interrupted in 10, 12:
        job.begin(interrupted)
        job.resume_from_snapshot()
    assert job.save(13) == [13]
    job.start()
    assert job.save(15, 20, 25) == [13, 20, 25]
    assert job.substitutes == {13: [10]}
    assert "iteration 13 replaces it" in capsys.readouterr().err


def test_the_substitute_of_a_rolling_checkpoint_is_deleted_in_its_turn(job):
    job.begin(5)
    job.resume_from_snapshot()
    assert job.save(7, 10) == [10]


def test_a_save_that_ended_after_the_snapshot_needs_no_substitute(job):
    job.begin(10)
    job.finish(10)
    job.resume_from_snapshot()
    assert job.save(13, 15) == [10, 15] and not job.substitutes


@pytest.mark.parametrize(("fails", "kept"), [(True, [15, 20]), (False, [10, 20])])
def test_an_overlapping_save_is_a_substitute_only_if_the_earlier_one_fails(job, fails, kept):
    job.save(5)
    job.begin(10)
    job.begin(15)
    if fails:
        job.saves._record_failure(9, "No space left")
    else:
        job.finish(10)
    job.finish(15)
    job.saves.report_finalized()
    assert job.save(20) == kept


def test_a_new_start_removes_partial_saves_and_deletions_but_no_other_directory(job):
    job.save(5)
    job.begin(10)
    job.finish(10, delete=lambda folder: shutil.rmtree(folder / "mp_rank_00"))
    job.begin(12)
    folder_of(job.folder, 3).mkdir()
    job.start()
    assert job.save(15) == [3, 10, 15]


@pytest.mark.parametrize(
    ("interval", "count", "between", "afterwards"),
    [
        (10, None, [10, 15, 17], [10, 20]),
        (None, 1, [15, 17], [20]),
        (None, 3, [5, 10, 15, 17], [10, 15, 20]),
        (None, None, [5, 10, 15, 16, 17], [5, 10, 15, 16, 17, 20]),
    ],
)
def test_extra_saves_displace_none_of_the_scripts(job, interval, count, between, afterwards):
    job.flags.save_retain_interval, job.flags.most_recent_k = interval, count
    assert job.save(5, 10, 15, 16, 17) == between
    job.start()
    assert job.save(20) == afterwards


def test_a_damaged_record_does_not_stop_saves(job):
    job.save(5)
    (job.folder / RECORD).write_text("{")
    job.start()
    assert job.save(10) == [10]


def test_a_partial_non_persistent_checkpoint_is_removed(job):
    job.flags.non_persistent_ckpt_type, rolling = "global", job.folder / "non_persistent"
    for iteration in 2, 4:
        folder_of(rolling, iteration).mkdir(parents=True)
    (folder_of(rolling, 2) / "metadata.json").touch()
    job.save(5)
    assert iterations(rolling) == [2]


def test_a_non_persistent_save_deletes_no_regular_checkpoint(job):
    assert job.saves._displaced(None, 7) == 0


def test_an_interrupted_save_that_torchrun_has_completed_is_not_deleted(job):
    job.flags.save_retain_interval = None
    job.save(5)
    job.begin(100)
    job.begin(105)
    job.finish(100)
    (job.folder / TRACKER).write_text("5")
    job.start()
    assert job.save(10) == [5, 10]
    assert iterations(job.folder / SKIPPED) == [100]


def test_a_retain_interval_that_is_added_later_keeps_the_extra_saves_at_its_multiples(job):
    job.flags.save_retain_interval = None
    job.save(6, 7, 12)
    job.flags.save_retain_interval = 6
    job.start()
    assert job.save(15) == [6, 12, 15]


def test_only_the_runs_own_partial_saves_are_removed_from_a_shared_directory(job, monkeypatch):
    monkeypatch.setattr(saves.RankSaver, "_remove_superseded_snapshots", Mock())
    shared = job.folder / "shared"
    job.flags.non_persistent_ckpt_type = "global"
    job.flags.non_persistent_global_ckpt_dir = str(shared)
    folder_of(shared, 500).mkdir(parents=True)
    job.saves._non_persistent_begins(4)
    folder_of(shared, 4).mkdir()
    job.start()
    job.save(5)
    assert iterations(shared) == [500]


@pytest.mark.parametrize(("interval", "count"), [(100, None), (None, 1)])
def test_the_state_before_a_repeated_save_is_kept_until_a_later_one(job, interval, count):
    job.flags.save_retain_interval, job.flags.most_recent_k = interval, count
    job.save(5)
    snapshot = job.folder / "everstep/snapshot-000000007-g1"
    snapshot.mkdir()
    job.begin(10)
    job.start()
    assert job.save(10) == [5, 10] and snapshot.exists()
    job.start()
    assert job.save(15) == [15] and not snapshot.exists()


def test_a_save_is_a_repeat_even_if_the_partial_one_was_removed_long_ago(job):
    job.begin(10)
    job.start()
    assert job.save(5) == [5]
    job.start()
    assert job.save(10) == [5, 10]


def test_the_retry_of_a_failed_save_is_no_repeat(job):
    job.save(5)
    job.begin(10)
    job.saves._record_failure(9, "No space left")
    assert job.save(10) == [10]


def test_a_rank_0_that_was_dropped_as_its_save_began_does_not_take_over_again(job):
    job.save(5)
    dropped = job.saves
    job.start()
    job.begin(10)
    dropped._agree = Mock(side_effect=[{dropped._writer.name}, ConnectionError])
    with pytest.raises(ConnectionError):
        dropped.begin(9)
    assert job.saves._writer.is_present()


def test_a_dropped_rank_0_changes_neither_checkpoints_nor_the_record(job):
    job.begin(5)
    dropped = job.saves
    job.start()
    job.begin(5)
    record = (job.folder / RECORD).read_bytes()
    dropped._record_failure(4, "Stale file handle")
    dropped._report_checkpoint(2, 0.0, False)
    dropped._kept.save_completed(5)
    assert iterations(job.folder) == [5] and (job.folder / RECORD).read_bytes() == record


def test_a_repeated_non_persistent_save_gets_new_files_and_displaces_nothing(job, monkeypatch):
    monkeypatch.setattr(saves.RankSaver, "_remove_superseded_snapshots", Mock())
    job.flags.non_persistent_ckpt_type = "global"
    rolling = job.folder / "non_persistent"
    shard = folder_of(rolling, 4) / "__1_0.distcp"
    shard.parent.mkdir(parents=True)
    shard.touch()
    job.saves._non_persistent_begins(4)
    assert not shard.exists()
    for tracked, is_postponed in (2, True), (4, True), (6, False):
        (rolling / TRACKER).write_text(str(tracked))
        assert (job.saves._most_recent(str(rolling), 1, None) > 1) == is_postponed


def test_the_checkpoints_before_a_proven_error_outlast_later_saves(job):
    job.save(5, 7)
    job.saves.doubtful_since = lambda: 8
    job.save(12, 15)
    job.saves.doubtful_since = lambda: None
    assert job.save(25) == [5, 7, 25]


def test_a_save_that_is_taken_back_reports_its_new_folder(job):
    job.save(5)
    job.begin(7)
    job.finish(7)
    job.saves.take_back(6, "it lacks files")
    assert iterations(job.folder) == [5] and (job.folder / TRACKER).read_text() == "5"
    assert job.link.send.call_args.args[0].moved_to == str(folder_of(job.folder / SKIPPED, 7))


@pytest.mark.parametrize(("earlier", "kept"), [([5], [7]), ([], [])])
def test_a_save_is_not_taken_back_if_it_has_replaced_the_only_checkpoint(job, earlier, kept):
    job.flags.save_retain_interval = None
    job.save(*earlier)
    job.begin(7)
    job.finish(7)
    for iteration in earlier:
        shutil.rmtree(folder_of(job.folder, iteration))
    job.saves.take_back(6, "it lacks files")
    assert iterations(job.folder) == kept == [step + 1 for step in job.saves.unfinalized]
    assert (job.folder / TRACKER).exists() == bool(kept)
