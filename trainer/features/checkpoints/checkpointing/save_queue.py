"""Spares a synchronous save the process that Megatron starts to collect its results.

Up to Megatron 0.20, a rank's first save spawns a `multiprocessing` manager for a queue. That
process imports the script, torch and Megatron again, while all GPUs wait. A job would pay for that
after every recovery, although a synchronous save uses both ends of the queue in the rank itself.
"""

from __future__ import annotations

from queue import Queue
from typing import Any

from everstep.trainer.hooks.wrapping import Call


class SaveQueue:
    """The hooks that give a synchronous save a plain queue. Other saves keep Megatron's."""

    def __init__(self) -> None:
        self._is_synchronous = False

    def save(self, call: Call) -> Any:
        self._is_synchronous = True
        try:
            return call()
        finally:
            self._is_synchronous = False

    def results_queue(self, call: Call) -> Any:
        return Queue() if self._is_synchronous else call()
