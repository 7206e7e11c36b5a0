"""Finds the moment after all of a script's initialization, and before all of its first step."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from everstep.trainer.hooks.wrapping import Call


@dataclass(frozen=True)
class LoopStart:
    """Calls `listener` at the top of the loop's body. Attach it once `train` has been called.

    `train` itself is too early, as `on_train_start` callbacks follow. `train_step` is too late,
    as callbacks, saves and skipped iterations may have changed the state for good by then.
    """

    listener: Callable[[], None]

    def update_batch_size(self, call: Call) -> Any:
        self.listener()
        return call()
