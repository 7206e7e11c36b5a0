"""What everstep uses of Megatron to detect hangs and stragglers, and to inject faults."""

from __future__ import annotations

from typing import Final

from everstep.trainer.features.hangs.probes.fault_points import FaultPoints
from everstep.trainer.features.hangs.probes.waits import Waits
from everstep.trainer.hooks import torch_names
from everstep.trainer.hooks.hooks import Feature

_ITERATOR = "megatron.core.rerun_state_machine:RerunDataIterator"

FAULT_INJECTION: Final = Feature(
    "fault injection",
    without="Injected faults do not fire within steps.",
    hooks={
        FaultPoints: {
            "setup_model_and_optimizer": FaultPoints.set_up,
            "train_step(forward_backward_func?, optimizer)": FaultPoints.train_step,
            "evaluate(forward_step_func)": FaultPoints.evaluate,
            "save_checkpoint": FaultPoints.save,
            "maybe_save_dataloader_state": FaultPoints.before_tracker,
            "checkpoint_and_decide_exit": FaultPoints.end_step,
        }
    },
    of_torch=torch_names.FOR_FAULT_INJECTION,
)

HANG_DETECTION: Final = Feature(
    "hang detection",
    hooks={Waits: {f"{_ITERATOR}.__next__": Waits.read_microbatch, "train_step": Waits.train_step}},
)

STRAGGLER_DETECTION: Final = Feature(
    "straggler detection",
    without="Slow GPUs may go unnoticed.",
    uses=("megatron.core.transformer.dot_product_attention:DotProductAttention.forward",),
)
