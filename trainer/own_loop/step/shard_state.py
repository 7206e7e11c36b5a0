"""The state of one TP rank that must survive a failure: master parameters and Adam's two moments.

There is no other state, because the learning rate, the data and the initial values are functions of
the seed and the step. The state has the optimizer's precision, float32 or float64, and lives in
flat tensors that resharding can fill and replace. `trainer.own_loop.step.optim` connects it with
the model.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from everstep.ntp.layout.atoms import TensorSpec
from everstep.ntp.layout.geometry import ReplicaLayout
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.layout.ranges import runs_of
from everstep.ntp.uneven.model.local_shards import LocalShards, StateBlock
from everstep.ntp.uneven.reshard.layout_change import FlatState


def state_dtype(model_dtype: torch.dtype) -> torch.dtype:
    """Return the optimizer's dtype for a model that computes in `model_dtype`."""
    return torch.float64 if model_dtype is torch.float64 else torch.float32


class ShardState:
    """One TP rank's master parameters and Adam moments, as three flat tensors.

    `persistent` has these tensors, and defaults to zeros. It may be empty until resharding fills
    it. `shards.kinds` says where each model tensor lies in each flat tensor.

    `copies` names the tied tensors that are omitted from norms and checksums here, because another
    pipeline stage includes them. If `part` is set, this state is one shard of the distributed
    optimizer.
    """

    def __init__(
        self,
        specs: Sequence[TensorSpec],
        layout: ReplicaLayout,
        slot: int,
        dtype: torch.dtype,
        device: torch.device,
        copies: frozenset[str] = frozenset(),
        persistent: Sequence[torch.Tensor] | None = None,
        part: OptimizerShard | None = None,
        bucket_elements: int = 1 << 20,
    ) -> None:
        self.specs, self.layout, self.slot, self.copies = specs, layout, slot, copies
        self.part, self.bucket_elements = part, bucket_elements
        self.shards = LocalShards(specs, layout.shards, slot, part, bucket_elements)
        if persistent is None:
            sizes = (kind.total for kind in self.shards.kinds)
            persistent = [torch.zeros(n, dtype=state_dtype(dtype), device=device) for n in sizes]
        self.persistent = list(persistent)

    @property
    def master(self) -> torch.Tensor:
        """The master parameters."""
        return self.persistent[0]

    @property
    def blocks(self) -> list[list[StateBlock]]:
        """Views of the tensor slices in each flat buffer: master parameters and Adam moments."""
        return [shards.blocks(flat) for shards, flat in self.kinds]

    @property
    def kinds(self) -> list[tuple[LocalShards, torch.Tensor]]:
        """The flat buffers of the master parameters and Adam moments, each with its layout."""
        return list(zip(self.shards.kinds, self.persistent, strict=False))

    @property
    def flat(self) -> FlatState:
        """The layout of this rank's flat buffers, and the buffers of weights and Adam moments."""
        return self.shards, self.persistent

    def local_part(self, spec: TensorSpec, whole: torch.Tensor) -> torch.Tensor:
        """Extract this TP rank's shard from an unsharded checkpoint tensor.

        The shard's elements are in the order in which this rank stores them.
        """
        if spec.axis is None:
            return whole
        dim = spec.atom_dim
        if spec.pieces > 1:
            cut = whole.view(spec.saved.shape).unflatten(spec.cut_dim, (spec.pieces, -1))
            parts = [
                cut.narrow(dim, index, 1)
                .narrow(spec.cut_dim, run.start, len(run))
                .movedim(spec.cut_dim, dim + 1)
                .flatten(dim, dim + 1)
                for index, run in runs_of(self.shards.atoms(spec), spec.pieces)
            ]
        else:
            parts = [whole.narrow(dim, run.start, len(run)) for run in self.shards.atoms(spec)]
        return torch.cat(parts, dim) if parts else whole.new_empty(spec.local_shape(0))
