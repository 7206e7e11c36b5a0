"""Locates a rank's weights and gradients in the unsharded model.

Megatron's sharded state dict gives the location of each parameter, and Megatron's DDP gives the
elements that this rank reduces and updates. This works alike for replicas at full TP and for
reduced-TP guest replicas.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from everstep.ntp.layout.boxes import Box, boxes_of
from everstep.ntp.padded.guest_link import Held
from everstep.ntp.padded.guest_routes import Block
from everstep.trainer.base.errors import GuestUnfit
from everstep.trainer.features.reduced_tp.guest_model import fp8
from everstep.trainer.features.snapshots.shards.snapshot_layout import divide


class _Rows(NamedTuple):
    """A range of rows in this rank's shard of a parameter.

    `first` is the range's first row within the shard, and `block` is the range's location in the
    unsharded tensor.
    """

    first: int
    block: Block


@dataclass(frozen=True, slots=True)
class _Shard:
    """The part of a parameter for which this rank holds the reduced gradient.

    `copies` is the number of data-parallel ranks that hold the same `elements`, and `copy` is this
    rank's index among them. `is_main` is true if no lower tensor-parallel rank has the same
    elements, and no earlier stage on the same link. If there is a `master`, it has the values to
    send for the `elements`.
    """

    parameter: nn.Parameter
    rows: list[_Rows]
    elements: range
    copy: int
    copies: int
    is_main: bool
    master: Tensor | None

    @property
    def is_staged(self) -> bool:
        """Whether the weights are converted to the model's dtype in each step, to be sent."""
        is_converted = self.master is not None or fp8.is_quantized(self.parameter)
        return self.parameter.requires_grad and is_converted

    def held(self, elements: range, of_gradient: bool) -> Iterator[Held]:
        values = self._values(of_gradient).detach()
        row = values[0].numel()
        for first, block in self.rows:
            whole = Box((0,) * values.ndim, block.box.shape)
            within = range(elements.start - first * row, elements.stop - first * row)
            for box in boxes_of(block.box.shape, within):
                name = f"{block.name} {values.dtype}"
                part = block._replace(name=name, box=box.moved(block.box.start))
                yield Held(part, values[first:][box.slices_in(whole)])

    def _values(self, of_gradient: bool) -> Any:
        parameter: Any = self.parameter
        if of_gradient:
            return parameter.main_grad
        if self.is_staged:
            return fp8.staging_area(parameter)
        return parameter.dequantize() if fp8.is_quantized(parameter) else parameter


class Shards:
    """This rank's shards of the `model`, for transfers between full-TP and reduced-TP replicas.

    A guest has `key_copies` copies of each KV group. If the link `spans_stages`,
    the first copy of a tied embedding is sent to all copies. Otherwise each goes to its like.
    """

    def __init__(self, model: Sequence[Any], key_copies: int = 1, *, spans_stages: bool) -> None:
        self._shards = [it for chunk in model for it in _shards(chunk, key_copies, spans_stages)]
        sent = (shard for shard in self._shards if shard.is_main and shard.elements)
        self._staged = [(it, fp8.staging_area(it.parameter)) for it in sent if it.is_staged]

    @torch.no_grad()
    def stage(self) -> None:
        """Update the slices that `given` has returned for staged weights. Call it between steps.

        This rank's optimizer shard is current even before Megatron has gathered the others.
        """
        for shard, area in self._staged:
            if shard.master is None:
                area.copy_(shard.parameter.dequantize())
            else:
                area.view(-1)[shard.elements.start : shard.elements.stop].copy_(shard.master)

    def taken(self, *, trained: bool = True, of_gradient: bool = False) -> list[Held]:
        """Return the slices of the `trained` or the frozen parameters that this rank receives."""
        shards = (shard for shard in self._shards if shard.parameter.requires_grad == trained)
        return [held for shard in shards for held in shard.held(shard.elements, of_gradient)]

    def given(self, *, trained: bool = True, of_gradient: bool = False) -> list[Held]:
        """Return the slices of weights or gradients that this rank sends to another replica.

        If several data-parallel ranks hold the same elements, each sends a different part of them.
        """
        alike: defaultdict[tuple[bool, int, int], list[_Shard]] = defaultdict(list)
        for shard in self._shards:
            if shard.is_main and shard.parameter.requires_grad == trained:
                alike[_is_expert(shard.parameter), shard.copy, shard.copies].append(shard)
        found: list[Held] = []
        for (_, copy, copies), shards in alike.items():
            ranges = divide([len(shard.elements) for shard in shards], copy, copies)
            for shard, own in zip(shards, ranges, strict=True):
                if own:
                    found += shard.held(shard.elements[own.start : own.stop], of_gradient)
        return found


def _shards(chunk: Any, key_copies: int, spans_stages: bool) -> Iterator[_Shard]:
    from megatron.core import parallel_state
    from megatron.core.utils import unwrap_model

    dense = parallel_state.get_data_parallel_group(with_context_parallel=True)
    model = unwrap_model(chunk)
    reduced = dict(_optimizer_shards(chunk))
    # With this, each layer, expert and half of a gated MLP is a tensor of its own.
    metadata = {"singleton_local_shards": True, "dp_cp_group": dense}
    try:
        entries = model.sharded_state_dict(metadata=metadata).values()
    except AssertionError as error:
        # Megatron refuses tied embeddings with multi-token prediction in a pipeline's last stage.
        raise GuestUnfit("Megatron's sharded_state_dict rejects this model") from error
    saved = {
        _address(entry.data): entry
        for entry in entries
        if isinstance(getattr(entry, "data", None), Tensor)
    }
    for name, parameter in model.named_parameters():
        entry = saved.get(_address(parameter))
        if entry is None or entry.data.shape != parameter.shape or not parameter.ndim:
            raise GuestUnfit(f"the model's sharded_state_dict does not say how {name} is sharded")
        is_tied_copy, is_tensor_copy = map(bool, entry.replica_id[:2])
        rows = list(_saved_rows("tied " if is_tied_copy and not spans_stages else "", entry))
        if key_copies > 1 and name.endswith(("linear_qkv.weight", "linear_qkv.bias")):
            rows = list(_copied_groups(rows[0].block, model.config, key_copies))
        group = parallel_state.get_expert_data_parallel_group() if _is_expert(parameter) else dense
        elements, parts = reduced.get(parameter, (range(parameter.numel()), 1))
        copy = group.rank() // parts
        copies = group.size() // parts
        is_main = not (is_tensor_copy or (is_tied_copy and spans_stages))
        master = fp8.master_shard(parameter, chunk.ddp_config)
        yield _Shard(parameter, rows, elements, copy, copies, is_main, master)


def _address(weight: Tensor) -> int:
    """Identify a weight. An FP8 tensor only wraps its data, and has no pointer of its own."""
    return id(weight) if fp8.is_quantized(weight) else weight.data_ptr()


def _optimizer_shards(chunk: Any) -> Iterator[tuple[Tensor, tuple[range, int]]]:
    """Yield each parameter with this rank's elements of it, and the number of ranks that shard it.

    Yields nothing without the distributed optimizer.
    """
    if not chunk.ddp_config.use_distributed_optimizer:
        return
    for buffer in (*chunk.buffers, *chunk.expert_parallel_buffers):
        group = buffer.data_parallel_group
        for parameter, (start, _, number) in buffer.param_index_map.items():
            bucket = buffer.buckets[number]
            size = bucket.grad_data.numel() // group.size()
            first = bucket.offset + group.rank() * size - start
            own = range(max(first, 0), max(min(first + size, parameter.numel()), 0))
            yield parameter, (own, group.size())


def _saved_rows(prefix: str, entry: Any) -> Iterator[_Rows]:
    first = 0
    for part in entry.build() if hasattr(entry, "build") else [entry]:
        outer = part.prepend_axis_num
        name = f"{prefix}{part.key} {list(part.global_offset[:outer]) or ''}".rstrip()
        box = Box(tuple(part.global_offset[outer:]), tuple(part.local_shape))
        yield _Rows(first, Block(name, box, tuple(part.global_shape[outer:])))
        first += box.shape[0]


def _copied_groups(block: Block, config: Any, copies: int) -> Iterator[_Rows]:
    """Map the rows of a reduced-TP replica's QKV projection to their rows at full TP.

    A query group has its queries, then as many gates if attention is gated, then a key and a value.
    """
    queries = config.num_attention_heads // config.num_query_groups * config.kv_channels
    kinds = 1 + bool(config.attention_output_gate)
    shared = 2 * config.kv_channels
    here = kinds * queries + shared
    there = kinds * queries * copies + shared
    (start, *at), (rows, *row) = block.box
    for first in range(0, rows, here):
        group, copy = divmod((start + first) // here, copies)
        for kind in range(kinds):
            box = Box((group * there + (kind * copies + copy) * queries, *at), (queries, *row))
            yield _Rows(first + kind * queries, block._replace(box=box))
        box = Box(((group + 1) * there - shared, *at), (shared, *row))
        yield _Rows(first + here - shared, block._replace(box=box, is_duplicate=copy > 0))


def _is_expert(parameter: Tensor) -> bool:
    return not getattr(parameter, "allreduce", True)
