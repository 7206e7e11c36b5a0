"""Keeps Bridge's `most_recent_k` from deleting the checkpoints from before a loss spike."""

from __future__ import annotations

from collections.abc import Callable

from everstep.trainer.megatron_loop.adapter.wrapping import Call


class MostRecent:
    """Postpones the deletion of old checkpoints to the first save after the spike."""

    def __init__(self, is_in_spike: Callable[[], bool]) -> None:
        self._is_in_spike = is_in_spike

    def delete_older(self, call: Call) -> None:
        if not self._is_in_spike():
            call()
