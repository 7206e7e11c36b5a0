"""What a rank does when storage fails or stalls, without Megatron."""

import errno
import os
import resource
import shutil
import threading
from contextlib import contextmanager
from functools import partial
from unittest.mock import MagicMock, Mock, patch

import pytest
import torch
import torch.distributed as dist
from torch.distributed.checkpoint.api import CheckpointException
from torch.utils.tensorboard import SummaryWriter

from everstep.elastic.checkpoint.megatron_tracker import TRACKER, TRAIN_STATE
from everstep.trainer.features.checkpoints import saves
from everstep.trainer.features.checkpoints.checkpointing.joint_writes import (
    FAILED,
    JointWrite,
    storage_error,
)
from everstep.trainer.features.checkpoints.save_files.save_folder import SaveFolder, atomic_trackers
from everstep.trainer.features.metrics.loggers import Loggers

FULL = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.fixture(autouse=True)
def flags(monkeypatch):
    monkeypatch.setattr(saves, "_flag", {"save_retain_interval": 100}.get)


@contextmanager
def no_room():
    """The kernel opens and truncates files, but refuses every write to them."""
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


@pytest.mark.parametrize("name", ["common.pt", "gone/common.pt", "folder"])
def test_errors_of_torch_save_are_storage_errors(tmp_path, name):
    (tmp_path / "folder").mkdir()
    with pytest.raises((RuntimeError, OSError)) as raised, no_room():
        torch.save(torch.zeros(100_000), tmp_path / name)
    assert storage_error(raised.value)


@pytest.mark.parametrize(
    "error",
    [
        TypeError("cannot pickle a lock"),
        dist.DistNetworkError("[Errno 104] Connection reset"),
        CheckpointException("write", {0: (FULL, []), 1: (KeyError("weight"), [])}),
    ],
)
def test_bugs_and_lost_peers_are_raised(error):
    with pytest.raises(type(error)):
        JointWrite(Mock()).run(Mock(side_effect=error))


def test_no_collective_is_entered_after_another_rank_has_failed(monkeypatch):
    monkeypatch.setattr(dist, "barrier", barrier := Mock())
    write = JointWrite(Mock(side_effect=[frozenset(), frozenset([FAILED])]))
    assert not write.run(lambda: [dist.barrier() for _ in range(3)])
    assert (dist.barrier, barrier.call_count, write.problem) == (barrier, 1, None)


def write_text(source, target):
    with open(target, "w") as file:  # noqa: PTH123
        file.write(source.read_text())


@pytest.mark.parametrize(("name", "write"), [(TRACKER, write_text), (TRAIN_STATE, shutil.copy)])
def test_a_tracker_keeps_its_content_if_it_cannot_be_written(tmp_path, name, write):
    (tracker := tmp_path / name).write_text("4")
    (source := tmp_path / "source").write_text("8")
    with atomic_trackers():
        with pytest.raises(OSError, match="too large"), no_room():
            write(source, tracker)
        assert tracker.read_text() == "4"
        with patch.object(os, "fsync") as fsync:
            write(source, tracker)
    assert tracker.read_text() == "8" and fsync.called
    assert set(tmp_path.iterdir()) == {tracker, source}


@pytest.mark.parametrize(("retained", "seen"), [(None, "4"), (2, "4"), (4, "0")])
def test_megatrons_retention_does_not_see_the_retained_iteration(tmp_path, retained, seen):
    (tmp_path / TRACKER).write_text("4")
    hiding = atomic_trackers(lambda tracked: 0 if tracked == retained else tracked)
    with hiding, open(tmp_path / TRACKER) as file:  # noqa: PTH123
        assert file.read() == seen


def write_checkpoint(location):
    (path := location / "iter_0000004").mkdir()
    (path / ".metadata").touch()
    return path


def test_a_partial_checkpoint_is_removed_once_storage_is_back(tmp_path):
    (folder := SaveFolder(str(tmp_path))).save_begins(3)
    path = write_checkpoint(tmp_path)
    with patch.object(shutil, "rmtree", side_effect=FULL):
        folder.save_failed(3)
    assert path.exists()
    folder.save_begins(7)
    assert not path.exists()


def test_a_checkpoint_that_the_tracker_names_is_kept(tmp_path):
    (folder := SaveFolder(str(tmp_path))).save_begins(3)
    path = write_checkpoint(tmp_path)
    (tmp_path / TRACKER).write_text("4")
    folder.save_failed(3)
    assert path.exists()


def test_a_checkpoint_from_before_the_failed_save_is_kept(tmp_path):
    path = write_checkpoint(tmp_path)
    (folder := SaveFolder(str(tmp_path))).save_begins(3)
    folder.save_failed(3)
    assert path.exists()


@pytest.fixture
def only_rank(tmp_path, monkeypatch):
    """The saves of a job with one rank, which has written all of iteration 4 but the tracker."""
    monkeypatch.setattr(saves, "SaveErrors", Mock())
    monkeypatch.setattr(saves, "FIRST_PAUSE_SECONDS", 0.0)
    monkeypatch.setattr(saves.library.Library, "is_saving", lambda _: False)
    monkeypatch.setattr(saves.RankSaver, "_agree", staticmethod(frozenset))
    assignment = Mock(rank=0, plan=Mock(checkpoint=None), **{"spec.clock.now.return_value": 0})
    assignment.config.checkpoint = Mock(location=str(tmp_path), timeout_seconds=60)
    (own := saves.RankSaver(assignment, Mock(), MagicMock(), Mock())).begin(3)
    (folder := tmp_path / "iter_0000004/mp_rank_00").mkdir(parents=True)
    torch.save({}, folder / "model_optim_rng.pt")
    return own


def test_an_error_after_the_tracker_was_written_does_not_fail_the_save(only_rank, tmp_path):
    (tmp_path / TRACKER).write_text("4")
    only_rank._record_failure(3, "ConnectionError: wandb")
    assert not only_rank.has_failed(3) and only_rank.unfinalized == [3]
    only_rank.begin(3)
    only_rank._record_failure(3, storage_error(FULL))
    assert only_rank.has_failed(3), "that tracker says nothing about a second save"


def test_if_only_the_tracker_fails_the_checkpoint_is_kept_and_not_rewritten(only_rank, tmp_path):
    (source := tmp_path / "source").write_text("4")
    with pytest.raises(OSError, match="too large") as raised, atomic_trackers(), no_room():
        write_text(source, tmp_path / TRACKER)
    only_rank._record_failure(3, storage_error(raised.value))
    assert only_rank.has_failed(3) and (tmp_path / "iter_0000004").exists()
    only_rank.retry(3, Mock(side_effect=AssertionError))
    assert (tmp_path / TRACKER).read_text() == "4" and only_rank.unfinalized == [3]


@pytest.mark.parametrize(("since", "seen"), [(None, "4"), (3, "4"), (4, "0"), (7, "0")])
@pytest.mark.parametrize("cause", ["spike_since", "doubtful_since"])
def test_retention_spares_the_last_state_before_a_spike_or_a_proof(
    tmp_path, monkeypatch, cause, since, seen
):
    monkeypatch.setattr(saves, "SaveErrors", errors := Mock())
    monkeypatch.setattr(saves.RankSaver, "_agree", staticmethod(frozenset))
    monkeypatch.setattr(saves.hooks, "attach", attach := Mock())
    monkeypatch.setattr(saves, "in_background", lambda work, _: work())
    monkeypatch.setattr(saves.files, "remove_up_to", remove_snapshots := Mock())
    assignment = Mock(
        rank=0, plan=Mock(checkpoint=None), **{"config.checkpoint.location": str(tmp_path)}
    )
    own = saves.RankSaver(assignment, Mock(), Mock(), Mock())
    setattr(own, cause, lambda: since)
    (tmp_path / TRACKER).write_text("4")
    own.begin(7)
    displaced = partial(errors.call_args.args[-1], 7)
    with atomic_trackers(displaced), open(tmp_path / TRACKER) as file:  # noqa: PTH123
        assert file.read() == seen
    attach.call_args.args[0].delete_older(most_recent_k := Mock(arguments={}))
    own.report_finalized()
    own.close()
    assert (
        remove_snapshots.called == most_recent_k.called == (since is None or cause != "spike_since")
    )


def test_a_checkpoint_is_reported_and_the_rank_leaves_while_storage_stalls(tmp_path, monkeypatch):
    answers, link = threading.Event(), Mock()
    monkeypatch.setattr(saves, "SaveErrors", Mock())
    monkeypatch.setattr(saves, "TIDYING_SECONDS", 0.0)
    monkeypatch.setattr(SaveFolder, "size", lambda *_: answers.wait())
    monkeypatch.setattr(saves.files, "remove_up_to", lambda *_: answers.wait())
    own = saves.RankSaver(
        Mock(rank=0, **{"config.checkpoint.location": str(tmp_path)}), link, Mock(), Mock()
    )
    own.unfinalized = [3]
    own.report_finalized()
    own.close()
    answers.set()
    assert link.send.call_args.args[0].checkpoint.step == 3


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_tensorboard_on_a_full_disk_only_warns(tmp_path, capsys):
    writer = SummaryWriter(str(tmp_path / "curves"))
    Loggers(tmp_path / "record").follow_tensorboard(writer)
    with no_room():
        for step in range(50):
            writer.add_scalar("loss", 1.0, step)
        writer.flush()
        writer.close()
    assert capsys.readouterr().err.count("everstep: WARNING") == 1
