"""Any layout reads the right values from any other layout's checkpoint, from the needed chunks."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import torch
from builders import model_shape, some_of
from hypothesis import given, settings
from hypothesis import strategies as st
from saved import numbered, save, slots

from benchmarks.lib.layouts import vacate
from benchmarks.lib.shapes import ModelShape, atom_counts
from everstep.elastic.checkpoint.folder import Checkpoint, join
from everstep.elastic.checkpoint.manifest import (
    ChunkRecord,
    DamagedCheckpoint,
    StateKind,
    index_file,
)
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef, full_layout
from everstep.trainer.own_loop.weights import chunk_file
from everstep.trainer.own_loop.weights.chunk_file import (
    StateChunk,
    held_chunks,
    read_chunks,
    read_index,
    write_shard,
)

Job = tuple[ParallelLayout, int, int]
"""Layout, pipeline stages, and chunks of each."""


@st.composite
def jobs(draw: st.DrawFn, shape: ModelShape) -> Job:
    full = full_layout(atom_counts(shape), draw(st.integers(1, 3)), draw(st.integers(1, 3)))
    stages, chunks = draw(st.sampled_from([(1, 1), (2, 1), (1, 2), (2, 2), (3, 1)]))
    return draw(some_of(full)), stages, chunks


@st.composite
def pairs_of_jobs(draw: st.DrawFn) -> tuple[ModelShape, Job, Job, int]:
    """A model, who saves it and who reads it, and the size of a region."""
    experts = draw(st.sampled_from([{}, {"experts": 3, "expert_ffn": 2, "top_k": 2}]))
    shape = model_shape(layers=4, ffn=7, vocab=8, tied=draw(st.booleans()), **experts)
    size = draw(st.sampled_from([400, 1 << 22]))
    return shape, draw(jobs(shape)), draw(jobs(shape)), size


@given(pairs_of_jobs())
@settings(derandomize=True, deadline=None, max_examples=12)
def test_each_slot_of_any_layout_gets_its_values_from_the_regions_that_have_them(
    drawn: tuple[ModelShape, Job, Job, int],
) -> None:
    shape, saved_by, read_by, size = drawn
    with TemporaryDirectory() as location, pytest.MonkeyPatch.context() as patch:
        patch.setattr(chunk_file, "CHUNK_BYTES", size)
        checkpoint = save(location, shape, *saved_by)
        written = [
            chunk
            for share in checkpoint.manifest.shard_names()
            for chunk in read_index(checkpoint, share).chunks
        ]
        for _, _, state, _ in slots(shape, *read_by):
            for flat in state.persistent:
                flat.fill_(torch.nan)
            targets = held_chunks(state.shards, state.persistent)
            needed = sum(
                chunk.length
                for chunk in written
                if any(
                    chunk.tensor == target.name and _touches(chunk, target) for target in targets
                )
            )
            assert read_chunks(checkpoint, targets) == needed
            for kind, flat in zip(StateKind, state.persistent, strict=True):
                for placement in state.shards.placements:
                    expected = state.local_part(
                        placement.spec, numbered(shape, kind, placement.spec)
                    )
                    assert torch.equal(state.shards.tensor(flat, placement), expected)


def _touches(chunk: ChunkRecord, target: StateChunk) -> bool:
    """Whether they have an atom in common, found atom by atom."""
    if target.spec.axis is None:
        return True
    dim = target.spec.atom_dim
    start = chunk.offsets[dim]
    ours = set(range(start, start + chunk.sizes[dim]))
    first = target.box.start[dim]
    return not ours.isdisjoint(range(first, first + target.box.shape[dim]))


def test_the_same_layout_reads_each_byte_once(tmp_path: Path) -> None:
    shape = model_shape(tied=True)
    layout = full_layout(atom_counts(shape), 3, 2)
    checkpoint = save(tmp_path, shape, layout)
    first = [state for _, ref, state, _ in slots(shape, layout, 1, 1) if ref.replica == 0]
    read = sum(
        read_chunks(
            checkpoint,
            [
                chunk
                for chunk in held_chunks(state.shards, state.persistent)
                if chunk.spec.axis is not None
            ],
        )
        for state in first
    )
    shares = [file for file in checkpoint.manifest.files if file.name.endswith(".distcp")]
    assert 0.8 * sum(file.size for file in shares) < read < sum(file.size for file in shares)


@pytest.fixture
def checkpoint(tmp_path: Path) -> Checkpoint:
    shape = model_shape()
    return save(tmp_path, shape, vacate(full_layout(atom_counts(shape), 2, 2), SlotRef(1, 0)))


def _first_target(checkpoint: Checkpoint) -> tuple[StateChunk, str]:
    """Atoms of a tensor, and the path of the file that has the first of them."""
    shape = model_shape()
    _, _, state, _ = next(slots(shape, checkpoint.manifest.layout, 1, 1))
    chunks = held_chunks(state.shards, state.persistent)
    target = next(each for each in chunks if each.box == ((0, 0), (25, 16)))
    for share in checkpoint.manifest.shard_names():
        for chunk in read_index(checkpoint, share).chunks:
            if chunk.tensor == target.name and chunk.offsets[0] == 0:
                return target, f"{checkpoint.folder}/{share}"
    raise AssertionError


def test_a_missing_share_is_named(checkpoint: Checkpoint) -> None:
    target, path = _first_target(checkpoint)
    Path(path).unlink()
    with pytest.raises(DamagedCheckpoint, match=f"{path} is missing"):
        read_chunks(checkpoint, [target])


def test_a_torn_share_is_named_with_region_and_tensor(checkpoint: Checkpoint) -> None:
    target, path = _first_target(checkpoint)
    Path(path).write_bytes(b"")
    with pytest.raises(DamagedCheckpoint, match=rf"{target.name}\[0:\d+, 0:16\] has 0 bytes"):
        read_chunks(checkpoint, [target])


def test_a_share_of_another_save_is_refused_with_and_without_its_index(
    checkpoint: Checkpoint, tmp_path: Path
) -> None:
    target, path = _first_target(checkpoint)
    other = save(tmp_path, model_shape(), checkpoint.manifest.layout, step=12)
    shutil.copy(join(other.folder, Path(path).name), path)
    with pytest.raises(DamagedCheckpoint, match=rf"{target.name}\[.* has checksum"):
        read_chunks(checkpoint, [target])
    shutil.copy(join(other.folder, index_file(Path(path).name)), index_file(path))
    with pytest.raises(DamagedCheckpoint, match=f"{index_file(path)} has checksum"):
        read_chunks(checkpoint, [target])


def test_a_failed_write_leaves_no_share(tmp_path: Path) -> None:
    shape = model_shape()
    layout = full_layout(atom_counts(shape), 1, 1)
    _, _, state, _ = next(slots(shape, layout, 1, 1))
    chunks = held_chunks(state.shards, state.persistent)

    def failing() -> Iterator[StateChunk]:
        yield from chunks[:3]
        raise OSError(28, "No space left on device")

    with pytest.raises(OSError, match="No space left"):
        write_shard(str(tmp_path / "folder" / "s0-r0-t0.distcp"), failing())
    assert list((tmp_path / "folder").iterdir()) == []
