"""Finds work in attention whose duration shows the speed of one GPU, independently of others.

That is usually core attention, which has no collective under tensor or expert parallelism. With
context parallelism it communicates, and with packed sequences its work depends on the documents.
Both need Transformer Engine, whose matmul in the output projection is then timed for each token.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable
from functools import partial, update_wrapper
from typing import Any

from torch import nn

_CLASSES = ("DotProductAttention", "TEDotProductAttention")
"""The attention classes that are timed. Other kinds of attention may communicate."""
_SHARING = ("hybrid_context_parallel", "dynamic_context_parallel")
_LINEAR = "transformer_engine.pytorch.module.linear"

Timer = Callable[[Callable[[], Any], int], Any]
"""A function that runs some work, and divides its duration by the given amount."""


def time_attention(chunks: Iterable[nn.Module], timer: Timer) -> None:
    """Pass work of the middle and the last layer to `timer`. All layers would cost too much."""
    layers = [
        (core, getattr(module, "linear_proj", None))
        for chunk in chunks
        for module in chunk.modules()
        for core in module.children()
        if type(core).__name__ in _CLASSES
    ]
    for core, projection in {layers[(len(layers) - 1) // 2], layers[-1]} if layers else ():
        _wrap_forward(core, _Layer(core, projection, timer).attend)


def _wrap_forward(module: nn.Module, wrapper: Callable[..., Any]) -> None:
    # Module hooks would also time the hooks in which Megatron waits for parameters.
    module.forward = update_wrapper(partial(wrapper, module.forward), module.forward)


class _Layer:
    """Times either the `core` attention of a layer, or the projection that follows it."""

    def __init__(self, core: Any, projection: nn.Module | None, timer: Timer) -> None:
        self._core, self._projection, self._timer = core, projection, timer
        self._shapes, self._times_projection = set[Any](), False
        self._skips_padding = type(core).__name__ == "TEDotProductAttention"
        config = core.config
        if config.context_parallel_size > 1 or any(getattr(config, it, False) for it in _SHARING):
            self._time_projection()

    def attend(self, forward: Callable[..., Any], *given: Any, **named: Any) -> Any:
        is_packed = named.get("packed_seq_params") is not None
        if is_packed or (self._skips_padding and "padding" in str(named.get("attn_mask_type"))):
            self._time_projection()
        if self._core.training and len(self._shapes) < 2:
            self._shapes.add(given[0].shape if given else None)
        # Ranks meet a second shape in different steps, so they could not switch together then.
        if self._times_projection or len(self._shapes) > 1:
            return forward(*given, **named)
        return self._timer(partial(forward, *given, **named), 1)

    def _time_projection(self) -> None:
        if not self._times_projection and self._projection is not None:
            _wrap_forward(self._projection, self._project)
        self._times_projection = True

    def _project(self, forward: Callable[..., Any], *given: Any, **named: Any) -> Any:
        linear: Any = sys.modules.get(_LINEAR)
        if not (given and hasattr(linear, "general_gemm")):
            return forward(*given, **named)
        matmul, tokens = linear.general_gemm, math.prod(given[0].shape[:-1])

        def first_matmul(*operands: Any, **options: Any) -> Any:
            linear.general_gemm, call = matmul, partial(matmul, *operands, **options)
            # With Userbuffers, the matmul itself communicates.
            return self._timer(call, tokens) if tokens and options.get("ub") is None else call()

        # The whole projection ends with a collective.
        linear.general_gemm = first_matmul
        try:
            return forward(*given, **named)
        finally:
            linear.general_gemm = matmul
