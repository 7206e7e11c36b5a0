"""The state of FP8's delayed scaling, whose scales come from the amax values of earlier steps."""

from __future__ import annotations

import os
import sys
from argparse import Namespace
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import torch
from torch import nn

ALLOW_PICKLES: Final = "NVTE_ALLOW_UNSAFE_PICKLE_EXTRA_STATE"
OF_WEIGHT: Final = " inverse FP8 scale"
"""The ending of the name under which a snapshot has the scale at which a weight was last cast."""
_TENSORS: Final = ("scale", "amax_history")


def checkpoint_warnings(args: Namespace) -> Iterator[str]:
    """Warn if Transformer Engine will refuse the job's checkpoints, which a rollback needs."""
    flags = vars(args)
    is_delayed = flags.get("fp8") and flags.get("fp8_recipe", "delayed") == "delayed"
    # Older versions lack this module, and load any pickle.
    has_guard = "transformer_engine.pytorch._extra_state" in sys.modules
    if is_delayed and args.save and has_guard and os.environ.get(ALLOW_PICKLES) != "1":
        yield (
            "WARNING: A resume or a rollback from this job's checkpoints will fail. With "
            "--fp8-recipe delayed they contain pickles, which Transformer Engine refuses to load. "
            f"If you trust everyone who can write to {args.save}, set {ALLOW_PICKLES}=1 on every "
            "node. Otherwise, use another recipe."
        )


def is_used_by(module: nn.Module) -> bool:
    """Return whether a module has an amax history."""
    return any(_states(module))


def places(name: str, module: nn.Module) -> Iterator[tuple[str, tuple[dict[str, Any], str]]]:
    """Yield a module's scales and amax histories by name, as the dict and the key of each."""
    for direction, state in _states(module):
        for key in _TENSORS:
            yield f"{name} {direction} {key}", (vars(state), key)
    for of_weight, weight in _weights(name, module):
        yield of_weight, (vars(weight), "_scale_inv")


@contextmanager
def casting_as_before(
    modules: Mapping[str, nn.Module], restored: Collection[str]
) -> Iterator[None]:
    """Make the block cast each weight at its `restored` scale, and keep it out of the history.

    After a skipped update, a weight's scale is older than that of its module.
    """
    states = [state for module in modules.values() for _, state in _states(module)]
    live = [getattr(state, key) for state in states for key in _TENSORS]
    before = [tensor.clone() for tensor in live]
    for name, module in modules.items():
        for of_weight, weight in _weights(name, module):
            if of_weight in restored:
                scale = weight._quantizer.scale.view(1)
                inverse = weight._scale_inv.view(1)
                scale.copy_(torch.where(scale.reciprocal() == inverse, scale, inverse.reciprocal()))
    yield
    for tensor, value in zip(live, before, strict=True):
        tensor.copy_(value)


@torch.no_grad()  # With gradients, leaving the FP8 context would update the scales.
def register(modules: Iterable[Any]) -> None:
    """Add restored modules to those whose scales Transformer Engine updates after a forward pass.

    A module adds itself when it first runs. With virtual pipeline stages, it would by then have
    missed the update that follows an earlier stage.
    """
    for module in filter(is_used_by, modules):
        meta = module.fp8_meta
        if meta.get("fp8_checkpoint") and getattr(getattr(module, "config", None), "fp8", None):
            from megatron.core.fp8_utils import get_fp8_context

            manager = sys.modules["transformer_engine.pytorch.module.base"].FP8GlobalStateManager
            with get_fp8_context(module.config):
                if repr(recipe := manager.get_fp8_recipe()) == repr(meta["recipe"]):
                    meta.update(recipe=recipe, fp8_group=manager.get_fp8_group())
                    manager.add_fp8_tensors_to_global_buffer(meta)


def _states(module: nn.Module) -> Iterator[tuple[str, Any]]:
    for direction in "scaling_fwd", "scaling_bwd":
        state = vars(module).get("fp8_meta", {}).get(direction)
        if hasattr(state, "amax_history"):
            yield direction, state


def _weights(name: str, module: nn.Module) -> Iterator[tuple[str, Any]]:
    for key, weight in module._parameters.items() if is_used_by(module) else ():
        if hasattr(weight, "_quantizer") and hasattr(weight, "_scale_inv"):
            yield f"{name}.{key}{OF_WEIGHT}", weight
