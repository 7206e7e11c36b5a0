"""Reads and sets the states in Megatron's tracker of the GPU's random number generators.

The usual tracker holds states. One for CUDA graphs holds live generators, which a captured graph
may already refer to, so these must stay. Nothing here waits for the GPU.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor


def tracker() -> Any:
    """Return the tracker itself."""
    from megatron.core.tensor_parallel.random import get_cuda_rng_tracker

    return get_cuda_rng_tracker()


def states() -> dict[str, Tensor]:
    """Return the state of each generator, by name. A recomputation may still need these tensors."""
    held = tracker().get_states()
    return {name: it if isinstance(it, Tensor) else it.get_state() for name, it in held.items()}


def load(saved: Mapping[str, Tensor]) -> None:
    """Make the tracker have just these generators, in these states."""
    held = tracker().get_states()
    loaded: dict[str, Any] = dict(saved)
    if generators := [it for it in held.values() if not isinstance(it, Tensor)]:
        for name, state in saved.items():
            loaded[name] = held[name] if name in held else generators[0].clone_state()
            loaded[name].set_state(state)
    tracker().set_states(loaded)
