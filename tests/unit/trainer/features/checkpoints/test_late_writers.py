"""A dropped rank resumes its save after other ranks have repeated it."""

import os
import pickle
import shutil
from functools import partial
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.filesystem import FileSystem

from everstep.elastic.checkpoint.megatron_tracker import TRACKER, folder_of, replace_tracker
from everstep.trainer.features.checkpoints import loading
from everstep.trainer.features.checkpoints.repeats import Repeats
from everstep.trainer.features.checkpoints.save_files.exclusive_files import (
    exclusive_files,
    write_exclusively,
)
from everstep.trainer.features.checkpoints.save_files.repeated_saves import Seals
from everstep.trainer.features.checkpoints.save_files.save_folder import atomic_trackers
from everstep.trainer.features.checkpoints.save_files.save_writer import WRITERS, SaveWriter
from everstep.trainer.features.steps.loop import CheckpointUnusable
from everstep.trainer.worker.command_guard import clear_partial_saves, damage_to_repeat

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
SHARD = "__0_0.distcp"
LEGACY = "mp_rank_00/model_optim_rng.pt"


def new_writer(save):
    writer = SaveWriter(str(save))
    writer.take_over()
    assert writer.is_present()
    return writer


def write(open_file, path):
    with open_file(path, "wb") as file:
        file.write(b"late")


def save(folder, value=1.0):
    weights = {"weight": torch.full([100_000], value)}
    dcp.save(weights, checkpoint_id=folder, no_dist=True)
    torch.save(weights, folder / "common.pt")
    (folder / LEGACY).parent.mkdir(exist_ok=True)
    torch.save(weights, folder / LEGACY)
    (folder / "metadata.json").write_text("{}")


def repeat(folder):
    writer = new_writer(folder.parent)
    repeats = Repeats(writer)
    repeats.look()
    assert repeats.save_begins(4)
    with exclusive_files(writer):
        save(folder)
    (folder.parent / TRACKER).write_text("4")
    repeats.seal(4)
    return contents(folder.parent)


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture
def folder(tmp_path):
    """What the interrupted save has left."""
    path = folder_of(tmp_path / "saved", 4)
    path.mkdir(parents=True)
    (path / SHARD).touch()
    return path


@pytest.mark.parametrize("name", [SHARD, "common.pt", LEGACY, ".metadata.tmp"])
def test_a_late_write_to_an_open_file_reaches_nothing(folder, name):
    (folder / name).parent.mkdir(exist_ok=True)
    with (folder / name).open("wb") as file:
        complete = repeat(folder)
        file.write(b"late")
    assert contents(folder.parent) == complete


LATE_CALLS = {
    "a shard": lambda folder: write(open, str(folder / SHARD)),
    "the index": lambda folder: write(Path.open, folder / ".metadata.tmp"),
    "the removal of the index": lambda folder: FileSystem().rm_file(folder / ".metadata"),
    "metadata.json": lambda folder: (folder / "metadata.json").write_text(""),
    "common.pt": lambda folder: torch.save({}, folder / "common.pt"),
    "the legacy format": lambda folder: torch.save({}, str(folder / LEGACY)),
    "the tracker": lambda folder: write(open, folder.parent / TRACKER),
}


@pytest.mark.parametrize("call", LATE_CALLS)
def test_a_late_call_by_name_is_refused(folder, call):
    dropped = new_writer(folder.parent)
    complete = repeat(folder)
    guards = exclusive_files(dropped), atomic_trackers(None, dropped.check)
    with pytest.raises(OSError, match="Other ranks"), guards[0], guards[1]:
        LATE_CALLS[call](folder)
    assert contents(folder.parent) == complete


def test_an_asynchronous_saver_that_was_handed_open_is_refused_too(folder):
    request = partial(write_exclusively, new_writer(folder.parent), partial(write, open))
    repeat(folder)
    with pytest.raises(OSError, match="Other ranks"):
        pickle.loads(pickle.dumps(request))(folder / SHARD)


def test_a_tracker_whose_rename_is_already_on_its_way_does_not_arrive(folder):
    with pytest.raises(FileNotFoundError):
        replace_tracker(folder.parent / TRACKER, b"2", check=partial(repeat, folder))
    assert (folder.parent / TRACKER).read_text() == "4"


def test_a_shard_that_a_dropped_rank_creates_during_the_repeat_is_replaced(folder):
    with (folder / SHARD).open("wb") as late, exclusive_files(new_writer(folder.parent)):
        (folder / SHARD).write_bytes(b"new")
        late.write(b"late")
    assert (folder / SHARD).read_bytes() == b"new"


@pytest.mark.parametrize("record", [None, b"", b"\xff", b"an\nolder\nrecord\n"])
def test_the_present_plan_may_overwrite_files_whatever_became_of_the_record(folder, record):
    writer = new_writer(folder.parent)
    with exclusive_files(writer):
        save(folder)
        replace_tracker(folder.parent / WRITERS, record)
        save(folder, 2.0)
    assert torch.load(folder / LEGACY)["weight"][0] == 2


def test_a_plan_that_a_dropped_one_has_displaced_takes_over_again(tmp_path):
    present = new_writer(tmp_path)
    new_writer(tmp_path)
    assert not present.is_present()
    present.take_over()
    present.check()


def test_a_healthy_shard_reads_no_record(folder):
    with exclusive_files(Mock(check=Mock(side_effect=AssertionError))):
        write(open, folder / "__1_0.distcp")


def test_a_repeat_removes_only_megatrons_files(folder):
    others = [folder / name for name in ("ema.pt", ".nfs0001", ".fuse_hidden0001")]
    for path in *others, folder / "__2_0.distcp":
        path.touch()
    repeat(folder)
    assert all(map(Path.exists, others)) and not (folder / "__2_0.distcp").exists()


def load(folder, world_size=3, has_checkpoint=True):
    for rank in range(world_size):
        assignment = Mock(rank=rank, world_size=world_size, megatron=Mock(restore=None))
        assignment.plan = Mock(resume_step=4, checkpoint=has_checkpoint or None)
        assignment.config.checkpoint = Mock(location=str(folder.parent), timeout_seconds=0)
        assignment.config.megatron.load = Mock(folder=str(folder.parent), renumbers=False)
        votes = Mock(cast=lambda _, flags: Mock(result=lambda: Mock(flags=flags)))
        loading._verify_repeat(assignment, votes, folder.parent)


def overwrite_a_piece(path):
    with path.open("r+b") as file:
        file.seek(100_000)
        file.write(b"late")


def replace_with_a_sound_file(path):
    folder = next(each for each in path.parents if each.name.startswith("iter_"))
    save(folder.with_name("other"), 2.0)
    shutil.copy(folder.with_name("other") / path.relative_to(folder), path)


@pytest.mark.parametrize("name", [SHARD, LEGACY])
@pytest.mark.parametrize("harm", [overwrite_a_piece, replace_with_a_sound_file, os.remove])
def test_damage_to_a_repeat_is_found_before_the_load(folder, name, harm):
    (folder / "mine.pt").write_bytes(pickle.dumps({}))
    repeat(folder)
    load(folder)
    harm(folder / name)
    with pytest.raises(CheckpointUnusable, match=name):
        load(folder)
    with pytest.raises(RuntimeError, match="--ckpt-step"):
        load(folder, has_checkpoint=False)


def test_a_repeat_that_torchrun_has_saved_anew_still_loads(folder):
    repeat(folder)
    save(folder, 2.0)
    os.utime(folder / ".metadata", (1, 1))
    load(folder)


def test_any_other_checkpoint_is_not_verified(folder):
    repeat(folder)
    shutil.rmtree(folder)
    repeats = Repeats(new_writer(folder.parent))
    repeats.look()
    assert not repeats.save_begins(4)
    save(folder)
    with patch.object(Seals, "damages", side_effect=AssertionError):
        load(folder)


def test_a_command_without_hooks_loses_only_partial_saves_beyond_its_tracker(folder):
    shutil.copytree(folder, folder_of(folder.parent, 1))
    save(folder_of(folder.parent, 6))
    shutil.copytree(
        folder_of(folder.parent, 6) / "mp_rank_00", folder.parent / "iter_0000008/mp_rank_00"
    )
    (folder.parent / TRACKER).write_text("2")
    for name in "mine.pt", "train_state.pt", "run_config.yaml":
        (folder_of(folder.parent, 8) / name).write_bytes(pickle.dumps({}))
    cut = shutil.copytree(folder_of(folder.parent, 8), folder_of(folder.parent, 9)) / LEGACY
    os.truncate(cut, 1000)
    before = contents(folder.parent)
    config = Mock(megatron=Mock(plain_save=None, why_no_hooks=None))
    config.script.arguments = "--save", str(folder.parent), "--save-interval", "2"
    clear_partial_saves(config, is_first_rank=False)
    assert contents(folder.parent) == before
    clear_partial_saves(config, is_first_rank=True)
    assert before.keys() - contents(folder.parent) == {folder / SHARD, cut}


def test_a_command_without_hooks_does_not_start_from_a_damaged_repeat(folder):
    config = Mock(megatron=Mock(plain_save=str(folder.parent), why_no_hooks=None))
    config.script.arguments = ()
    clear_partial_saves(config, is_first_rank=True)
    save(folder)
    (folder.parent / TRACKER).write_text("4")
    assert not damage_to_repeat(config)
    overwrite_a_piece(folder / SHARD)
    assert "CRC-32" in damage_to_repeat(config)


def test_a_tracked_checkpoint_with_a_scripts_pickle_is_not_cleared(folder):
    save(folder)
    (folder / "mine.pt").write_bytes(pickle.dumps({}))
    (folder.parent / TRACKER).write_text("4")
    before = contents(folder)
    assert not Repeats(new_writer(folder.parent)).save_begins(4, was_interrupted=True)
    assert contents(folder) == before


def test_a_repeat_whose_folder_cannot_be_prepared_still_counts_as_one(folder):
    (folder.parent / TRACKER).mkdir()
    repeats = Repeats(new_writer(folder.parent))
    assert repeats.save_begins(4, was_interrupted=True)
    assert 4 in repeats


def test_whole_legacy_files_beyond_the_tracker_stay_and_their_repeat_is_verified(tmp_path):
    path = folder_of(tmp_path, 4) / LEGACY
    path.parent.mkdir(parents=True)
    torch.save({}, path)
    repeats = Repeats(new_writer(tmp_path))
    repeats.look()
    assert repeats.save_begins(4)
    assert path.exists()
    assert Seals(str(tmp_path)).iterations() == {4}


def test_a_first_start_without_hooks_removes_nothing_but_has_the_repeat_verified(folder):
    config = Mock(megatron=Mock(plain_save=str(folder.parent), why_no_hooks=None))
    config.script.arguments = ()
    clear_partial_saves(config, is_first_rank=True, is_restart=False)
    assert (folder / SHARD).exists()
    assert Seals(str(folder.parent)).iterations() == {4}
