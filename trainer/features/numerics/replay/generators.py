"""The states of random number generators, kept so that a replay draws the first run's numbers."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from typing import Any, Final

import numpy as np
import torch
from torch.overrides import TorchFunctionMode

from everstep.trainer.base.numpy_state import numpy_state
from everstep.trainer.hooks import rng_tracker

KINDS: Final = (torch.Generator, random.Random, np.random.RandomState, np.random.Generator)

RandomState = tuple[dict[str, Any], list[tuple[Any, Any]]]
"""What Megatron's tracker holds, and each generator with its state."""


class Generators:
    """The global generators of the GPU and the host, and some `others`.

    A loader's thread that draws from one of them during a replay gets some numbers twice. That
    takes a loader which is slower than training, since any other has filled its queue by then.
    """

    def __init__(self, others: Iterable[Any]) -> None:
        self._tracker = rng_tracker.tracker()
        self._default = torch.cuda.default_generators[torch.cuda.current_device()]
        self._others = [torch.default_generator, random, np.random, *others]

    def __contains__(self, generator: object) -> bool:
        return any(generator is it for it, _ in self.state()[1])

    def state(self) -> RandomState:
        """Return their present state. This does not wait for the GPU."""
        tracked = dict(self._tracker.get_states())
        states = [(self._default, self._default.get_state())]
        # A tracker for CUDA graphs holds live generators instead of their states.
        live = [it for it in tracked.values() if not isinstance(it, torch.Tensor)]
        return tracked, states + [(it, _state_of(it)) for it in live + self._others]

    def put_back(self, state: RandomState) -> None:
        """Make each of them draw the numbers again that have followed `state`."""
        tracked, states = state
        self._tracker.set_states(dict(tracked))
        for generator, each in states:
            _set_state(generator, each)


class DrawnFrom(TorchFunctionMode):
    """While it is entered, it notes the state of each generator that torch is first given."""

    def __init__(self) -> None:
        self.states: dict[torch.Generator, torch.Tensor] = {}

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        named = kwargs or {}
        if (generator := named.get("generator")) is not None and generator not in self.states:
            self.states[generator] = generator.get_state()
        return func(*args, **named)


def _state_of(generator: Any) -> Any:
    if generator is np.random:
        return numpy_state()
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    if isinstance(generator, random.SystemRandom):
        return None
    return generator.get_state() if hasattr(generator, "get_state") else generator.getstate()


def _set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif hasattr(generator, "set_state"):
        generator.set_state(state)
    elif state is not None:
        generator.setstate(state)
