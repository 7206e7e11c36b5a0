"""A directory is a checkpoint once its manifest exists, whatever was interrupted."""

from __future__ import annotations

import os
import re
from pathlib import Path
from uuid import uuid4

import pytest
from builders import model_shape
from fsspec.implementations.local import LocalFileSystem
from msgspec.structs import replace
from saved import manifest, save

from benchmarks.lib.shapes import atom_counts
from everstep.elastic.checkpoint.folder import list_checkpoints, new_file, read_file, remove
from everstep.elastic.checkpoint.manifest import (
    FORMAT,
    MANIFEST,
    CheckpointId,
    DamagedCheckpoint,
    NewerFormat,
    encode,
)
from everstep.elastic.checkpoint.verify import verify
from everstep.ntp.layout.geometry import full_layout
from everstep.trainer.own_loop.checkpoint.torch_metadata import finalize
from tests.support.leftovers import leftovers

SHAPE = model_shape(layers=1)
LAYOUT = full_layout(atom_counts(SHAPE), 1, 1)


@pytest.fixture(params=["file", "memory"])
def location(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return f"memory://{uuid4()}/deep" if request.param == "memory" else str(tmp_path / "deep")


def test_checkpoints_are_listed_newest_first_and_removed(location: str) -> None:
    assert list_checkpoints(location) == ()
    saved = [save(location, SHAPE, LAYOUT, step=step) for step in (3, 20, 9)]
    assert [each.manifest for each in list_checkpoints(location)] == [
        saved[number].manifest for number in (1, 2, 0)
    ]
    assert all(verify(location, each.manifest.id) == () for each in saved)
    remove(location, CheckpointId(20, 2))
    assert [each.manifest.step for each in list_checkpoints(location)] == [9, 3]
    assert leftovers(location) == ()


def test_a_folder_without_a_valid_manifest_is_a_leftover(location: str) -> None:
    saved = [save(location, SHAPE, LAYOUT, step=step) for step in (1, 2, 3)]
    with new_file(f"{saved[0].folder}/{MANIFEST}") as file:
        file.write(encode(saved[0].manifest)[:-1])
    with new_file(f"{saved[1].folder}/{MANIFEST}") as file:
        file.write(encode(saved[2].manifest))
    with new_file(f"{location}/step-000000004-g2/s0-r0-t0.distcp") as file:
        file.write(b"share")
    with new_file(f"{location}/notes/{MANIFEST}") as file:
        file.write(b"of somebody else")
    assert [each.manifest.step for each in list_checkpoints(location)] == [3]
    assert [each.step for each in leftovers(location)] == [4, 2, 1]


def test_a_checkpoint_of_a_newer_version_is_neither_skipped_nor_a_leftover(location: str) -> None:
    newer = replace(manifest(SHAPE, LAYOUT), format=FORMAT + 1)
    with new_file(f"{location}/{newer.id.folder}/{MANIFEST}") as file:
        file.write(encode(newer))
    assert leftovers(location) == ()
    with pytest.raises(
        NewerFormat, match=f"{newer.id.folder}/{MANIFEST}: the checkpoint has format"
    ):
        list_checkpoints(location)


def test_an_interrupted_write_leaves_the_file_as_it_was(location: str) -> None:
    path = f"{location}/a"
    with new_file(path) as file:
        file.write(b"before")
    with pytest.raises(KeyboardInterrupt), new_file(path) as file:
        file.write(b"after")
        raise KeyboardInterrupt
    assert read_file(path) == b"before"
    assert list_checkpoints(location) == ()


def test_a_file_and_its_folders_are_on_the_disk_when_it_has_its_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "location" / "folder" / "a"
    synced: list[tuple[str, bool]] = []

    def fsync(descriptor: int) -> None:
        name = Path(f"/proc/self/fd/{descriptor}").readlink()
        synced.append((str(name.relative_to(tmp_path)), path.exists()))

    monkeypatch.setattr(os, "fsync", fsync)
    with new_file(str(path)) as file:
        file.write(b"data")
    assert synced == [
        (".", False),
        ("location", False),
        ("location/folder/a.partial", False),
        ("location/folder", True),
    ]


def test_an_interrupted_removal_leaves_no_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved = save(tmp_path, SHAPE, LAYOUT)

    def fail(*_: object, **__: object) -> None:
        raise OSError("interrupted")

    monkeypatch.setattr(LocalFileSystem, "rm", fail)
    with pytest.raises(OSError, match="interrupted"):
        remove(str(tmp_path), saved.manifest.id)
    assert list_checkpoints(str(tmp_path)) == ()
    assert leftovers(str(tmp_path)) == (saved.manifest.id,)


@pytest.mark.parametrize("name", ["s0-r0-t0.json", "s0-r0-t0.distcp"])
def test_a_save_that_lacks_a_share_or_has_a_torn_one_is_not_finalized(
    tmp_path: Path, name: str
) -> None:
    saved = save(tmp_path, SHAPE, LAYOUT)
    folder = Path(saved.folder)
    (folder / MANIFEST).unlink()
    (folder / name).write_bytes((folder / name).read_bytes()[:-1])
    with pytest.raises(DamagedCheckpoint, match=re.escape(f"{folder}/{name}")):
        finalize(saved.folder, manifest(SHAPE, LAYOUT))
    (folder / name).unlink()
    with pytest.raises(DamagedCheckpoint, match=r"the shard s0-r0-t0\.distcp is missing"):
        finalize(saved.folder, manifest(SHAPE, LAYOUT))
    assert list_checkpoints(str(tmp_path)) == ()


def test_shares_that_do_not_cover_the_model_are_not_finalized(tmp_path: Path) -> None:
    saved = save(tmp_path, SHAPE, LAYOUT)
    (Path(saved.folder) / MANIFEST).unlink()
    with pytest.raises(DamagedCheckpoint, match=r"master\.decoder\.layers\.1\..* none"):
        finalize(saved.folder, manifest(model_shape(layers=2), LAYOUT))
    assert list_checkpoints(str(tmp_path)) == ()
