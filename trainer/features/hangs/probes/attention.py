"""Finds work in attention whose duration shows the speed of one GPU, independently of others.

That is usually core attention, which has no collective under tensor or expert parallelism. With
context parallelism it communicates, and with packed sequences its work depends on the documents.
Both need Transformer Engine, whose matmul in the output projection is then timed for each token.
Attention in a CUDA graph cannot be timed without changing the graph, so a matmul stands in for it.

The stand-in takes an estimated 0.4 ms and 64 MiB on an H100. It shows a throttled GPU, but hardly
slow memory. With unpacked samples of varying length, a slow GPU goes unnoticed.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable
from functools import partial, update_wrapper
from typing import Any

import torch
from torch import nn

CLASSES = ("DotProductAttention", "TEDotProductAttention")
"""The attention classes that are timed. Other kinds of attention may communicate."""
_SHARING = ("hybrid_context_parallel", "dynamic_context_parallel")
_GRAPHS = ("cuda_graph_impl", "enable_cuda_graph", "external_cuda_graph")
_LINEAR = "transformer_engine.pytorch.module.linear"
_WIDEST_STAND_IN = 4096
"""Such a matmul takes about 0.2 ms on an H100, and 64 MiB."""

Timer = Callable[[Callable[[], Any], int], Any]
"""A function that runs some work, and divides its duration by the given amount."""


def time_attention(chunks: Iterable[nn.Module], timer: Timer) -> Callable[[], None] | None:
    """Pass work of the middle and the last layer to `timer`. All layers would cost too much.

    If graphs will capture that work, this instead returns a function to call in each step.
    """
    layers = [
        (core, getattr(module, "linear_proj", None))
        for chunk in chunks
        for module in chunk.modules()
        for core in module.children()
        if type(core).__name__ in CLASSES
    ]
    config: Any = layers[0][0].config if layers else None
    if layers and _is_captured(config):
        return partial(_time_stand_in, timer, min(4 * config.hidden_size, _WIDEST_STAND_IN))
    for core, projection in {layers[(len(layers) - 1) // 2], layers[-1]} if layers else ():
        _wrap_forward(core, _Layer(core, projection, timer).attend)
    return None


def has_graphs(config: Any) -> bool:
    """Return whether CUDA graphs capture any part of a model with this TransformerConfig."""
    return any((vars(config).get(name) or "none") != "none" for name in _GRAPHS)


def is_shared(config: Any) -> bool:
    """Return whether several GPUs may share the core attention of one sequence."""
    return config.context_parallel_size > 1 or any(getattr(config, it, False) for it in _SHARING)


def _is_captured(config: Any) -> bool:
    settings = vars(config)
    scope = str(settings.get("cuda_graph_modules") or settings.get("cuda_graph_scope") or "full")
    return has_graphs(config) and ("attn" in scope or "full" in scope)


def _time_stand_in(timer: Timer, width: int) -> None:
    matrix = torch.ones(width, width, dtype=torch.bfloat16, device="cuda")
    # If the GPU was idle, only the second counts.
    for _ in range(2):
        timer(partial(torch.mm, matrix, matrix.T), 1)


def _wrap_forward(module: nn.Module, wrapper: Callable[..., Any]) -> None:
    # Module hooks would also time the hooks in which Megatron waits for parameters.
    module.forward = update_wrapper(partial(wrapper, module.forward), module.forward)


class _Layer:
    """Times either the `core` attention of a layer, or the projection that follows it."""

    def __init__(self, core: Any, projection: nn.Module | None, timer: Timer) -> None:
        self._core = core
        self._projection = projection
        self._timer = timer
        self._shapes = set[Any]()
        self._times_projection = False
        self._skips_padding = type(core).__name__ == "TEDotProductAttention"
        if is_shared(core.config):
            self._time_projection()

    def attend(self, forward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        is_packed = kwargs.get("packed_seq_params") is not None
        if is_packed or (self._skips_padding and "padding" in str(kwargs.get("attn_mask_type"))):
            self._time_projection()
        if self._core.training and len(self._shapes) < 2:
            self._shapes.add(args[0].shape if args else None)
        # Ranks meet a second shape in different steps, so they could not switch together then.
        if self._times_projection or len(self._shapes) > 1:
            return forward(*args, **kwargs)
        return self._timer(partial(forward, *args, **kwargs), 1)

    def _time_projection(self) -> None:
        if not self._times_projection and self._projection is not None:
            _wrap_forward(self._projection, self._project)
        self._times_projection = True

    def _project(self, forward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        linear: Any = sys.modules.get(_LINEAR)
        if not (args and hasattr(linear, "general_gemm")):
            return forward(*args, **kwargs)
        matmul = linear.general_gemm
        tokens = math.prod(args[0].shape[:-1])

        def first_matmul(*operands: Any, **options: Any) -> Any:
            linear.general_gemm = matmul
            call = partial(matmul, *operands, **options)
            # With Userbuffers, the matmul itself communicates.
            return self._timer(call, tokens) if tokens and options.get("ub") is None else call()

        # The whole projection ends with a collective.
        linear.general_gemm = first_matmul
        try:
            return forward(*args, **kwargs)
        finally:
            linear.general_gemm = matmul
