"""What the passes change in a rank's model: its variables, its logged losses and its gradients."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from torch import Tensor

from everstep.elastic.snapshots import host_memory
from everstep.trainer.features.numerics.replay.own_code import OwnCode
from everstep.trainer.features.numerics.replay.state import State, is_same
from everstep.trainer.features.snapshots.training_state import delayed_scaling
from everstep.trainer.hooks import library

RANKS_PER_HOST: Final = 8
_TRANSFORMER: Final = "megatron.core.transformer"
TRACKERS: Final = (
    f"{_TRANSFORMER}.moe.moe_logging:_MOE_METRICS_TRACKER",
    f"{_TRANSFORMER}.moe.moe_utils:_MOE_LAYER_WISE_LOGGING_TRACKER",
    f"{_TRANSFORMER}.multi_token_prediction:MTPLossLoggingHelper",
    f"{_TRANSFORMER}.experimental_attention_variant.dsa:DSAIndexerLossLoggingHelper",
)
"""Where versions of Megatron add up the auxiliary losses for the log."""
_TRACKERS: Final = [it.split(":") for it in TRACKERS]


class Model:
    """The places that the passes change in the model `chunks`, as found by one search.

    Few of a model's hundreds of modules change, and only those are copied before every step.
    """

    def __init__(self, chunks: list[Any], optimizer: Any) -> None:
        self.chunks = chunks
        self._optimizer = optimizer
        self._modules = [module for chunk in chunks for module in chunk.module.modules()]
        self._own = OwnCode(chunks)
        self.has_own_code = self._own.exists
        self._changing = self._modules
        self._buffers = [it._buffers for it in self._modules if it._buffers]
        self._scales = [at for it in self._modules for _, at in delayed_scaling.places("", it)]

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Learn from the `with` block, which runs the passes, which modules they change."""
        # A reference to an activation of the previous step would take memory from this one.
        before = [
            {key: it for key, it in vars(module).items() if not _is_activation(it)}
            for module in self._modules
        ]
        yield
        own = set(self._own.modules)
        self._changing = [
            module
            for module, old in zip(self._modules, before, strict=True)
            if module in own or not all(is_same(old.get(k), v) for k, v in vars(module).items())
        ]

    def state(self, *more: object, is_complete: bool = False) -> State:
        """Return a copy of all but the gradients, and of `more`. For `is_complete`, see `State`."""
        functions = self._own.with_megatrons if is_complete else self._own.functions
        roots = [*self._buffers, *_trackers(), *functions, *more]
        if self.has_own_code or is_complete:
            roots.append(vars(library.current().parsed_arguments()))
        scales = [holder[key] for holder, key in self._scales]
        modules = self._modules if is_complete else self._changing
        return State(modules, roots, scales, is_complete=is_complete)

    def has_room_for_gradients(self) -> bool:
        """Return whether the host has the memory for a copy of the `gradients` of its ranks."""
        needed = RANKS_PER_HOST * sum(it.nbytes for it in self.gradients())
        return host_memory.shortage(needed) is None

    def zero_gradients(self) -> None:
        """Prepare for the passes as Megatron's `train_step` does."""
        for chunk in self.chunks:
            chunk.zero_grad_buffer()
        self._optimizer.zero_grad()
        first = self.chunks[0]
        is_shared = getattr(first.ddp_config, "reuse_grad_buf_for_mxfp8_param_ag", False)
        if is_shared and first.remove_forward_pre_hook_handles:
            # The weights that the forward pass gathers were in the buffer that is now zero.
            for each in self._optimizer.chained_optimizers:
                if hasattr(each, "_copy_main_params_to_param_buffer"):
                    each._copy_main_params_to_param_buffer()

    def gradients(self) -> Iterator[Tensor]:
        """Yield the parts of the gradient buffers that the update will read on this rank."""
        for chunk in self.chunks:
            for group in chunk.bucket_groups + chunk.expert_parallel_bucket_groups:
                shards = group.cached_grad_buffer_shard_list
                for bucket, parts in zip(group.buckets, shards, strict=True):
                    if parts and group.ddp_config.use_distributed_optimizer:
                        yield parts[group.intra_distributed_optimizer_instance_rank]
                    else:
                        yield bucket.grad_data
            for buffer in chunk.buffers + chunk.expert_parallel_buffers:
                yield from getattr(buffer, "extra_main_grads", ())


def _is_activation(value: object) -> bool:
    return type(value) is Tensor and value.requires_grad


def _trackers() -> Iterator[object]:
    for module, name in _TRACKERS:
        held = getattr(sys.modules.get(module), name, None)
        if metrics := getattr(held, "metrics", None):
            yield from (metrics, *map(vars, metrics.values()))
        elif isinstance(tracker := getattr(held, "tracker", held), dict):
            yield tracker
