"""Finds out how long Megatron lets a rank wait for the others, as it would under torchrun."""

from __future__ import annotations

from typing import Any, Final

from everstep.trainer.megatron_loop.adapter.bridge.library import edit_config
from everstep.trainer.megatron_loop.adapter.wrapping import edit_arguments

DEFAULT_SECONDS: Final = 600.0


class DistributedTimeout:
    """The timeout of Megatron's process groups, which has its default until the flags are known."""

    def __init__(self) -> None:
        self.at_start = self.after_first_step = DEFAULT_SECONDS

    def install(self, *, is_bridge: bool) -> None:
        """Read the timeout as soon as the script has set it."""
        if is_bridge:
            edit_config(lambda config: self._read(config.dist))
        else:
            edit_arguments(self._read)

    def _read(self, flags: Any) -> None:
        self.at_start = 60.0 * flags.distributed_timeout_minutes
        later = getattr(flags, "distributed_timeout_seconds_after_init", None)
        self.after_first_step = float(later or self.at_start)
