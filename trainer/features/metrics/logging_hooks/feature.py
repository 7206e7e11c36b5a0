"""What everstep uses of Megatron to continue TensorBoard's log."""

from __future__ import annotations

from typing import Final

from everstep.trainer.features.metrics.logging_hooks.writers import LoggerHooks
from everstep.trainer.hooks.hooks import Feature

TENSORBOARD: Final = Feature(
    "continuing TensorBoard's log",
    without="After a recovery, TensorBoard may show some iterations twice.",
    hooks={
        LoggerHooks: {
            "megatron.training.global_vars:_set_tensorboard_writer": LoggerHooks.set_writer
        },
    },
    uses=("megatron.training.global_vars:get_tensorboard_writer",),
)
