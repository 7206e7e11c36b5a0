"""Patches that let megatron-core's DDP, optimizer and schedule run on a CPU."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch

CPU = torch.device("cpu")


def install() -> None:
    """Apply the patches for the rest of this process's life."""
    from megatron.core.models.common.embeddings import rotary_pos_embedding

    patch.multiple(
        torch.cuda, current_device=lambda: CPU, is_current_stream_capturing=lambda: False
    ).start()
    for name in ("zeros", "tensor"):
        patch.object(torch, name, _on_cpu(getattr(torch, name))).start()
    # Newer versions pass current_device() to torch.device, and expect it to be an integer.
    rotary_pos_embedding.torch = SimpleNamespace(**vars(torch) | {"device": lambda *_: CPU})
    plain_type = torch.Tensor.type

    def cuda_type(tensor: torch.Tensor, *wanted: Any) -> Any:
        if wanted:
            return plain_type(tensor, *wanted)
        return plain_type(tensor).replace("torch.", "torch.cuda.")

    patch.object(torch.Tensor, "type", cuda_type).start()


def _on_cpu(make: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
    return lambda *args, **kwargs: make(*args, **kwargs | {"device": CPU})
