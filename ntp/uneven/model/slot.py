"""The state that the modules of one slot (TP rank) share, and support for auxiliary losses."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from everstep.ntp.layout.atoms import QUERY_HEAD, Axis
from everstep.ntp.layout.geometry import ShardMap
from everstep.ntp.layout.ranges import Range
from everstep.ntp.uneven.model.context_parallel import ContextParallel
from everstep.ntp.uneven.model.dispatch import Dispatch
from everstep.ntp.uneven.model.sequences import Sequences


@dataclass(slots=True)
class Slot:
    """The shard ranges, process group and current microbatch of one TP rank, for its modules."""

    owned: Mapping[Axis, Sequence[Range]]
    """The sharding units (atoms) that this TP rank owns on each axis, in storage order."""
    group: Any
    """The TP group, with one rank per active TP slot of the pipeline stage, in slot order. It must
    be a StableGroup if the model has experts."""
    length: int | None = None
    """The sequence position at which padding starts in the running microbatches."""
    loss_scale: float = 1.0
    """The factor on the loss of the running microbatch. It is 0 for a dummy microbatch."""
    all_heads: Sequence[Range] = ()
    """The query heads of all TP ranks, if attention is sharded by query head."""
    blocks: int = 1
    """The number of sharding units (atoms) per expert."""
    context: ContextParallel | None = None
    """The communication within the context-parallel group, if the job has such groups."""
    dispatch: Dispatch | None = None
    """The token dispatcher, if an expert-parallel group owns the experts."""
    sequences: Sequences = field(default_factory=Sequences)
    """The microbatch whose forward pass is running or being recomputed."""

    @classmethod
    def of(cls, shards: ShardMap, slot: int, group: Any) -> Slot:
        """Build TP rank number `slot` of a replica from the replica's shard map."""
        heads = [run for other in range(shards.tp_base) for run in shards.owned(QUERY_HEAD, other)]
        return cls(
            {on_axis.axis: on_axis.owned[slot] for on_axis in shards.axes}, group, all_heads=heads
        )

    def atoms(self, axis: Axis) -> int:
        """Return the number of sharding units (atoms) that this TP rank owns on `axis`."""
        return sum(map(len, self.owned[axis]))

    def with_loss(self, values: Tensor, loss: Tensor) -> Tensor:
        """Attach an auxiliary `loss` to `values`, so that backward through them includes it.

        `loss` is a sum over tokens, and is not part of the reported loss.
        """
        joined: Tensor = _WithLoss.apply(values, loss, self.loss_scale)
        return joined


class _WithLoss(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, values: Tensor, loss: Tensor, scale: float) -> Tensor:
        ctx.gradient = torch.full_like(loss, scale)
        return values

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, Tensor, None]:
        return grad_outputs[0], ctx.gradient, None
