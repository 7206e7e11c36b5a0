"""The optimizer of one slot: a state for each part that its replica holds.

By default there is one part, which is all of the state, and every replica holds it: the model
computes with that state itself. Where the optimizer's state is divided among replicas, the model
has buffers of its own. An update takes the gradients of a part from there, a few tensors at a time,
and gives the new parameters back; those of other parts come from other replicas
(`ntp.sync.parameter_gather`).

Every holder of a part applies the same update to the same gradients, so mirrors need no copies of
the state, and have the same bits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from math import prod

import torch

from everstep.ntp.layout.parts import Part
from everstep.ntp.layout.ranges import Range
from everstep.ntp.model.local_shards import Placement
from everstep.ntp.model.router import follow_counts
from everstep.trainer.step.optim import Adam, AdamSettings
from everstep.trainer.step.shard_state import WINDOW, ShardState, SlotBuffers
from everstep.trainer.step.weights_digest import WeightsDigest

Copies = tuple[list[torch.Tensor], list[torch.Tensor]]
"""Where to copy, and what, one by one."""


class HeldPart:
    """One part, with its `state`, beside the buffers of the `model`; None: all of the state, which
    the model computes with."""

    def __init__(
        self, part: Part | None, state: ShardState, model: SlotBuffers, settings: AdamSettings
    ) -> None:
        self.part = part
        self.state = state
        self.digest = WeightsDigest(state)
        self._published: Copies | None = None
        # These come last in both, in one order.
        counting = [
            [p for p in s.shards.placements if p.spec.counts_tokens] for s in (state, model)
        ]
        self._counters = [
            partial(
                follow_counts,
                here.spec.update,
                state.shards.tensor(state.master, here),
                model.shards.tensor(model.gradients, there),
                settings.bias_rate,
            )
            for here, there in zip(*counting, strict=True)
        ]
        if part is None:
            self._adam = Adam(state, settings)
            return
        self._gradients = _Gradients(state, model)
        self._adam = Adam(state, settings, self._gradients.windows, self._gradients.load)
        pairs = list(_pairs(state, model))
        self._published = (
            [model.shards.view(model.parameters, there, atoms) for _, there, atoms in pairs],
            [state.shards.view(state.master, here, atoms) for here, _, atoms in pairs],
        )
        torch._foreach_copy_(*self._published)

    def update(
        self,
        step: int,
        learning_rate: float,
        gradient_scale: float,
        between: Callable[[], None] = lambda: None,
        group_rates: Sequence[float] = (),
    ) -> None:
        """See `trainer.step.optim.Adam.update`."""
        for follow in self._counters:
            follow()
        self._adam.update(step, learning_rate, gradient_scale, between, group_rates)
        if self._published is not None:
            torch._foreach_copy_(*self._published)


class _Gradients:
    """The model's gradients of a part, window by window, in the order of the part's flat tensors.

    A window has whole tensors, of `trainer.step.shard_state.WINDOW` elements or a single one.
    """

    def __init__(self, state: ShardState, model: SlotBuffers) -> None:
        self.windows = _windows(state.shards.placements)
        longest = max(window.stop - window.start for window in self.windows)
        self._window = state.master.new_empty(longest)
        self._copies: dict[int, Copies] = {window.start: ([], []) for window in self.windows}
        starts = [window.start for window in self.windows]
        for here, there, atoms in _pairs(state, model):
            start = max(start for start in starts if start <= here.offset)
            # The map of the part, as if its flat tensor began with this window.
            shifted = Placement(here.spec, here.offset - start, here.shape)
            targets, sources = self._copies[start]
            targets.append(state.shards.view(self._window, shifted, atoms))
            sources.append(model.shards.view(model.gradients, there, atoms))

    def load(self, window: slice) -> torch.Tensor:
        """Those of one window, until the next call."""
        if self._copies[window.start][0]:
            torch._foreach_copy_(*self._copies[window.start])
        return self._window[: window.stop - window.start]


def _windows(placements: Sequence[Placement]) -> list[slice]:
    windows: list[slice] = []
    start = stop = 0
    for placement in placements:
        end = placement.offset + prod(placement.shape)
        if end - start > WINDOW and stop > start:
            windows.append(slice(start, stop))
            start = stop
        stop = end
    return [*windows, slice(start, stop)]


def _pairs(
    part: ShardState, model: SlotBuffers
) -> Iterator[tuple[Placement, Placement, Range | None]]:
    """Each range of atoms of the part, with the placements of its tensor in both."""
    placements = {placement.spec.name: placement for placement in model.shards.placements}
    for placement in part.shards.placements:
        spec = placement.spec
        for atoms in part.shards.atoms(spec) if spec.axis is not None else (None,):
            yield placement, placements[spec.name], atoms


def weights_digests(
    held: Sequence[HeldPart], holders: Sequence[Sequence[int]], replica: int
) -> tuple[list[int], int]:
    """What a slot of `replica` adds to the digests of each copy of the model, and the digest of
    replicated tensors. Owners have the first copy, and so on; without `holders`, each replica has
    one."""
    copies = [0] * max(map(len, holders), default=1)
    replicated = 0
    for each in held:
        own, replicated = each.digest.parts()
        copy = holders[each.part.number].index(replica) if each.part is not None else 0
        copies[copy] = (copies[copy] + own) % (1 << 64)
    return copies, replicated
