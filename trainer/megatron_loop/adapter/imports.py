"""The imports that take most of the time until a script has begun to train."""

import os
from importlib import import_module

PRIVATE = ()
MODULES = (
    "megatron.training",
    "megatron.core.models.gpt",
    "torch.distributed.checkpoint",
    "torch._dynamo",
)


def import_training() -> None:
    """Import Megatron's training loop, unless that is done."""
    # Asked whether there is a GPU, torch would start the driver itself.
    os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
    for name in MODULES:
        import_module(name)
