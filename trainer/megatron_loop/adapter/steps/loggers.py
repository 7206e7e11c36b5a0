"""Connects `trainer.megatron_loop.loggers` to Megatron's TensorBoard and W&B writers."""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module
from typing import Any

from everstep.trainer.megatron_loop.adapter import library
from everstep.trainer.megatron_loop.adapter.wrapping import Call
from everstep.trainer.megatron_loop.loggers import Loggers


class LoggerHooks:
    """The hooks that drive `loggers`. Attach them in the last rank only."""

    def __init__(self, loggers: Loggers) -> None:
        self._loggers = loggers
        with suppress(ImportError):
            loggers.follow_wandb(import_module("wandb"))

    def set_writer(self, call: Call) -> None:
        from megatron.training import global_vars

        call()
        if (writer := global_vars.get_tensorboard_writer()) is not None:
            self._loggers.follow_tensorboard(writer)

    def set_up_bridge(self, call: Call) -> Any:
        if (writer := call.arguments["state"].tensorboard_logger) is not None:
            self._loggers.follow_tensorboard(writer)
        return call()

    def train(self, call: Call) -> Any:
        self._loggers.begin(library.current().first_iteration())
        return call()

    def save(self, call: Call) -> Any:
        # A checkpoint commits its iteration too.
        self._loggers.mark(library.current().iteration(call))
        return self._loggers.once_written(call)

    def end_step(self, call: Call) -> Any:
        exits = call()
        self._loggers.mark(library.current().iteration(call))
        return exits
