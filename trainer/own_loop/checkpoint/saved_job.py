"""The contents of a job's checkpoints, derived from its configuration and layout."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import NamedTuple

import torch
from msgspec import UNSET

from everstep.elastic.checkpoint.manifest import (
    FORMAT,
    GENERAL_FORMAT,
    OVERFLOWS_FORMAT,
    PLAIN_FORMAT,
    Manifest,
    StateKind,
    saved_tensors,
    shard_file,
)
from everstep.elastic.protocol.messages import Finalize
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.roles import Holders
from everstep.ntp.layout.stages import copied_names, stage_chunks
from everstep.ntp.uneven.layout.checkpoint_shards import checkpoint_shard
from everstep.ntp.uneven.model.local_shards import LocalShards, StateBlock
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.checkpoint.staging import CheckpointShard
from everstep.trainer.own_loop.model.metadata import model_metadata, sharded
from everstep.trainer.own_loop.model.resume_invariants import settings_digest, stored_settings
from everstep.trainer.own_loop.weights.chunk_file import StateChunk, as_saved, of_each_kind

PLAIN_SCALE_FIELDS = 3
"""The number of fields in a saved loss scale before checkpoint format 4."""


class SlotState(NamedTuple):
    """A TP rank's master weights and Adam moments, stored in the flat tensors `persistent`.

    `shards` says where each parameter lies in these tensors. With the distributed optimizer,
    `holders` lists the replicas that hold each optimizer shard. If the weights belong to experts,
    `ep_group` has the layout of the expert-parallel groups and this rank's position in that layout.
    """

    shards: LocalShards
    persistent: Sequence[torch.Tensor]
    holders: Holders = ()
    ep_group: tuple[ParallelLayout, SlotRef] | None = None

    def written(
        self, layout: ParallelLayout, slot: SlotRef, copies: frozenset[str]
    ) -> list[StateChunk]:
        """Return the tensor chunks that the TP rank `slot` writes to a checkpoint.

        The tied weights in `copies` are skipped, because an earlier pipeline stage writes them.
        """
        part, flat = self.shards.part, self.persistent[0]
        specs = [placement.spec for placement in self.shards.placements]
        everywhere = [spec for spec in specs if part is None or spec.axis is None]
        boxes = checkpoint_shard(everywhere, *(self.ep_group or (layout, slot)))
        blocks = [block for block in self.shards.blocks(flat) if block.spec.name not in copies]
        common = (
            StateBlock(spec, box, values[box.slices_in(held)])
            for spec, held, values in blocks
            for box in map(held.common, boxes.get(spec.name, ()))
            if box.size
        )
        own = list(as_saved(common, is_bounded=True))
        shard = list(as_saved((b for b in blocks if b.spec.name not in boxes), is_bounded=True))
        if part is not None and shard:
            # The owner and its mirrors have one layout, so all of them divide the same list.
            writers = self.holders[part.number]
            turn, ends = writers.index(slot.replica), list(accumulate(b.box.size for b in shard))
            for block, end in zip(shard, ends, strict=True):
                if (end - block.box.size // 2 - 1) * len(writers) // ends[-1] == turn:
                    own.append(block)
        return of_each_kind(own, self.shards, self.persistent)


@dataclass(frozen=True, slots=True)
class SavedJob:
    """The job settings and data fingerprints that are recorded in a job's checkpoints.

    `corpus` is the fingerprint of the training data. `sources` has the fingerprints of the data of
    all training stages, by path.
    """

    config: RunConfig
    corpus: str
    sources: Mapping[str, str] = field(default_factory=dict)

    @property
    def fits_plain_format(self) -> bool:
        """Whether the job's checkpoints can be written in version 2 of everstep's format.

        Readers of that version expect a standard GPT, and chunks that contain whole KV groups and
        experts. A job that splits those across ranks, or uses the distributed optimizer, may write
        smaller chunks.
        """
        config = self.config
        is_split = any(spec.pieces > 1 for spec in sharded(config).tensors)
        return config.model.is_plain and not is_split and not config.train.shard_optimizer

    def shard_of(
        self, layout: ParallelLayout, place: Coordinate, states: Sequence[SlotState]
    ) -> tuple[CheckpointShard, tuple[StateChunk, ...]]:
        """Return the description of a rank's checkpoint shard, and the tensor chunks to write.

        `place` is the rank's position in `layout`. The chunks are views of the tensors in `states`.
        """
        model, parallel = model_metadata(self.config), self.config.parallel
        model_chunks = stage_chunks(
            model.layers, parallel.pipeline, place.stage, parallel.virtual_pipeline
        )
        copies = copied_names(model, model_chunks)
        slot = place.slot_ref
        found = [chunk for state in states for chunk in state.written(layout, slot, copies)]
        chunks = tuple(chunk for kind in StateKind for chunk in found if chunk.kind is kind)
        written = CheckpointShard(
            file=shard_file(place.stage, slot),
            dtype=states[0].persistent[0].dtype,
            chunks=tuple((r.spec, r.box) for r in chunks if r.kind is StateKind.MASTER),
        )
        return written, chunks

    def manifest(
        self,
        layout: ParallelLayout,
        finalize: Finalize,
        loss_scale: tuple[int | float, ...] | None = None,
    ) -> Manifest:
        """Return the manifest of a checkpoint saved at `layout`, without its list of files."""
        config, parallel = self.config, self.config.parallel
        settings = stored_settings(config, self.corpus, self.sources)
        is_plain = self.fits_plain_format and finalize.next_sample is None
        oldest = PLAIN_FORMAT if is_plain else GENERAL_FORMAT
        counts_overflows = loss_scale is not None and len(loss_scale) > PLAIN_SCALE_FIELDS
        oldest = OVERFLOWS_FORMAT if counts_overflows else oldest
        return Manifest(
            format=FORMAT if model_metadata(config).frozen_parameters else oldest,
            job=config.job,
            step=finalize.checkpoint.step,
            generation=finalize.checkpoint.generation,
            settings=settings,
            settings_digest=settings_digest(settings),
            layout=layout,
            stages=parallel.pipeline,
            chunks=parallel.virtual_pipeline,
            tensors=saved_tensors(
                model_metadata(config),
                parallel.pipeline,
                parallel.virtual_pipeline,
                parallel.sequence_parallel,
            ),
            weights_digest=f"{finalize.weights_digest:016x}",
            loss_scale=loss_scale,
            left_out=finalize.left_out,
            pending_rerun=finalize.pending_rerun,
            next_sample=UNSET if finalize.next_sample is None else finalize.next_sample,
        )
