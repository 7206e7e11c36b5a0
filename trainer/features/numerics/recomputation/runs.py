"""Checksums the two runs of a piece in one step: without gradients, and then recomputed."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn

_WORDS: Final = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
_SETTINGS: Final = (type(None), int, float, str, Enum)


class Run(NamedTuple):
    """One call of a piece."""

    form: list[object]
    """The shapes, types and other arguments, by which the kernels are chosen."""
    chance: list[bytes]
    """The states in which it has left the random generators."""
    inputs: Tensor
    output: Tensor
    """The checksums of the input tensors with the piece's weights, and those of its result."""


class Runs:
    """A forward hook that records the first call without gradients, and the first one with them.

    Megatron's schedules begin both their forward and their backward passes with the same
    microbatch. If a schedule does not, the inputs differ, and nothing is concluded. `chance`
    returns the states of the random generators.
    """

    def __init__(self, chance: Callable[[], list[bytes]] = list) -> None:
        self._chance = chance
        self.found: list[Run] = []
        self.has_run_without_gradients = False
        """Whether Megatron recomputes the piece, even if this step has given no checksums."""
        self._is_over = False

    def __call__(
        self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], output: Any
    ) -> None:
        if torch.compiler.is_compiling() or self._is_over:
            return
        is_recomputed = torch.is_grad_enabled()
        self._is_over = is_recomputed
        self.has_run_without_gradients |= not is_recomputed
        if len(self.found) == is_recomputed:
            # A job that has no memory to spare trains without the check.
            with torch.no_grad(), suppress(torch.OutOfMemoryError):
                inputs = [*args, *kwargs.values(), *module.parameters()]
                if run := _run_of(inputs, output, self._chance()):
                    self.found.append(run)


def _run_of(inputs: list[Any], output: Any, chance: list[bytes]) -> Run | None:
    """Return a call's checksums, or None if they could not cover all that its result depends on."""
    tensors = [it for it in inputs if type(it) in (Tensor, nn.Parameter)]
    settings = [it for it in inputs if isinstance(it, _SETTINGS)]
    is_plain = type(output) is Tensor and len(tensors) + len(settings) == len(inputs)
    # Kernels may leave the results for padding unwritten.
    if not is_plain or "padding" in str(settings):
        return None
    if any(it.device != output.device for it in tensors) or not output.numel():
        return None
    form: list[object] = [*((it.shape, it.dtype) for it in (*tensors, output)), *settings]
    # Changes that cancel in one direction would make different inputs pass for equal ones.
    sums = [part for it in tensors for part in _sums(it, kept=(0, it.ndim - 1))]
    return Run(form, chance, torch.cat(sums), _sums(output, kept=(output.ndim - 1,))[0])


def _sums(tensor: Tensor, kept: tuple[int, ...]) -> list[Tensor]:
    """Sum a tensor's bits over all dimensions but one, for each of `kept`. This makes no copy."""
    words = tensor.view(_WORDS[tensor.itemsize])
    if words.ndim < 2:
        return [words.flatten()]
    others = ([it for it in range(words.ndim) if it != one] for one in kept)
    return [words.sum(dimensions, dtype=words.dtype) for dimensions in others]
