"""Counts one step of an everstep or Megatron rank with the emulator's meter."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from benchmarks.overhead.jobs import COUNTED_STEP

Counts = dict[str, dict[str, float]]
"""For each metric of `tests.emulator.meter`, the amount at each call site."""


class MeteredSteps:
    """A meter for one step. `counts` is set when the second step after COUNTED_STEP begins."""

    def __init__(self) -> None:
        self.counts: Counts | None = None
        self._meter: Any = None

    def begin_step(self, step: int) -> None:
        """Advance the meter. Call this method at the start of every step."""
        if step == COUNTED_STEP:
            self._meter = import_module("tests.emulator.meter").Meter()
        elif step == COUNTED_STEP + 1:
            self._meter.end_step()
        elif step == COUNTED_STEP + 2:
            self.counts = self._meter.result()
