"""What the modules of one slot know beyond their sizes, and losses beside that of the tokens."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from everstep.ntp.layout.atoms import QUERY_HEAD, Axis
from everstep.ntp.layout.geometry import ShardMap
from everstep.ntp.layout.ranges import Range
from everstep.ntp.model.context_parallel import ContextParallel
from everstep.ntp.model.dispatch import Dispatch
from everstep.ntp.model.sequences import Sequences


@dataclass(slots=True)
class Slot:
    """The atoms that a slot owns, in storage order, and its `group`: one rank per active slot of
    the stage, in slot order; a StableGroup where there are experts.

    In the passes under way, positions from `length` on are padding, and gradients are those of the
    loss times `loss_scale`, which is 0 for a filler. `all_heads` are the query heads of all slots,
    where these are atoms. An expert has so many `blocks`. In a team, the plan gives it a `context`
    and a `dispatch`. `sequences` are those of the microbatch whose forward pass runs, or is
    recomputed.
    """

    owned: Mapping[Axis, Sequence[Range]]
    group: Any
    length: int | None = None
    loss_scale: float = 1.0
    all_heads: Sequence[Range] = ()
    blocks: int = 1
    context: ContextParallel | None = None
    dispatch: Dispatch | None = None
    sequences: Sequences = field(default_factory=Sequences)

    @classmethod
    def of(cls, shards: ShardMap, slot: int, group: Any) -> Slot:
        """A slot of a replica."""
        heads = [run for each in range(shards.tp_base) for run in shards.owned(QUERY_HEAD, each)]
        return cls({each.axis: each.owned[slot] for each in shards.axes}, group, all_heads=heads)

    def atoms(self, axis: Axis) -> int:
        """How many it owns."""
        return sum(map(len, self.owned[axis]))

    def with_loss(self, values: Tensor, loss: Tensor) -> Tensor:
        """`values`; backward through them also takes the gradient of `loss`, a sum over tokens,
        which is not part of the loss that is reported."""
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
