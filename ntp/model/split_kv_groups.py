"""Attention whose slots own query heads, so that a KV group may lie on several of them.

The rows of a group in the projection to queries, keys and values are cut into equal pieces, one for
each atom, wherever queries end and keys begin. So every weight has one owner, as on any other axis,
and sync, norms, digests and optimizer know nothing of this. Each slot computes its rows. What they
give for the groups that are cut is put together by an all-reduce, of which a slot takes its own
queries and the group's keys and values; in backward the same all-reduce sums the gradients of
these. Whole groups do not travel: at TP7 with eight groups, one does.

Kernels expect groups of one size. A slot with 8 heads of one group and 2 of another gives them five
groups of 2, of which four have the same keys and values.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from math import gcd
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from everstep.ntp.layout.atoms import QUERY_HEAD
from everstep.ntp.layout.ranges import Range, runs_of
from everstep.ntp.model.slot import Slot

Run = tuple[int, Range]
"""A KV group, and some of its atoms, counted within it."""


@dataclass(frozen=True, slots=True)
class SplitKvGroups:
    """The `runs` of a slot, in storage order. A group has `pieces` atoms of `heads` heads each, and
    those that are `cut` are whole on no slot of the tensor-parallel `group`."""

    runs: tuple[Run, ...]
    cut: tuple[int, ...]
    pieces: int
    heads: int
    group: Any

    @classmethod
    def of(cls, config: Any, slot: Slot) -> SplitKvGroups:
        """Those of a slot that owns query heads; `config` is that of the whole model."""
        atoms = sum(map(len, slot.all_heads))
        pieces = atoms // config.num_query_groups
        cut = sorted({group for group, run in runs_of(slot.all_heads, pieces) if len(run) < pieces})
        own = tuple(runs_of(slot.owned[QUERY_HEAD], pieces))
        return cls(own, tuple(cut), pieces, config.num_attention_heads // atoms, slot.group)

    @property
    def atoms(self) -> int:
        """How many the slot owns."""
        return sum(len(run) for _, run in self.runs)

    @property
    def together(self) -> int:
        """The atoms of what the slot's attention takes for a group."""
        return gcd(*(len(run) for _, run in self.runs))

    @property
    def fields(self) -> dict[str, int]:
        """Those of the slot's configuration."""
        total = self.atoms * self.group.size()
        return {
            "num_attention_heads": total * self.heads,
            "num_query_groups": total // self.together,
        }

    def projection(self, spec: Any, inputs: int, outputs: int, **options: Any) -> nn.Module:
        """Build `linear_qkv` with the slot's rows; it gives the `outputs` that are asked for."""
        from megatron.core.transformer.spec_utils import ModuleSpec, build_module

        degree, shared = self.group.size(), 2 * options["config"].kv_channels
        queries = outputs // degree // (self.atoms // self.together) - shared
        rows = (queries // self.together * self.pieces + shared) // self.pieces
        build = partial(build_module, spec) if isinstance(spec, ModuleSpec) else spec
        linear: nn.Module = build(inputs, rows * self.atoms * degree, **options)
        if self.cut:
            linear.register_forward_hook(lambda _, _in, out: (self._own(out[0], shared), out[1]))
        return linear

    def _own(self, computed: Tensor, shared: int) -> Tensor:
        """From ``[sequence, batch, rows]`` of the slot's atoms to queries, keys and values of its
        heads. `shared`: the channels of a group's keys and values."""
        rows = computed.shape[-1] // self.atoms
        computed, pool = _Pooled.apply(computed, self)
        parts = computed.split([len(run) * rows for _, run in self.runs], dim=-1)
        found = []
        for (group, run), part in zip(self.runs, parts, strict=True):
            whole = pool[:, :, self.cut.index(group)].flatten(2) if group in self.cut else part
            count, channels = len(run) // self.together, self.heads * shared // 2
            # Where attention has a gate, that follows the queries and is cut like them.
            queries = whole[..., :-shared].unflatten(-1, (-1, self.pieces, channels))
            mine = queries[:, :, :, run.start : run.stop].flatten(3).unflatten(-1, (count, -1))
            keys_and_values = whole[:, :, None, -shared:].expand(-1, -1, count, -1)
            found.append(torch.cat([*mine.unbind(2), keys_and_values], dim=-1).flatten(2))
        return torch.cat(found, dim=-1)

    def places(self, computed: Tensor, pool: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Each run of a cut group, as a view of the slot's rows and of the `pool` of all such
        groups, ``[sequence, batch, groups, pieces, rows]``."""
        parts = computed.unflatten(-1, (self.atoms, -1)).split([len(r) for _, r in self.runs], 2)
        for (group, run), part in zip(self.runs, parts, strict=True):
            if group in self.cut:
                yield part, pool[:, :, self.cut.index(group), run.start : run.stop]


class _Pooled(torch.autograd.Function):
    """A slot's rows, and the groups that are cut. The rows pass through, so that backward comes
    here also on a slot that has nothing of such a group."""

    @staticmethod
    def forward(ctx: Any, computed: Tensor, own: SplitKvGroups) -> tuple[Tensor, Tensor]:
        ctx.own, rows = own, computed.shape[-1] // own.atoms
        pool = computed.new_zeros(*computed.shape[:2], len(own.cut), own.pieces, rows)
        for mine, pooled in own.places(computed, pool):
            pooled.copy_(mine)
        dist.all_reduce(pool, group=own.group)
        return computed, pool

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, None]:
        computed, pool = (e.clone(memory_format=torch.contiguous_format) for e in grad_outputs)
        dist.all_reduce(pool, group=ctx.own.group)
        for mine, pooled in ctx.own.places(computed, pool):
            mine.copy_(pooled)
        return computed, None
