"""Connects `trainer.megatron_loop.loggers` to Megatron's TensorBoard and W&B writers."""

from __future__ import annotations

import atexit
from contextlib import suppress
from importlib import import_module
from typing import Any

from everstep.trainer.megatron_loop.adapter.state import counters
from everstep.trainer.megatron_loop.adapter.wrapping import Call, around
from everstep.trainer.megatron_loop.loggers import Loggers

PRIVATE = (
    "megatron.training.global_vars:_set_tensorboard_writer",
    "megatron.training.training:checkpoint_and_decide_exit",
    "megatron.training.training:save_checkpoint_and_time",
    "megatron.training.training:train",
)


def install(loggers: Loggers) -> None:
    """Call it in the last rank, before `MegatronLoop` is made: an iteration must be marked before
    its snapshot is taken, and the wrapper that is added last is the outermost."""
    from megatron.training import global_vars, training

    def set_tensorboard_writer(call: Call) -> None:
        call()
        if (writer := global_vars.get_tensorboard_writer()) is not None:
            loggers.follow_tensorboard(writer)

    def train(call: Call) -> Any:
        loggers.begin(counters().iteration)
        return call()

    def save(call: Call) -> Any:
        # A checkpoint commits its iteration too.
        loggers.mark(call.arguments["iteration"])
        return loggers.once_written(call)

    def end_step(call: Call) -> Any:
        exits = call()
        loggers.mark(call.arguments["iteration"])
        return exits

    around(global_vars, "_set_tensorboard_writer", set_tensorboard_writer)
    around(training, "train", train)
    around(training, "save_checkpoint_and_time", save)
    around(training, "checkpoint_and_decide_exit", end_step)
    with suppress(ImportError):
        loggers.follow_wandb(import_module("wandb"))
    atexit.register(loggers.close)
