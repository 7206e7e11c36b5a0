"""Recomputes activations for one step, so that a smaller layout fits into GPU memory.

Nothing outlasts the call of Megatron's schedule, so checkpoints keep the script's settings, and
steps of different sizes can recompute different amounts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from copy import copy
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor

from everstep.elastic.protocol.gpu_memory import Recomputed
from everstep.trainer.features.fewer_replicas.limits import keeps_swiglu, why_no_recomputation
from everstep.trainer.hooks.layer_patterns import lacks_pattern, model_classes


@contextmanager
def recomputing(model: Sequence[Any], recomputed: Recomputed) -> Iterator[None]:
    """Let the passes in this context recompute what the plan asks for."""
    with ExitStack() as stack:
        left = recomputed.layers
        for chunk in _recomputable(model) if recomputed else ():
            block = chunk.decoder
            whole = 0
            # A recomputed layer gets no gradients unless its input needs one.
            if not chunk.pre_process or any(p.requires_grad for p in chunk.embedding.parameters()):
                while left and whole < len(block.layers):
                    # In a HybridModel, attention counts as one layer with the MLP that follows.
                    left -= _has_mlp(block.layers[whole])
                    whole += 1
            if whole:
                # The layers and the other virtual stages keep the config that they share.
                config = copy(block.config)
                config.recompute_granularity = "full"
                config.recompute_method = "block"
                config.recompute_num_layers = whole
                stack.enter_context(patch.object(block, "config", config))
            if recomputed.swiglu and not keeps_swiglu(chunk.config):
                for layer in filter(_has_mlp, block.layers[whole:]):
                    _SwiGLU(layer.mlp).attach(stack)
        yield


def _recomputable(model: Sequence[Any]) -> Iterator[Any]:
    from megatron.core.utils import unwrap_model

    for chunk in unwrap_model(list(model)):
        # A script may build another model than its flags describe.
        is_known = isinstance(chunk, model_classes()) and hasattr(chunk.decoder, "layers")
        if is_known and not lacks_pattern(chunk) and not why_no_recomputation(chunk.config):
            yield chunk


def _has_mlp(layer: Any) -> bool:
    return hasattr(layer, "mlp") and next(layer.mlp.parameters(), None) is not None


class _SwiGLU:
    """Frees the output of an MLP's activation function, until its second matmul needs it again.

    That is a fifth of a Llama's activations, and takes no matmul to recompute. Megatron offers this
    only for experts, as `moe_act`. The autograd graph stays as it is.
    """

    def __init__(self, mlp: Any) -> None:
        self._mlp = mlp
        self._first = list[Any]()

    def attach(self, stack: ExitStack) -> None:
        from megatron.core.transformer.mlp import MLP

        if type(self._mlp) is MLP:
            stack.enter_context(self._mlp.linear_fc1.register_forward_hook(self._keep))
            stack.enter_context(self._mlp.linear_fc2.register_forward_hook(self._free))

    def _keep(self, _fc1: object, inputs: tuple[Tensor], outputs: object) -> None:
        self._first = [inputs[0], outputs]

    def _free(self, _fc2: object, inputs: tuple[Tensor], outputs: tuple[Tensor, Any]) -> None:
        activated = inputs[0].data
        output = outputs[0]
        kept = [*self._first, activated, output.shape]
        self._first = []
        if not output.requires_grad or activated.untyped_storage().nbytes() != activated.nbytes:
            return
        activated.untyped_storage().resize_(0)

        def before_backward(_gradient: Tensor) -> None:
            # The graph may outlive its backward pass, or have a second one.
            if kept:
                self._restore(*kept)
                kept.clear()

        output.register_hook(before_backward)

    @torch.no_grad()
    def _restore(self, hidden: Tensor, first: object, activated: Tensor, shape: torch.Size) -> None:
        """Run the MLP's own forward method again, with stand-ins for its two matmuls."""

        def second(recomputed: Tensor) -> tuple[Tensor, None]:
            activated.untyped_storage().resize_(activated.nbytes)
            activated.copy_(recomputed)
            return recomputed.new_empty(shape), None

        again = copy(self._mlp)
        vars(again).update(linear_fc1=_module(lambda _: first), linear_fc2=_module(second))
        type(again).forward(again, hidden)


def _module(forward: Callable[[Tensor], object]) -> torch.nn.Module:
    module = torch.nn.Module()
    module.forward = forward
    return module
