"""A loss curve as a run, a log or TensorBoard has it. Iterations count from 1, as in Megatron."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import chain
from typing import Final, TypeVar

import msgspec

MAIN_LOSS: Final = "lm loss"
UNNAMED: Final = ""
"""The name of a run's main loss, for which steps.jsonl has none."""
_OF_MODEL: Final = re.compile(r"load_balancing_loss|z_loss|mtp_\d|indexer")
"""The losses that Megatron adds, and prints first if the first iteration was skipped."""
Value = TypeVar("Value")


class Reading(msgspec.Struct, frozen=True, gc=False):
    """The losses of an iteration, or their means over a window that ends with it.

    A log does not say where a window begins. It begins with one of `firsts`, or perhaps with one of
    `guesses`, which are believed only if the other curve has the same mean there.
    """

    losses: Mapping[str, float]
    firsts: tuple[int, ...]
    consumed: int | None = None
    """The number of samples that the run has consumed so far."""
    skipped: int = 0
    """The number of its iterations without an update, as after an overflow in float16."""
    guesses: tuple[int, ...] = ()

    def loss(self, name: str) -> float:
        """Return a loss, or NaN if it is missing or not finite."""
        value = self.losses.get(name, math.nan)
        return value if math.isfinite(value) else math.nan


@dataclass(frozen=True, slots=True)
class Curve:
    """The `readings` by ascending iteration, which usually lie `interval` iterations apart."""

    readings: Mapping[int, Reading]
    names: tuple[str, ...]
    interval: int = 1
    is_log: bool = False
    """Whether the losses have seven digits, and leave out the skipped iterations."""

    @property
    def main(self) -> str:
        """The name of the loss that the script's loss function reports first."""
        known = (name for name in (UNNAMED, MAIN_LOSS) if name in self.names)
        own = (name for name in self.names if not _OF_MODEL.search(name))
        return next(chain(known, own), self.names[0])


def put_last(found: dict[int, Value], iteration: int, value: Value) -> None:
    """Add an iteration, and remove what an earlier launch has logged from there on."""
    while found and next(reversed(found)) >= iteration:
        found.popitem()
    found[iteration] = value
