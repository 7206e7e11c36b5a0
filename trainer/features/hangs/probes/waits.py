"""Finds out when a rank waits for data, and how long Megatron lets it wait for other ranks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from everstep.trainer.hooks import arguments
from everstep.trainer.hooks.wrapping import Call

DEFAULT_SECONDS: Final = 600.0


@dataclass
class Waits:
    """The hooks for hang detection. The timeouts have their default until the flags are known."""

    read: Callable[[Call], Any]
    """The function through which Megatron reads each microbatch, in training and evaluation."""
    step_returned: Callable[[], None]
    timeout_at_start: float = DEFAULT_SECONDS
    timeout_after_first_step: float = DEFAULT_SECONDS

    def read_microbatch(self, call: Call) -> Any:
        return self.read(call)

    def train_step(self, call: Call) -> Any:
        result = call()
        self.step_returned()
        return result

    def read_flags(self, call: Call) -> Any:
        arguments.edit(call.arguments["args"], self._read)
        return call()

    def read_bridge_config(self, call: Call) -> Any:
        self._read(call.arguments["cfg"].dist)
        return call()

    def _read(self, flags: Any) -> None:
        self.timeout_at_start = 60.0 * flags.distributed_timeout_minutes
        later = getattr(flags, "distributed_timeout_seconds_after_init", None)
        self.timeout_after_first_step = float(later or self.timeout_at_start)
