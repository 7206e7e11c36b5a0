"""The slow imports, which take most of a script's startup time."""

import gc
import os
from collections.abc import Iterable
from importlib import import_module

TORCH = ("torch._dynamo", "torch.distributed.checkpoint")
MEGATRON = ("megatron.training", "megatron.core.models.gpt")
BRIDGE = ("megatron.bridge.training.pretrain", "megatron.bridge.training.gpt_step")


def import_training(*, bridge: bool = False) -> None:
    """Import Megatron's training loop, and also Megatron Bridge's if `bridge` is set."""
    _import((*MEGATRON, *TORCH, *BRIDGE * bridge))


def import_torch() -> None:
    """Import the parts of torch that Megatron needs. They take half the time, and start no CUDA."""
    _import(TORCH)


def _import(names: Iterable[str]) -> None:
    # Without this, torch would initialize the CUDA driver to check whether there is a GPU.
    os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
    # Imported objects stay alive, so scanning them for garbage would only waste time.
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        for name in names:
            import_module(name)
    finally:
        gc.freeze()
        if was_enabled:
            gc.enable()
