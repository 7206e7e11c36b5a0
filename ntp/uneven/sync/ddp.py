"""A wrapper of megatron-core's DistributedDataParallel (DDP) for one bucket of a TP rank's tensors.

DDP owns the bucket's parameter and gradient buffers, accumulates gradients in them, and decides
when to reduce-scatter and all-gather each shard. It calls those collectives on a data-parallel
group that everstep implements (`ntp.uneven.sync.grad_sync`, `ntp.uneven.sync.parameter_sync`). Each
bucket has its own DDP, because a single DDP would split buckets by local sizes, which differ
between TP degrees.

This is the only module that uses private names of DDP.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from everstep.ntp.layout.atoms import Update
from everstep.ntp.layout.geometry import ShardMap
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.uneven.layout.buckets import (
    Bucket,
    bucket_ranges,
    owned_atoms,
    parameters_of,
    part_elements,
)
from everstep.ntp.uneven.model.local_shards import (
    BufferPlacement,
    StateBlock,
    block_offsets,
    blocks_at,
)
from everstep.ntp.uneven.reshard.layout_change import free


class DdpBucket:
    """One gradient bucket, with its own instance of megatron-core's DistributedDataParallel (DDP).

    `specs` names the bucket's tensors, which are looked up in the model's `tensors`. A backup of
    another rank's experts has no tensors in the model. `part` is the optimizer shard that this rank
    updates, or None for the whole bucket.

    `gradients` and `parameters` are DDP's buffers, which start as zeros. `own_gradients` is the
    shard's slice of `gradients`. For a bucket of frozen tensors, both gradient tensors are empty.
    """

    def __init__(
        self,
        specs: Bucket,
        tensors: Mapping[str, Tensor],
        shards: ShardMap,
        slot: int,
        part: OptimizerShard | None,
        dtype: torch.dtype,
        device: torch.device,
    ) -> None:
        self.specs, self.shards, self.slot, self.part = specs, shards, slot, part
        self.is_replicated, self.update = specs[0].axis is None, specs[0].update
        self.is_frozen = specs[0].is_frozen
        self.places = bucket_ranges(specs, shards, slot)
        self.tensors: dict[str, Tensor] = {}
        wrapped = []
        for blocks in parameters_of(specs):
            name, size = blocks[0].parameter, sum(len(self.places[block.name]) for block in blocks)
            shape = tensors[name].shape if name in tensors else (size,)
            # DDP copies the values that it wraps, and expanded zeros take no memory.
            zeros = torch.zeros((), dtype=dtype, device=device).expand(shape)
            self.tensors[name] = tensor = tensors.get(name, zeros)
            tensor.data = zeros
            if self.is_frozen:
                tensor.requires_grad_(False)
            # DDP ignores buffers and frozen parameters, so it gets a parameter in their place.
            wrapped.append(tensor if tensor.requires_grad else nn.Parameter(zeros))
        # A guest's optimizer shard is empty, so it keeps a whole bucket, like a lone replica.
        is_guest = part is not None and part.number == part.count
        self._group = _DataParallelGroup(part if part and not is_guest else OptimizerShard(0, 1))
        self._ddp = _wrap(wrapped, self._group, device)
        (self._state,) = self._ddp.bucket_groups
        (buffers,) = self._state.buckets
        self.gradients: Tensor = buffers.grad_data
        self.parameters: Tensor = buffers.param_data
        slices = self.gradients.tensor_split(self._group.size())
        self.own_gradients = self.gradients[:0] if is_guest else slices[self._group.rank()]
        for blocks, parameter in zip(parameters_of(specs), wrapped, strict=True):
            own: Any = self.tensors[blocks[0].parameter]
            own.data, own.main_grad = parameter.data, parameter.main_grad  # type: ignore[attr-defined]
            start = self.places[blocks[0].name].start
            assert own.main_grad.storage_offset() == start, "DDP pads its buffers differently"
            if self.is_frozen:
                del own.main_grad
        if self.is_frozen:
            free(self.gradients)
            self.gradients = self.own_gradients = self.gradients.new_empty(0)

    def gradient(self, name: str) -> Tensor:
        """Return the flattened gradient of a tensor, or new zeros if the tensor is frozen."""
        if self.is_frozen:
            return self.gradients.new_zeros(len(self.places[name]))
        return self.gradients[self.places[name].start : self.places[name].stop]

    def blocks(self, buffer: Tensor, part: OptimizerShard | None) -> Iterator[StateBlock]:
        """Yield a view of each tensor slice that belongs to the optimizer shard `part`.

        `buffer` is the bucket's gradient or parameter buffer. If `part` is None, the views cover
        the whole bucket.
        """
        held = part_elements(self.specs, self.shards, self.slot, part or OptimizerShard(0, 1))
        for spec in self.specs:
            owned, elements = owned_atoms(spec, self.shards, self.slot), held[spec.name]
            shape = spec.local_shape(sum(map(len, owned)))
            offset = self.places[spec.name].start + elements.start
            yield from blocks_at(
                buffer, block_offsets(BufferPlacement(spec, offset, shape, elements), owned)
            )

    def begin(self, passes: int, ready: Callable[[], None]) -> None:
        """Make DDP call `ready` once `passes` backward passes have accumulated into the bucket.

        DDP normally learns the number of passes in its first step. Here the number changes from
        step to step, and an interrupted step leaves DDP's counters incomplete.
        """
        state, self._group.on_ready = self._state, ready
        counts = dict.fromkeys(state.params, passes if self.update is Update.GRADIENT else 0)
        state.golden_per_param_grad_ready_counts, state.per_param_grad_ready_counts = counts, {}
        state.is_first_batch, state.grad_reduce_handle = False, None

    def start_gather(self, gather: Callable[[Tensor, Tensor], Any]) -> None:
        """Start the parameter all-gather by calling `gather`, which returns a Work to wait for."""
        self._group.on_gather, self._state.param_gather_handle = gather, None
        self._ddp.start_param_sync()

    def finish_gather(self) -> None:
        """Wait for the parameter all-gather, unless it has already finished."""
        self._state.finish_param_sync()

    def unhook(self) -> None:
        """Stop accumulating gradients in this bucket.

        DDP's backward hooks cannot be removed, so they are disabled. They are freed together with
        autograd's AccumulateGrad nodes, unless a new DDP of the same tensors keeps those nodes
        alive.
        """
        self._ddp.param_to_bucket_group.clear()
        self._ddp.grad_accs.clear()
        self._group.on_ready = self._group.on_gather = _ignore

    def close(self) -> None:
        """Free the bucket's gradient and parameter buffers."""
        self.unhook()
        free(self.gradients)
        free(self.parameters)


def _ignore(*_: Tensor) -> None:
    pass


class _DataParallelGroup(dist.ProcessGroup):
    """A stand-in for DDP's data-parallel group, which passes a bucket's collectives to callbacks.

    It implements only the methods that DDP calls.
    """

    def __init__(self, part: OptimizerShard) -> None:
        super().__init__(part.number, part.count)  # type: ignore[call-arg]
        self.on_ready: Callable[[], None] = _ignore
        self.on_gather: Callable[[Tensor, Tensor], Any] = _ignore

    def reduce_scatter_single_coalesced(self, *_: Any) -> None:  # type: ignore[override]
        """Report that the bucket is complete. Its reduction starts later, in bucket order."""
        self.on_ready()

    def all_gather_single_coalesced(self, outputs: Any, inputs: Any, _options: Any) -> Any:  # type: ignore[override]
        """Start the all-gather of the bucket's parameters."""
        return self.on_gather(outputs[0], inputs[0])

    # The names of these methods before torch 2.13.
    reduce_scatter_tensor_coalesced: Any = reduce_scatter_single_coalesced
    allgather_into_tensor_coalesced: Any = all_gather_single_coalesced


def _wrap(parameters: list[Tensor], group: dist.ProcessGroup, device: torch.device) -> Any:
    from megatron.core import distributed
    from megatron.core.distributed import distributed_data_parallel, param_and_grad_buffer
    from megatron.core.process_groups_config import ProcessGroupCollection

    param_and_grad_buffer.torch = torch if device.type == "cuda" else _TorchOnCpu()
    # DDP warns for each bucket that it computes the layout of the buffers itself.
    distributed_data_parallel.logger.setLevel(logging.ERROR)
    for parameter in parameters:
        # The group decides who takes part, so experts need no buffer of their own.
        parameter.allreduce = True  # type: ignore[attr-defined]
    settings = distributed.DistributedDataParallelConfig(
        grad_reduce_in_fp32=parameters[0].dtype is not torch.float64,
        overlap_grad_reduce=True,
        overlap_param_gather=True,
        use_distributed_optimizer=True,
    )
    alone = dist.ProcessGroup(0, 1)  # type: ignore[call-arg]
    groups = ProcessGroupCollection(
        dp=group, dp_cp=group, expt_dp=group, tp=alone, pp=alone, ep=alone
    )
    return distributed.DistributedDataParallel(
        _sums_of_tokens(), settings, nn.ParameterList(parameters), True, groups
    )


@cache
def _sums_of_tokens() -> Any:
    """Return a configuration under which DDP sums gradients without scaling them.

    They are divided by the token count later, once the commit vote has all-reduced that count.
    """
    from megatron.core.transformer import TransformerConfig

    return TransformerConfig(
        num_layers=1, hidden_size=1, num_attention_heads=1, calculate_per_token_loss=True
    )


class _TorchOnCpu:
    """A stand-in for the torch module that lets DDP allocate its buffers on a CPU."""

    cuda = SimpleNamespace(current_device=lambda: "cpu", current_stream=lambda: None)

    def __getattr__(self, name: str) -> Any:
        return getattr(torch, name)
