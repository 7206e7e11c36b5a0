"""The layout of checkpoint shards in the memory between a worker and its writer."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest
import torch
from builders import DEMO, shape_of, some_of
from hypothesis import given, settings
from hypothesis import strategies as st
from saved import numbered, slots

from benchmarks.lib.shapes import ModelShape, atom_counts, tensor_specs
from everstep.elastic.checkpoint.manifest import CheckpointId, Manifest, StateKind, decode, encode
from everstep.elastic.protocol.messages import Finalize
from everstep.ntp.layout.geometry import full_layout
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.config.file import load
from everstep.trainer.own_loop.checkpoint import saved_job, staging
from everstep.trainer.own_loop.checkpoint.chunk_digest import box_digest
from everstep.trainer.own_loop.checkpoint.saved_job import SavedJob, SlotState
from everstep.trainer.own_loop.checkpoint.staging import Staging, drop_up_to, is_dropped, new_memory
from everstep.trainer.own_loop.model.metadata import sharded
from everstep.trainer.own_loop.step.shard_state import ShardState
from everstep.trainer.own_loop.step.weights_digest import WeightsDigest

SMALL = (
    "model.num_layers=2",
    "model.hidden_size=32",
    "model.ffn_hidden_size=44",
    "model.untie_embeddings_and_output_weights=false",
)


@contextmanager
def memory() -> Iterator[int]:
    made = new_memory()
    try:
        yield made
    finally:
        os.close(made)


def fill(state: ShardState, shape: ModelShape) -> None:
    """Give each element of each tensor a value of its own."""
    for kind, flat in zip(StateKind, state.persistent, strict=True):
        for placement in state.shards.placements:
            part = state.local_part(placement.spec, numbered(shape, kind, placement.spec))
            state.shards.tensor(flat, placement).copy_(part)


def digest_of(shape: ModelShape) -> int:
    whole = full_layout(atom_counts(shape), 1, 1).replicas[0]
    state = ShardState(tensor_specs(shape), whole, 0, torch.float64, torch.device("cpu"))
    fill(state, shape)
    return sum(WeightsDigest(state).parts()) % 2**64


@pytest.mark.parametrize("stages", [1, 2])
@settings(max_examples=20, deadline=None)
@given(data=st.data())
def test_the_writer_finds_each_share_and_their_digests_add_up_to_the_models(
    stages: int, data: st.DataObject
) -> None:
    grid = f"parallel.pipeline={stages}", f"cluster.devices_per_node={4 * stages}"
    job = SavedJob(load(DEMO, [*SMALL, *grid]), "10 bytes, cafe")
    shape = shape_of(job.config)
    tensor, replicas = data.draw(st.integers(1, 4)), data.draw(st.integers(1, 3))
    layout = data.draw(some_of(full_layout(atom_counts(shape), tensor, replicas)))
    total = 0
    for stage, ref, state, _ in slots(shape, layout, stages, 1):
        fill(state, shape)
        share, chunks = job.shard_of(
            layout,
            Coordinate(ref.replica, stage, ref.slot),
            [SlotState(state.shards, state.persistent)],
        )
        with memory() as shared:
            staged = Staging(shared, share, chunks)
            for part in staged.parts:
                staged.copy(part, None)
            # The writer maps the memory by itself.
            found = tuple(share.staged(share.mapped(shared)))
            for there, here in zip(found, chunks, strict=True):
                assert there[:3] == here[:3] and torch.equal(there.values, here.values)
            for chunk in found:
                if chunk.kind is StateKind.MASTER:
                    total += box_digest(chunk.spec.name, chunk.box, chunk.values)
    assert total % 2**64 == digest_of(shape)


def test_the_state_is_copied_in_parts_each_element_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(staging, "COPY_BYTES", 4000)
    job = SavedJob(load(DEMO, SMALL), "10 bytes, cafe")
    shape = shape_of(job.config)
    layout = full_layout(atom_counts(shape), 4, 2)
    _, ref, state, _ = next(slots(shape, layout, 1, 1))
    share, chunks = job.shard_of(
        layout, Coordinate(ref.replica, 0, ref.slot), [SlotState(state.shards, state.persistent)]
    )
    with memory() as shared:
        staged = Staging(shared, share, chunks)
        assert len(staged.parts) > 3
        sizes = [sum(to.numel() for to in targets) for targets, _ in staged.parts]
        assert sum(sizes) == share.elements
        staged.forget_state()
        assert staged.parts == []


def test_saves_are_dropped_up_to_a_number() -> None:
    with memory() as shared:
        assert not is_dropped(shared, 1)
        drop_up_to(shared, 300)
        assert [is_dropped(shared, number) for number in (1, 300, 301)] == [True, True, False]


@pytest.mark.parametrize(
    ("setting", "scale", "expected"),
    [
        ("train.shard_optimizer=false", None, 2),
        ("train.shard_optimizer=false", (8.0, 1, 2), 2),
        ("train.shard_optimizer=true", None, 3),
        ("train.shard_optimizer=false", (8.0, 1, 2, 1, 16), 4),
    ],
)
def test_a_checkpoint_has_the_oldest_format_that_suffices(
    setting: str, scale: tuple[float, ...] | None, expected: int
) -> None:
    job = SavedJob(load(DEMO, [*SMALL, setting]), "10 bytes, cafe")
    layout = full_layout(atom_counts(shape_of(job.config)), 4, 2)
    written = job.manifest(layout, Finalize(CheckpointId(9, 2), 0), scale)
    found = decode(encode(written), Manifest)
    assert (found.format, found.loss_scale) == (expected, scale)


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ((), 2),
        (("parallel.split_kv_groups=true",), 3),
        # A KV group with one query head cannot be split.
        (("parallel.split_kv_groups=true", "model.num_query_groups=16"), 2),
        (("model.num_moe_experts=4",), 2),
        (("model.num_moe_experts=4", "parallel.expert_atoms=2"), 3),
    ],
)
@pytest.mark.parametrize("is_cached", [True, False])
def test_the_format_follows_from_split_tensors_and_not_from_cached_objects(
    overrides: tuple[str, ...], expected: int, is_cached: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not is_cached:
        monkeypatch.setattr(saved_job, "sharded", lambda config: replace(sharded(config)))
    job = SavedJob(load(DEMO, [*SMALL, *overrides]), "10 bytes, cafe")
    layout = full_layout(sharded(job.config).counts, 4, 2)
    assert job.manifest(layout, Finalize(CheckpointId(9, 2), 0)).format == expected
