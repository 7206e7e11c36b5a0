"""A failed load counts as damage only if the checkpoint's files prove it."""

import math
import os
import shutil
import sys
from unittest.mock import patch

import pytest
import torch
import torch.distributed.checkpoint as dcp
from failing_storage import failing_reads, io_error

from everstep.elastic.checkpoint.retries import StorageUnreadable
from everstep.trainer.features.checkpoints.load_errors import diagnosed
from everstep.trainer.features.steps import phases
from everstep.trainer.features.steps.loop import CheckpointUnusable

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
SHARD = "__0_0.distcp"


@pytest.fixture
def folder(tmp_path):
    dcp.save({"weight": torch.ones(64)}, checkpoint_id=tmp_path / "iter_0000002", no_dist=True)
    return tmp_path / "iter_0000002"


def load(folder, size=64):
    with diagnosed(folder):
        dcp.load(
            {"weight": torch.zeros(size)}, storage_reader=dcp.FileSystemReader(folder), no_dist=True
        )


def truncate(path):
    os.truncate(path, 100)


def zero(path):
    path.write_bytes(bytes(path.stat().st_size))


@pytest.mark.parametrize("name", [SHARD, ".metadata"])
@pytest.mark.parametrize("spoil", [os.remove, truncate, zero])
def test_a_spoiled_file_is_damage(folder, name, spoil):
    spoil(folder / name)
    with pytest.raises(CheckpointUnusable, match=name):
        load(folder)


@pytest.mark.parametrize(
    ("name", "times"), [(SHARD, 1), (SHARD, math.inf), (".metadata", math.inf)]
)
def test_an_io_error_is_not_damage(folder, name, times):
    with failing_reads(name, times), pytest.raises(StorageUnreadable, match="Input/output"):
        load(folder)


def test_an_io_error_does_not_pass_for_a_missing_file(folder):
    failing = patch.object(os, "stat", side_effect=io_error(folder))
    with pytest.raises(StorageUnreadable), failing, diagnosed(None):
        os.path.exists(folder)  # noqa: PTH110


def test_a_missing_directory_is_damage_only_beside_other_checkpoints(folder):
    with pytest.raises(CheckpointUnusable, match="missing"):
        load(folder.with_name("iter_0000001"))
    shutil.rmtree(folder)
    with pytest.raises(StorageUnreadable, match="may not be mounted"):
        load(folder)


def test_another_model_is_an_error_of_the_script(folder):
    with pytest.raises(dcp.CheckpointException, match="Size mismatch"):
        load(folder, size=32)


def test_megatrons_exit_with_code_0_is_an_error(folder):
    with pytest.raises(RuntimeError, match="Megatron exited"), diagnosed(folder):
        sys.exit()


def test_a_truncated_file_of_the_torch_format_is_damage(tmp_path):
    (path := tmp_path / "iter_0000002/mp_rank_00/model_optim_rng.pt").parent.mkdir(parents=True)
    torch.save(torch.ones(64), path)
    truncate(path)
    with pytest.raises(CheckpointUnusable, match="truncated"), diagnosed(path.parents[1]):
        torch.load(path)


@pytest.mark.parametrize("name", ["metadata.json", "run_config.yaml"])
@pytest.mark.parametrize("content", [b"", b'{"sharded', bytes(8)])
def test_a_spoiled_text_file_is_damage(folder, name, content):
    (folder / name).write_bytes(content)
    with pytest.raises(CheckpointUnusable, match=name), diagnosed(folder):
        sys.exit()


@pytest.mark.parametrize(
    "name", ["mp_rank_00/distrib_optim.pt", "mp_rank_01/model_optim_rng.pt", "train_state.pt"]
)
def test_a_missing_file_is_damage_only_if_an_older_checkpoint_has_it(tmp_path, name):
    def write(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        torch.save({}, path)

    older, newer = tmp_path / "iter_0000002", tmp_path / "iter_0000004"
    for each in older, newer:
        write(each / "mp_rank_00/model_optim_rng.pt")
    with pytest.raises(FileNotFoundError), diagnosed(newer):
        torch.load(newer / name)
    write(older / name)
    with pytest.raises(CheckpointUnusable, match=f"{name}: missing"), diagnosed(newer):
        torch.load(newer / name)


def test_reading_the_previous_blend_is_retried(tmp_path, monkeypatch):
    record = tmp_path / "blend"
    assert phases._read(record) == []
    record.write_text("web launch")
    with failing_reads("blend", 1):
        assert phases._read(record) == ["web", "launch"]
    monkeypatch.setattr(phases, "IN_RANK_SECONDS", 0)
    with failing_reads("blend"), pytest.raises(StorageUnreadable):
        phases._read(record)
