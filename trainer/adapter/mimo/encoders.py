"""Finds what makes an encoder's forward pass count by itself, and not only through its embeddings.

On fewer replicas, an encoder may run a batch several times, and send each embedding only once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction

from everstep.trainer.features.fewer_replicas import audit

_OF_ROUTERS = "moe_aux_loss_coeff", "moe_z_loss_coeff", "moe_router_enable_expert_bias"


def checked_once(forward_step: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap an encoder's `forward_step` for one step, of which the first microbatch is checked."""
    first = iter([partial(_checked, forward_step)])
    return lambda *args, **kwargs: next(first, forward_step)(*args, **kwargs)


def _checked(
    forward_step: Callable[..., Any], iterator: Any, model: nn.Module, *args: Any, **kwargs: Any
) -> Any:
    """Run a forward pass, and fail the step's audit if repeating it would change the result."""
    before = _buffers(model)
    outputs, loss_function = forward_step(iterator, model, *args, **kwargs)
    changed = (name for name, it in _buffers(model).items() if before.get(name) != it)
    found = [
        *(f"keeps statistics in {name}" for name in changed),
        *(f"balances the experts of {name}" for name in _balancing_routers(model)),
        *(f"adds a loss through {name}" for name in _attached_losses(list(outputs.values()))),
    ]
    if found and audit.current:
        audit.current.obstacle = (
            f"the encoder {found[0]}, which would count some batches twice; add spares"
        )
    return outputs, loss_function


def _buffers(model: nn.Module) -> dict[str, tuple[int, int]]:
    """Return values that change whenever a buffer that checkpoints keep is written or replaced."""
    return {
        f"{prefix}.{name}": (id(buffer), buffer._version)
        for prefix, module in model.named_modules()
        for name, buffer in module.named_buffers(recurse=False)
        if name not in module._non_persistent_buffers_set
    }


def _balancing_routers(model: nn.Module) -> Iterator[str]:
    """A recomputed layer attaches its losses only in the backward pass, so the flags decide."""
    for name, module in model.named_modules():
        if name.endswith(".router") and module.training:
            settings = (getattr(getattr(module, "config", None), it, 0) for it in _OF_ROUTERS)
            if any(any(it) if isinstance(it, list) else it for it in settings):
                yield name


def _attached_losses(outputs: list[Tensor]) -> Iterator[str]:
    """Name the autograd functions that take a computed scalar, and may give it any gradient."""
    pending: list[Any] = [it.grad_fn for it in outputs if it.grad_fn]
    seen = set(pending)
    while pending:
        node = pending.pop()
        for source, number in node.next_functions:
            if source is None or not source.next_functions:
                continue
            is_custom = isinstance(node, BackwardCFunction)
            if is_custom and set(source._input_metadata[number].shape) <= {1}:
                yield type(node).__name__.removesuffix("Backward")
            if source not in seen:
                seen.add(source)
                pending.append(source)
