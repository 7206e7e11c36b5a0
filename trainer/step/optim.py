"""Adam (Kingma & Ba 2015) with decoupled weight decay (Loshchilov & Hutter 2019), elementwise.

Replicas must stay bitwise equal although an element may lie at another place of another length of
vector in each of them. Kernels that fuse a multiplication with an addition round differently in
their vectorised body and in their scalar tail, so torch's own Adam does not promise that. Here
every kernel does one rounding per element, and the result cannot depend on where an element lies.

So the buffers may be updated window by window, and what is computed on the way takes no more memory
than two windows, whatever the state.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import groupby
from math import prod

import torch

from everstep.ntp.layout.atoms import Update
from everstep.ntp.model.local_shards import Placement
from everstep.trainer.config.run import USUALLY_UNDECAYED, TrainConfig
from everstep.trainer.step.shard_state import WINDOW, ShardState


@dataclass(frozen=True, slots=True)
class AdamSettings:
    """Coefficients of Adam; `weight_decay` applies to all parameters but those whose names match a
    pattern of `undecayed`, in which * stands for any text. Expert biases move by `bias_rate`.
    `groups` have the patterns of parameters with other learning rates."""

    beta1: float
    beta2: float
    epsilon: float
    weight_decay: float
    undecayed: tuple[str, ...] = USUALLY_UNDECAYED
    bias_rate: float = 1e-3
    groups: tuple[tuple[str, ...], ...] = ()


def adam_settings(train: TrainConfig) -> AdamSettings:
    """The coefficients that a configuration asks for."""
    return AdamSettings(
        train.adam_beta1,
        train.adam_beta2,
        train.adam_epsilon,
        train.weight_decay,
        train.no_weight_decay,
        groups=tuple(each.parameters for each in train.parameter_groups),
    )


class Adam:
    """Updates one ShardState. The count of updates is a function of the step.

    `windows` are what is updated at once, and `gradients` gives those of one; None: windows of a
    fixed size, and the gradients of the state.
    """

    def __init__(
        self,
        state: ShardState,
        settings: AdamSettings,
        windows: Sequence[slice] | None = None,
        gradients: Callable[[slice], torch.Tensor] | None = None,
    ) -> None:
        self._state = state
        self._settings = settings
        end = state.shards.trained
        windows = windows or [slice(start, start + WINDOW) for start in range(0, end, WINDOW)]
        self._windows = [slice(w.start, min(w.stop, end)) for w in windows if w.start < end]
        self._gradients = gradients or state.gradients.__getitem__
        longest = max((window.stop - window.start for window in self._windows), default=0)
        self._scratch = state.master.new_empty(2, longest)
        self._grouped = _grouped(state, settings)
        self._decayed = _decayed(state, settings) if settings.weight_decay else None

    def update(
        self,
        step: int,
        learning_rate: float,
        gradient_scale: float,
        between: Callable[[], None] = lambda: None,
        group_rates: Sequence[float] = (),
    ) -> None:
        """Apply the gradients of `step` (from 0), times `gradient_scale`, to parameters and
        moments.

        `between` is called once the moments are updated, before the parameters are.
        """
        for window in self._windows:
            self._update_moments(window, gradient_scale)
        between()
        for window in self._windows:
            self._update_master(window, step, (learning_rate, *group_rates))
        self._state.publish()

    def _update_moments(self, window: slice, gradient_scale: float) -> None:
        state, settings = self._state, self._settings
        gradient, scratch = self._scratch_for(window)
        torch.mul(self._gradients(window), gradient_scale, out=gradient)
        torch.mul(gradient, 1.0 - settings.beta1, out=scratch)
        state.first_moment[window].mul_(settings.beta1).add_(scratch)
        torch.mul(gradient, gradient, out=scratch)
        scratch.mul_(1.0 - settings.beta2)
        state.second_moment[window].mul_(settings.beta2).add_(scratch)

    def _update_master(self, window: slice, step: int, rates: Sequence[float]) -> None:
        state, settings = self._state, self._settings
        update, scratch = self._scratch_for(window)
        torch.div(state.second_moment[window], 1.0 - settings.beta2 ** (step + 1), out=scratch)
        scratch.sqrt_().add_(settings.epsilon)
        torch.div(state.first_moment[window], 1.0 - settings.beta1 ** (step + 1), out=update)
        update.div_(scratch)
        master = state.master[window]
        if self._decayed is not None:
            torch.mul(master, settings.weight_decay, out=scratch)
            update.add_(scratch.mul_(self._decayed[window]))
        for start, stop, group in self._grouped:
            if start < window.stop and window.start < stop:
                update[max(0, start - window.start) : stop - window.start].mul_(rates[group])
        master.sub_(update)

    def _scratch_for(self, window: slice) -> tuple[torch.Tensor, torch.Tensor]:
        first, second = self._scratch[:, : window.stop - window.start]
        return first, second


def _grouped(state: ShardState, settings: AdamSettings) -> list[tuple[int, int, int]]:
    """Runs of elements with their group of parameters, from 1; 0: none."""

    def group(placement: Placement) -> int:
        name, groups = placement.spec.parameter, enumerate(settings.groups, start=1)
        return next((n for n, some in groups if any(fnmatchcase(name, each) for each in some)), 0)

    runs = ((number, list(run)) for number, run in groupby(state.shards.placements, group))
    return [(run[0].offset, run[-1].offset + prod(run[-1].shape), number) for number, run in runs]


def _decayed(state: ShardState, settings: AdamSettings) -> torch.Tensor:
    """1 where weight decay applies, 0 elsewhere."""
    # A byte an element, as the mask is as long as the state.
    mask = torch.zeros_like(state.master, dtype=torch.uint8)
    for placement in state.shards.placements:
        name, is_trained = placement.spec.parameter, placement.spec.update is Update.GRADIENT
        if is_trained and not any(fnmatchcase(name, pattern) for pattern in settings.undecayed):
            state.shards.tensor(mask, placement).fill_(1)
    return mask
