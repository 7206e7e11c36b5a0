"""The imports that take most of the time until a script has begun to train."""

import gc
import os
from collections.abc import Iterable
from importlib import import_module

PRIVATE = ()
TORCH = ("torch._dynamo", "torch.distributed.checkpoint")
MEGATRON = ("megatron.training", "megatron.core.models.gpt")
BRIDGE = ("megatron.bridge.training.pretrain", "megatron.bridge.training.gpt_step")


def import_training(*, bridge: bool = False) -> None:
    """Import Megatron's training loop, and if asked that of Bridge, unless that is done."""
    _import((*MEGATRON, *TORCH, *BRIDGE * bridge))


def import_torch() -> None:
    """Import the parts of torch that it needs. They take half of the time, and start no CUDA."""
    _import(TORCH)


def _import(names: Iterable[str]) -> None:
    # Asked whether there is a GPU, torch would start the driver itself.
    os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
    # What is imported stays, so a search for garbage would only take time, now and later.
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        for name in names:
            import_module(name)
    finally:
        gc.freeze()
        if was_enabled:
            gc.enable()
