"""Optimizer shards may end within rows, KV groups and experts.

They are saved, read, digested and initialized like the unsharded state.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from math import prod
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as checkpoints
from builders import model_shape
from saved import CPU, manifest

from benchmarks.lib.layouts import vacate
from everstep.elastic.checkpoint.folder import Checkpoint, join
from everstep.elastic.checkpoint.manifest import StateKind, shard_file
from everstep.elastic.checkpoint.verify import verify
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef, full_layout
from everstep.ntp.layout.model_metadata import ModelMetadata
from everstep.ntp.layout.roles import Holders, part_of
from everstep.trainer.own_loop.checkpoint.chunk_digest import box_digest
from everstep.trainer.own_loop.checkpoint.saved_job import SlotState
from everstep.trainer.own_loop.checkpoint.torch_metadata import finalize
from everstep.trainer.own_loop.step.initial_weights import initialize
from everstep.trainer.own_loop.step.shard_state import ShardState
from everstep.trainer.own_loop.step.weights_digest import WeightsDigest
from everstep.trainer.own_loop.weights import chunk_file
from everstep.trainer.own_loop.weights.chunk_file import (
    StateChunk,
    held_chunks,
    read_chunks,
    write_shard,
)
from everstep.trainer.weights.sources import Saved

SHAPE = model_shape(layers=1, hidden=20, experts=3, expert_ffn=8, top_k=2)
MODELS = {
    "groups and experts": SHAPE.measured,
    "heads and blocks": SHAPE.measured.by_heads().by_blocks(4),
}
CHUNK_BYTES = 1500
Tensors = dict[str, torch.Tensor]


@dataclass(frozen=True)
class Cut:
    """How a job divides the state. The `reduced` replicas lack their second rank."""

    tensor: int
    replicas: int
    holders: Holders = ()
    reduced: tuple[int, ...] = ()
    bucket_elements: int = 1

    def layout(self, model: ModelMetadata) -> ParallelLayout:
        layout = full_layout(model.counts, self.tensor, self.replicas)
        for replica in self.reduced:
            layout = vacate(layout, SlotRef(replica, 1))
        return layout

    def states(
        self, model: ModelMetadata, dtype: torch.dtype
    ) -> Iterator[tuple[SlotRef, ShardState]]:
        layout = self.layout(model)
        for ref in layout.slots():
            replica, part = layout.replica(ref.replica), part_of(self.holders, ref.replica)
            cut = {"part": part, "bucket_elements": self.bucket_elements}
            yield ref, ShardState(model.tensors, replica, ref.slot, dtype, CPU, **cut)


WHOLE = Cut(1, 1)
CUTS = {
    "mirrors and a guest": Cut(2, 7, ((0, 4), (1, 5), (2, 6)), (3,), 1000),
    "reduced owners": Cut(3, 4, ((3,), (0,), (2,)), (0, 2, 3)),
    "not sharded": Cut(3, 2, (), (1,)),
}


def whole_tensors(dtype: torch.dtype, by_counters: bool = True) -> Tensors:
    """The initial weights of the model, as a job of one rank has them."""
    ((_, state),) = WHOLE.states(SHAPE.measured, dtype)
    initialize(state, 3, 1.0, 1, by_counters)
    return {p.spec.name: state.shards.tensor(state.master, p) for p in state.shards.placements}


def numbered(dtype: torch.dtype) -> Tensors:
    """Each kind of state of each tensor, with another value in each element."""
    found, end = {}, 0
    for kind in StateKind:
        for spec in SHAPE.measured.tensors:
            begin, end = end, end + prod(spec.shape)
            found[kind.of(spec.name)] = torch.arange(begin, end, dtype=dtype).view(spec.shape)
    return found


def flat_of(state: ShardState, tensors: Tensors, prefix: str = "") -> torch.Tensor:
    """What `state` is to hold of these tensors, found without `LocalShards.blocks`."""
    flat = torch.zeros_like(state.master)
    for each in state.shards.placements:
        local = state.local_part(each.spec, tensors[prefix + each.spec.name]).flatten()
        flat[each.offset : each.stop] = local[each.elements.start : each.elements.stop]
    return flat


def filled(
    model: ModelMetadata, cut: Cut, dtype: torch.dtype
) -> Iterator[tuple[SlotRef, ShardState]]:
    tensors = numbered(dtype)
    for ref, state in cut.states(model, dtype):
        for kind, flat in zip(StateKind, state.persistent, strict=True):
            flat.copy_(flat_of(state, tensors, kind.of("")))
        yield ref, state


def written(cut: Cut, layout: ParallelLayout, ref: SlotRef, state: ShardState) -> list[StateChunk]:
    held = SlotState(state.shards, state.persistent, cut.holders)
    return held.written(layout, ref, frozenset())


def save(location: Path, model: ModelMetadata, cut: Cut) -> Checkpoint:
    layout = cut.layout(model)
    described = manifest(SHAPE, layout)
    folder = join(str(location), described.id.folder)
    for ref, state in filled(model, cut, torch.float32):
        write_shard(join(folder, shard_file(0, ref)), written(cut, layout, ref, state))
    # Sealing raises unless each element is in exactly one region.
    return Checkpoint(str(location), finalize(folder, described))


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_file, "CHUNK_BYTES", CHUNK_BYTES)


@pytest.fixture(params=MODELS)
def model(request: pytest.FixtureRequest) -> ModelMetadata:
    return MODELS[request.param]


@pytest.fixture(params=CUTS)
def cut(request: pytest.FixtureRequest) -> Cut:
    return CUTS[request.param]


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_every_reader_finds_what_was_saved(tmp_path: Path, model: ModelMetadata, cut: Cut) -> None:
    checkpoint, tensors = save(tmp_path, model, cut), numbered(torch.float32)
    assert verify(str(tmp_path), checkpoint.manifest.id) == ()
    by_torch = {name: torch.full_like(each, torch.nan) for name, each in tensors.items()}
    checkpoints.load(by_torch, checkpoint_id=checkpoint.folder, no_dist=True)
    torch.testing.assert_close(by_torch, tensors, rtol=0, atol=0)
    exported = Saved(checkpoint.folder)
    for spec in SHAPE.measured.tensors:
        assert torch.equal(exported.whole(spec, torch.float32), tensors[f"master.{spec.name}"])
    for other in MODELS.values():
        for _, state in Cut(3, 3, ((0,), (2,)), (0, 2), 3000).states(other, torch.float32):
            read_chunks(checkpoint, held_chunks(state.shards, state.persistent))
            for kind, flat in zip(StateKind, state.persistent, strict=True):
                assert torch.equal(flat, flat_of(state, tensors, kind.of("")))


def test_holders_write_about_as_much_and_guests_only_replicated_tensors(
    model: ModelMetadata,
) -> None:
    cut = CUTS["mirrors and a guest"]
    layout, sizes, ends_in_a_row = cut.layout(model), {}, False
    atom_bytes = {spec.name: 4 * spec.atom_elements for spec in model.tensors}
    for ref, state in filled(model, cut, torch.float32):
        chunks = [each for each in written(cut, layout, ref, state) if each.spec.axis]
        sizes[ref] = sum(each.values.nbytes for each in chunks) // len(StateKind)
        for _, spec, box, values in chunks:
            assert values.nbytes <= max(CHUNK_BYTES, atom_bytes[spec.name])
            ends_in_a_row |= (
                spec.atom_dim == 0 and len(spec.shape) == 2 and box.shape[1] < spec.shape[1]
            )
    assert ends_in_a_row and sizes[SlotRef(3, 0)] == 0
    for owner, mirror in cut.holders:
        for slot in range(cut.tensor):
            difference = sizes[SlotRef(owner, slot)] - sizes[SlotRef(mirror, slot)]
            assert abs(difference) <= max(CHUNK_BYTES, *atom_bytes.values())


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_digests_of_shards_and_of_regions_add_up_to_the_whole(
    model: ModelMetadata, cut: Cut, dtype: torch.dtype
) -> None:
    ((_, whole),) = filled(SHAPE.measured, WHOLE, dtype)
    sharded, replicated = WeightsDigest(whole).parts()
    owners, layout = [each[0] for each in cut.holders] or [1], cut.layout(model)
    of_owners = of_chunks = 0
    for ref, state in filled(model, cut, dtype):
        own, of_replicated = WeightsDigest(state).parts()
        assert of_replicated == replicated
        of_owners += own * (ref.replica in owners)
        for kind, spec, box, values in written(cut, layout, ref, state):
            of_chunks += box_digest(spec.name, box, values) if kind is StateKind.MASTER else 0
    assert (of_owners % 2**64, of_chunks % 2**64) == (sharded, (sharded + replicated) % 2**64)


@pytest.mark.parametrize("by_counters", [True, False])
def test_a_shard_begins_with_its_part_of_the_initial_weights(
    model: ModelMetadata, cut: Cut, by_counters: bool
) -> None:
    tensors = whole_tensors(torch.float32, by_counters)
    for _, state in cut.states(model, torch.float32):
        initialize(state, 3, 1.0, 1, by_counters)
        assert torch.equal(state.master, flat_of(state, tensors))
