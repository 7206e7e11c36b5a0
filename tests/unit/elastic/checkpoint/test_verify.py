"""Every change to a checkpoint is found, and named with file, region and tensor."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path

import pytest
import torch
from builders import model_shape
from saved import numbered, save, slots

from benchmarks.lib.shapes import atom_counts
from everstep.elastic.checkpoint import verify as module
from everstep.elastic.checkpoint.folder import Checkpoint, list_checkpoints
from everstep.elastic.checkpoint.manifest import MANIFEST, DamagedCheckpoint, StateKind
from everstep.elastic.checkpoint.verify import Damage, compare, verify
from everstep.ntp.layout.geometry import full_layout
from everstep.trainer.own_loop.weights.chunk_file import (
    held_chunks,
    read_chunks,
    read_index,
)

SHAPE = model_shape(layers=1, hidden=2, heads=2, kv_groups=2, kv_channels=2, ffn=2, vocab=4)


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory: pytest.TempPathFactory) -> Checkpoint:
    layout = full_layout(atom_counts(SHAPE), 2, 1)
    return save(tmp_path_factory.mktemp("location"), SHAPE, layout)


def damages(checkpoint: Checkpoint) -> tuple[Damage, ...] | None:
    return verify(checkpoint.location, checkpoint.manifest.id)


def flips(checkpoint: Checkpoint, stride: int) -> Iterator[tuple[Path, int]]:
    """Flips a bit of every `stride`-th byte of all files, one after the other, and yields which."""
    at = 0
    for path in sorted(Path(checkpoint.folder).iterdir()):
        with path.open("r+b", buffering=0) as file:
            size = path.stat().st_size
            while at < size:
                file.seek(at)
                (byte,) = file.read(1)
                file.seek(at)
                file.write(bytes([byte ^ 1 << at % 8]))
                yield path, at
                file.seek(at)
                file.write(bytes([byte]))
                at += stride
            at -= size


@pytest.mark.parametrize("stride", [97, pytest.param(1, marks=pytest.mark.chaos)])
def test_a_flipped_bit_in_any_byte_is_found_and_located(
    checkpoint: Checkpoint, stride: int
) -> None:
    assert damages(checkpoint) == ()
    files = set()
    for path, at in flips(checkpoint, stride):
        files.add(path.name)
        found = damages(checkpoint)
        assert found, f"a flip in byte {at} of {path.name} was not found"
        (damage,) = found
        assert damage.file == path.name
        if path.suffix == ".distcp":
            chunk = damage.chunk
            assert chunk is not None
            assert chunk.begin <= at < chunk.begin + chunk.length
            assert str(damage).startswith(f"step-000000009-g2/{path.name}: chunk {chunk.tensor}[")
    assert files == {file.name for file in checkpoint.manifest.files} | {MANIFEST}
    assert damages(checkpoint) == ()


def test_a_flipped_bit_in_every_byte_of_every_file_is_found(checkpoint: Checkpoint) -> None:
    """All bytes, where the test above, which reads the whole checkpoint each time, takes some."""
    for file in checkpoint.manifest.files:
        is_share = file.name.endswith(".distcp")
        chunks = read_index(checkpoint, file.name).chunks if is_share else ()
        data = bytearray((Path(checkpoint.folder) / file.name).read_bytes())
        assert not [*compare(BytesIO(data), file, chunks)]
        for at in range(len(data)):
            data[at] ^= 1 << at % 8
            assert len([*compare(BytesIO(data), file, chunks)]) == 1, (file.name, at)
            data[at] ^= 1 << at % 8


@pytest.mark.parametrize("stride", [997, pytest.param(13, marks=pytest.mark.chaos)])
def test_a_load_refuses_a_flipped_bit_or_gets_the_right_values(
    checkpoint: Checkpoint, stride: int
) -> None:
    _, _, state, _ = next(slots(SHAPE, full_layout(atom_counts(SHAPE), 1, 1), 1, 1))
    targets = held_chunks(state.shards, state.persistent)
    refused = 0
    for path, _ in flips(checkpoint, stride):
        try:
            (found,) = list_checkpoints(checkpoint.location) or [None]
            if found is None:
                raise DamagedCheckpoint("the manifest")
            read_chunks(found, targets)
        except DamagedCheckpoint:
            refused += 1
            continue
        assert path.name == ".metadata"
        for kind, flat in zip(StateKind, state.persistent, strict=True):
            for placement in state.shards.placements:
                values = state.shards.tensor(flat, placement)
                assert torch.equal(values, numbered(SHAPE, kind, placement.spec))
    assert refused > 10


@contextmanager
def _changed(path: Path) -> Iterator[None]:
    kept = path.with_name("kept")
    shutil.copy(path, kept)
    yield
    kept.replace(path)


def test_torn_and_missing_files_are_named(checkpoint: Checkpoint) -> None:
    for file in checkpoint.manifest.files:
        path = Path(checkpoint.folder) / file.name
        with _changed(path):
            path.write_bytes(path.read_bytes()[:-1])
            torn = damages(checkpoint)
            path.unlink()
            missing = damages(checkpoint)
        assert torn is not None and missing is not None
        assert {each.file for each in (*torn, *missing)} == {file.name}
        assert f"{file.name}: the file has {file.size - 1} bytes instead of {file.size}" in str(
            torn[-1]
        )
        assert [each.problem for each in missing] == ["the file is missing"]


def test_a_longer_share_is_damaged_and_a_foreign_file_is_not_looked_at(
    checkpoint: Checkpoint,
) -> None:
    path = Path(checkpoint.folder) / "s0-r0-t1.distcp"
    with _changed(path):
        path.write_bytes(path.read_bytes() + b"more")
        assert [each.chunk for each in damages(checkpoint) or ()] == [None]
    foreign = path.with_name("s7-r0-t1.distcp")
    foreign.write_bytes(b"foreign")
    assert damages(checkpoint) == ()
    foreign.unlink()


def test_all_damaged_regions_of_a_share_are_named(checkpoint: Checkpoint) -> None:
    path = Path(checkpoint.folder) / "s0-r0-t1.distcp"
    chunks = read_index(checkpoint, path.name).chunks
    with _changed(path):
        path.write_bytes(bytes(path.stat().st_size))
        assert tuple(each.chunk for each in damages(checkpoint) or ()) == chunks


def test_a_checkpoint_that_is_removed_while_it_is_read_is_not_damaged(
    checkpoint: Checkpoint, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    folder = tmp_path / checkpoint.manifest.id.folder
    shutil.copytree(checkpoint.folder, folder)

    def removed(path: str) -> None:
        shutil.rmtree(folder, ignore_errors=True)
        raise FileNotFoundError(path)

    monkeypatch.setattr(module, "open_file", removed)
    assert verify(str(tmp_path), checkpoint.manifest.id) is None
