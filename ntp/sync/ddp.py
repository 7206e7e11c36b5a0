"""megatron-core's DistributedDataParallel around one bucket of a slot's tensors.

DDP owns the bucket's parameter and gradient buffers, accumulates gradients in them, and says when
to reduce-scatter and all-gather which run. It says so to its data-parallel group, which is
everstep's (`ntp.sync.grad_sync`, `ntp.sync.parameter_sync`). Each bucket has a DDP of its own,
because a single one would close its buckets by local sizes, which differ between degrees.

This is the only module that knows private names of DDP.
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
from everstep.ntp.layout.buckets import (
    Bucket,
    bucket_places,
    owned_atoms,
    parameters_of,
    part_elements,
)
from everstep.ntp.layout.geometry import ShardMap
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.model.local_shards import BufferPlacement, StateBlock, block_places, blocks_at
from everstep.ntp.reshard.layout_change import free


class DdpBucket:
    """Wraps those of the model's `tensors` that `specs` name; a mirror of experts has none.

    `part` is the run of the bucket that this rank updates; None: all of it. `gradients` and
    `parameters` are DDP's buffers, which begin as zeros, and `own_gradients` is the part's run.
    A bucket of frozen tensors has no gradients: both are empty.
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
        self.places = bucket_places(specs, shards, slot)
        self.tensors: dict[str, Tensor] = {}
        wrapped = []
        for blocks in parameters_of(specs):
            name, size = blocks[0].parameter, sum(len(self.places[each.name]) for each in blocks)
            shape = tensors[name].shape if name in tensors else (size,)
            # DDP copies the values of what it wraps, and these take no memory.
            zeros = torch.zeros((), dtype=dtype, device=device).expand(shape)
            self.tensors[name] = tensor = tensors.get(name, zeros)
            tensor.data = zeros
            if self.is_frozen:
                tensor.requires_grad_(False)
            # DDP ignores buffers and frozen parameters, so it gets a parameter in their place.
            wrapped.append(tensor if tensor.requires_grad else nn.Parameter(zeros))
        # A guest's part is empty, and it has a whole bucket like a replica without peers.
        is_guest = part is not None and part.number == part.count
        self._group = _DataParallelGroup(part if part and not is_guest else OptimizerShard(0, 1))
        self._ddp = _wrap(wrapped, self._group, device)
        (self._state,) = self._ddp.bucket_groups
        (buffers,) = self._state.buckets
        self.gradients: Tensor = buffers.grad_data
        self.parameters: Tensor = buffers.param_data
        runs = self.gradients.tensor_split(self._group.size())
        self.own_gradients = self.gradients[:0] if is_guest else runs[self._group.rank()]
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
        """The flattened gradient of a tensor; new zeros for a frozen one."""
        if self.is_frozen:
            return self.gradients.new_zeros(len(self.places[name]))
        return self.gradients[self.places[name].start : self.places[name].stop]

    def blocks(self, buffer: Tensor, part: OptimizerShard | None) -> Iterator[StateBlock]:
        """Views of a part of `gradients` or `parameters`; of all of it for None."""
        held = part_elements(self.specs, self.shards, self.slot, part or OptimizerShard(0, 1))
        for spec in self.specs:
            owned, elements = owned_atoms(spec, self.shards, self.slot), held[spec.name]
            shape = spec.local_shape(sum(map(len, owned)))
            offset = self.places[spec.name].start + elements.start
            yield from blocks_at(
                buffer, block_places(BufferPlacement(spec, offset, shape, elements), owned)
            )

    def begin(self, passes: int, ready: Callable[[], None]) -> None:
        """Call `ready` once so many backward passes have added to every gradient of the bucket.

        DDP would learn these counts from its first step, but here they change from step to step,
        and an interrupted step leaves them half done.
        """
        state, self._group.on_ready = self._state, ready
        counts = dict.fromkeys(state.params, passes if self.update is Update.GRADIENT else 0)
        state.golden_per_param_grad_ready_counts, state.per_param_grad_ready_counts = counts, {}
        state.is_first_batch, state.grad_reduce_handle = False, None

    def start_gather(self, gather: Callable[[Tensor, Tensor], Any]) -> None:
        """Start to `gather` the parameters from this rank's run; it returns the work to wait
        for."""
        self._group.on_gather, self._state.param_gather_handle = gather, None
        self._ddp.start_param_sync()

    def finish_gather(self) -> None:
        """Wait for the parameters, unless that was done."""
        self._state.finish_param_sync()

    def unhook(self) -> None:
        """Stop accumulating gradients. DDP's hooks cannot be removed, but they go with autograd's
        accumulators, unless the next DDP of these tensors takes those over first."""
        self._ddp.param_to_bucket_group.clear()
        self._ddp.grad_accs.clear()
        self._group.on_ready = self._group.on_gather = _ignore

    def close(self) -> None:
        """Free the buffers."""
        self.unhook()
        free(self.gradients)
        free(self.parameters)


def _ignore(*_: Tensor) -> None:
    pass


class _DataParallelGroup(dist.ProcessGroup):
    """The group of a DDP. It calls only these methods, each with one bucket."""

    def __init__(self, part: OptimizerShard) -> None:
        super().__init__(part.number, part.count)  # type: ignore[call-arg]
        self.on_ready: Callable[[], None] = _ignore
        self.on_gather: Callable[[Tensor, Tensor], Any] = _ignore

    def reduce_scatter_single_coalesced(self, *_: Any) -> None:  # type: ignore[override]
        """The bucket is complete. Its reduction has to wait for its turn."""
        self.on_ready()

    def all_gather_single_coalesced(self, outputs: Any, inputs: Any, _options: Any) -> Any:  # type: ignore[override]
        """Start the all-gather of the bucket's parameters."""
        return self.on_gather(outputs[0], inputs[0])

    # Their names before torch 2.13.
    reduce_scatter_tensor_coalesced: Any = reduce_scatter_single_coalesced
    allgather_into_tensor_coalesced: Any = all_gather_single_coalesced


def _wrap(parameters: list[Tensor], group: dist.ProcessGroup, device: torch.device) -> Any:
    from megatron.core import distributed
    from megatron.core.distributed import distributed_data_parallel, param_and_grad_buffer
    from megatron.core.process_groups_config import ProcessGroupCollection

    param_and_grad_buffer.torch = torch if device.type == "cuda" else _TorchOnCpu()
    # It warns for each bucket that it computes the layout of the buffers by itself.
    distributed_data_parallel.logger.setLevel(logging.ERROR)
    for each in parameters:
        # The group decides who takes part, so experts need no buffer of their own.
        each.allreduce = True  # type: ignore[attr-defined]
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
    """A configuration with which DDP scales no gradient: the vote counts the tokens."""
    from megatron.core.transformer import TransformerConfig

    return TransformerConfig(
        num_layers=1, hidden_size=1, num_attention_heads=1, calculate_per_token_loss=True
    )


class _TorchOnCpu:
    """torch as DDP's buffers see it on a CPU."""

    cuda = SimpleNamespace(current_device=lambda: "cpu", current_stream=lambda: None)

    def __getattr__(self, name: str) -> Any:
        return getattr(torch, name)
