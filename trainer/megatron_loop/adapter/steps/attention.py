"""Wraps core attention, whose duration shows the speed of one GPU independently of other GPUs."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial, wraps
from typing import Any

from torch import nn

_CLASSES = ("DotProductAttention", "TEDotProductAttention")
"""The attention classes that are timed. Other kinds of attention may communicate."""
_SHARING = ("hybrid_context_parallel", "dynamic_context_parallel")

Wrapper = Callable[[Callable[[], Any]], Any]


def around_core_attention(chunks: Iterable[nn.Module], wrapper: Wrapper) -> None:
    """Pass the core attention calls of the middle and the last layer to `wrapper`.

    A call is passed only if it is the same work on all replicas and contains no collective. Unlike
    the linear layers, core attention has no collective under tensor or expert parallelism. Wrapping
    every layer would cost too much time.
    """
    modules = [
        module
        for chunk in chunks
        for module in chunk.modules()
        if type(module).__name__ in _CLASSES and not _shares_sequences(module.config)
    ]
    for module in {modules[(len(modules) - 1) // 2], modules[-1]} if modules else ():
        # Module hooks would also time the hooks in which Megatron waits for parameters.
        module.forward = _wrapped(module, wrapper)


def _shares_sequences(config: Any) -> bool:
    return config.context_parallel_size > 1 or any(getattr(config, n, False) for n in _SHARING)


def _wrapped(module: nn.Module, wrapper: Wrapper) -> Callable[..., Any]:
    forward, shapes = module.forward, set[Any]()
    skips_padding = type(module).__name__ == "TEDotProductAttention"

    @wraps(forward)
    def wrapped(*given: Any, **named: Any) -> Any:
        call = partial(forward, *given, **named)
        if module.training and len(shapes) < 2:
            shapes.add(given[0].shape if given else None)
        # With any of these, the work depends on the lengths of the samples.
        is_packed = named.get("packed_seq_params") is not None
        is_padded = skips_padding and "padding" in str(named.get("attn_mask_type"))
        return call() if is_packed or is_padded or len(shapes) > 1 else wrapper(call)

    return wrapped
