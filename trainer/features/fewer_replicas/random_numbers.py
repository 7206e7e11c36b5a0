"""Gives each microbatch the random numbers that it has at the job's original size.

Megatron's replicas share their seeds, so a microbatch's dropout masks follow from its index in its
original replica. The state of a GPU's generator is a seed and an offset, and a forward pass usually
advances the offset by a fixed amount. Once that is measured, the offset of any index follows.

A generator that moves otherwise, as with sequences of varying length or in a backward pass, is left
alone for the rest of the step. So are the host's generators, which data loaders use too.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import torch
from torch import Tensor

from everstep.trainer.hooks import rng_tracker

_DEFAULT: Final = ""
"""The name of the GPU's own generator, beside those of Megatron's tracker."""

Sizes = dict[str, dict[int, int]]
"""By generator and model chunk, how far a forward pass advances the offset."""


class _State(NamedTuple):
    seed: int
    offset: int


@dataclass
class _Followed:
    """One generator in one step."""

    start: _State
    expected: dict[int, int]
    """The sizes in the previous step, for the chunks that have not run yet."""
    latest: int
    """The offset at which the latest pass has begun or ended."""
    highest: int
    sizes: dict[int, int] = field(default_factory=dict)
    begun: list[tuple[Sequence[int], int]] = field(default_factory=list)
    """The `earlier` passes and the offset with which each pass has begun."""

    def offset_after(self, passes: Sequence[int]) -> int:
        """Return the offset after so many `passes` of each chunk."""
        sizes = self.expected | self.sizes
        return self.start.offset + sum(sizes.get(chunk, 0) * n for chunk, n in enumerate(passes))


class RandomNumbers:
    """Moves the generators for the forward passes of one step. This never waits for the GPU.

    `known` has the sizes of the previous step, and gets those of this one.
    """

    def __init__(self, known: Sizes) -> None:
        self._known = known
        states = _states()
        self._followed = {
            name: _Followed(state, known.get(name, {}), state.offset, state.offset)
            for name, state in states.items()
        }
        self._count = len(states)

    def pass_begins(self, earlier: Sequence[int]) -> None:
        """Prepare for a pass before which the full job has run so many passes of each chunk."""
        self._keep_if(lambda it, offset: offset == it.latest)
        for it in self._followed.values():
            it.latest = it.offset_after(earlier)
            it.begun.append((earlier, it.latest))
        _seek({name: it.latest for name, it in self._followed.items()})

    def pass_ends(self, chunk: int) -> None:
        """Measure the pass of a model `chunk`."""

        def has_usual_size(it: _Followed, offset: int) -> bool:
            size = offset - it.latest
            it.latest = offset
            it.highest = max(it.highest, offset)
            return 0 <= size == it.sizes.setdefault(chunk, size)

        self._keep_if(has_usual_size)

    def step_ends(self, passes: Sequence[int]) -> bool:
        """Go to the state after the full job's `passes`. Return whether all had its numbers."""
        from megatron.core import parallel_state, tensor_parallel

        followed = self._followed
        _seek({name: it.offset_after(passes) for name, it in followed.items()})
        self._known.update({name: it.sizes for name, it in followed.items()})
        # This one has another seed on each rank of an EP group, and microbatches change ranks.
        experts = followed.get(tensor_parallel.get_expert_parallel_rng_tracker_name())
        has_drawn = experts and any(experts.sizes.values())
        if has_drawn and parallel_state.get_expert_model_parallel_world_size() > 1:
            return False
        return len(followed) == self._count and all(
            it.offset_after(earlier) == offset
            for it in followed.values()
            for earlier, offset in it.begun
        )

    def _keep_if(self, is_regular: Callable[[_Followed, int], bool]) -> None:
        """Stop following the other generators, and let them repeat no number from now on."""
        states = _states()
        for name, it in [*self._followed.items()]:
            if name not in states or states[name].seed != it.start.seed:
                del self._followed[name]
            elif not is_regular(it, states[name].offset):
                del self._followed[name]
                _seek({name: max(it.highest, states[name].offset)})


def _default_generator() -> torch.Generator:
    return torch.cuda.default_generators[torch.cuda.current_device()]


def _raw_states() -> dict[str, Tensor]:
    return {_DEFAULT: _default_generator().get_state(), **rng_tracker.states()}


def _states() -> dict[str, _State]:
    return {name: _State(*it.view(torch.int64).tolist()) for name, it in _raw_states().items()}


def _seek(offsets: dict[str, int]) -> None:
    states = _raw_states()
    for name, offset in offsets.items():
        states[name] = states[name].clone()
        states[name].view(torch.int64)[1] = offset
    default = states.pop(_DEFAULT)
    if _DEFAULT in offsets:
        _default_generator().set_state(default)
    rng_tracker.load(states)
