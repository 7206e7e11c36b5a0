"""Connects `trainer.megatron_loop.loggers` to Megatron's TensorBoard and W&B writers."""

from __future__ import annotations

import atexit
from contextlib import suppress
from importlib import import_module
from typing import Any

from everstep.trainer.megatron_loop.adapter import library
from everstep.trainer.megatron_loop.adapter.wrapping import Call
from everstep.trainer.megatron_loop.loggers import Loggers

PRIVATE = (
    "megatron.training.training:checkpoint_and_decide_exit",
    "megatron.training.training:save_checkpoint_and_time",
    "megatron.training.training:train",
)


def install(loggers: Loggers) -> None:
    """Wrap Megatron's functions to drive `loggers`. Call this in the last rank only.

    Call it before `MegatronLoop` is created. An iteration must be recorded as logged before its
    snapshot is taken, and the wrapper that is added last is the outermost.
    """
    loop = library.current()

    def train(call: Call) -> Any:
        loggers.begin(loop.first_iteration())
        return call()

    def save(call: Call) -> Any:
        # A checkpoint commits its iteration too.
        loggers.mark(loop.iteration(call))
        return loggers.once_written(call)

    def end_step(call: Call) -> Any:
        exits = call()
        loggers.mark(loop.iteration(call))
        return exits

    loop.on_tensorboard(loggers.follow_tensorboard)
    loop.around("train", train)
    loop.around("save_checkpoint_and_time", save)
    loop.around("checkpoint_and_decide_exit", end_step)
    with suppress(ImportError):
        loggers.follow_wandb(import_module("wandb"))
    atexit.register(loggers.close)
