"""Checkpoints of numbered state: each element of each tensor has a value of its own."""

from __future__ import annotations

from collections.abc import Iterator
from math import prod
from pathlib import Path

import torch

from benchmarks.lib.shapes import ModelShape, tensor_specs
from everstep.elastic.checkpoint.folder import Checkpoint, join
from everstep.elastic.checkpoint.manifest import Manifest, StateKind, saved_tensors, shard_file
from everstep.ntp.layout.atoms import TensorSpec
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef
from everstep.ntp.layout.stages import copied_names, stage_chunks, stage_specs
from everstep.trainer.own_loop.checkpoint.saved_job import SlotState
from everstep.trainer.own_loop.checkpoint.torch_metadata import finalize
from everstep.trainer.own_loop.step.shard_state import ShardState
from everstep.trainer.own_loop.weights.chunk_file import write_shard

CPU = torch.device("cpu")


def numbered(shape: ModelShape, kind: StateKind, spec: TensorSpec) -> torch.Tensor:
    """The global tensor of one kind of state of a parameter, in its split shape."""
    names = [each.name for each in tensor_specs(shape)]
    first = (len(names) * list(StateKind).index(kind) + names.index(spec.name)) * 10_000
    return torch.arange(first, first + prod(spec.shape), dtype=torch.float64).view(spec.shape)


def slots(
    shape: ModelShape, layout: ParallelLayout, stages: int, chunks: int
) -> Iterator[tuple[int, SlotRef, ShardState, frozenset[str]]]:
    """Every slot of a job, with empty state and the names that an earlier stage saves."""
    for stage in range(stages):
        parts = stage_chunks(shape.layers, stages, stage, chunks)
        specs = stage_specs(shape.measured, parts, sequence_parallel=False)
        for ref in layout.slots():
            replica = layout.replica(ref.replica)
            state = ShardState(specs, replica, ref.slot, torch.float64, CPU)
            yield stage, ref, state, copied_names(shape.measured, parts)


def manifest(
    shape: ModelShape, layout: ParallelLayout, stages: int = 1, chunks: int = 1, step: int = 9
) -> Manifest:
    return Manifest(
        job="job",
        step=step,
        generation=2,
        settings={"seed": 1},
        settings_digest="digest",
        layout=layout,
        stages=stages,
        chunks=chunks,
        tensors=saved_tensors(shape.measured, stages, chunks, sequence_parallel=False),
    )


def save(
    location: Path | str,
    shape: ModelShape,
    layout: ParallelLayout,
    stages: int = 1,
    chunks: int = 1,
    step: int = 9,
) -> Checkpoint:
    """Write a checkpoint of numbered state, as the slots of a job would. Other steps than 9 have
    other values."""
    written = manifest(shape, layout, stages, chunks, step)
    folder = join(str(location), written.id.folder)
    for stage, ref, state, copied in slots(shape, layout, stages, chunks):
        for kind, flat in zip(StateKind, state.persistent, strict=True):
            for placement in state.shards.placements:
                part = state.local_part(placement.spec, numbered(shape, kind, placement.spec))
                state.shards.tensor(flat, placement).copy_(part + (step - 9))
        held = SlotState(state.shards, state.persistent)
        write_shard(join(folder, shard_file(stage, ref)), held.written(layout, ref, copied))
    return Checkpoint(str(location), finalize(folder, written))
