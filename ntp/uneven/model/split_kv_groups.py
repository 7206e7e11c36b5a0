"""Attention that is sharded by query head, so that a KV group may span several TP slots.

A group's rows in the QKV projection are split into equal parts, one per sharding unit (atom),
regardless of where queries end and keys begin. Every weight therefore has one owner, as on any
other axis, and gradient synchronization, norms, digests and the optimizer need no special case.
Each slot computes its own rows. An all-reduce assembles the outputs of the split groups, from which
a slot takes its own queries and the group's keys and values. In the backward pass, the same
all-reduce sums their gradients. Unsplit groups are not communicated: at TP7 with eight groups, only
one group is.

Attention kernels expect groups of equal size. A slot with 8 heads of one group and 2 of another
passes them five groups of 2 heads, four of which have the same keys and values.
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
from everstep.ntp.uneven.model.slot import Slot

Run = tuple[int, Range]
"""A KV group, and a range of its sharding units (atoms), counted within the group."""


@dataclass(frozen=True, slots=True)
class SplitKvGroups:
    """One TP rank's part of the KV groups, when attention is sharded by query head."""

    runs: tuple[Run, ...]
    """This TP rank's sharding units (atoms) by KV group, in storage order."""
    cut: tuple[int, ...]
    """The KV groups that are split across ranks of the TP `group`, so no rank has them whole."""
    pieces: int
    """The number of sharding units (atoms) per KV group."""
    heads: int
    """The number of query heads per sharding unit (atom)."""
    group: Any

    @classmethod
    def of(cls, config: Any, slot: Slot) -> SplitKvGroups:
        """Work out which parts of which KV groups the TP rank `slot` owns.

        `config` is the unsharded configuration.
        """
        atoms = sum(map(len, slot.all_heads))
        pieces = atoms // config.num_query_groups
        cut = sorted({group for group, run in runs_of(slot.all_heads, pieces) if len(run) < pieces})
        own = tuple(runs_of(slot.owned[QUERY_HEAD], pieces))
        return cls(own, tuple(cut), pieces, config.num_attention_heads // atoms, slot.group)

    @property
    def atoms(self) -> int:
        """The number of sharding units (atoms) of query heads that this TP rank owns."""
        return sum(len(run) for _, run in self.runs)

    @property
    def together(self) -> int:
        """The size of the equal query groups that this rank passes to the attention kernel.

        The size is counted in sharding units, each of which has `heads` query heads.
        """
        return gcd(*(len(run) for _, run in self.runs))

    @property
    def fields(self) -> dict[str, int]:
        """The config values with which megatron-core builds exactly this TP rank's heads."""
        total = self.atoms * self.group.size()
        return {
            "num_attention_heads": total * self.heads,
            "num_query_groups": total // self.together,
        }

    def projection(self, spec: Any, inputs: int, outputs: int, **options: Any) -> nn.Module:
        """Build this rank's shard of `linear_qkv`, for KV groups that may span several TP ranks.

        The layer holds only this rank's rows of the weight. A forward hook fetches missing queries,
        keys and values from other ranks, so the output has the width that the attention module
        expects.
        """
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
        """Turn this rank's rows of the QKV output into its heads' queries, keys and values.

        `computed` is ``[sequence, batch, rows]``. `shared` is the combined width of one KV group's
        key and value.
        """
        rows = computed.shape[-1] // self.atoms
        computed, pool = _Pooled.apply(computed, self)
        parts = computed.split([len(run) * rows for _, run in self.runs], dim=-1)
        found = []
        for (group, run), part in zip(self.runs, parts, strict=True):
            whole = pool[:, :, self.cut.index(group)].flatten(2) if group in self.cut else part
            count, channels = len(run) // self.together, self.heads * shared // 2
            # If attention has an output gate, it follows the queries and is split like them.
            queries = whole[..., :-shared].unflatten(-1, (-1, self.pieces, channels))
            mine = queries[:, :, :, run.start : run.stop].flatten(3).unflatten(-1, (count, -1))
            keys_and_values = whole[:, :, None, -shared:].expand(-1, -1, count, -1)
            found.append(torch.cat([*mine.unbind(2), keys_and_values], dim=-1).flatten(2))
        return torch.cat(found, dim=-1)

    def places(self, computed: Tensor, pool: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield a pair of views for each KV group that this rank shares with other TP ranks.

        One view is this rank's part of the group in its QKV output, `computed`. The other is the
        same part in `pool`, the buffer that the TP ranks all-reduce to gather whole KV groups. The
        shape of `pool` is ``[sequence, batch, shared KV groups, parts per group, features per
        part]``.
        """
        parts = computed.unflatten(-1, (self.atoms, -1)).split([len(r) for _, r in self.runs], 2)
        for (group, run), part in zip(self.runs, parts, strict=True):
            if group in self.cut:
                yield part, pool[:, :, self.cut.index(group), run.start : run.stop]


class _Pooled(torch.autograd.Function):
    """The all-reduce that gathers the QKV outputs of KV groups that span several TP ranks.

    It returns its input unchanged, and the gathered groups. Returning the input makes every rank
    run the backward all-reduce, even a rank that uses none of the gathered groups.
    """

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
