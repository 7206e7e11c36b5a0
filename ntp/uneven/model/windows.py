"""Window sizes for operations that scan all of a TP rank's state.

Intermediate results take only the memory of one window, whatever the size of the state. A CPU is
fastest when a window fits in its cache. A GPU is fastest when each kernel runs for longer than it
takes to launch the next one.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

CACHED = 1 << 16
LAUNCHED = 1 << 24
"""The number of elements that a GPU processes at a time when it scans its training state. As 64-bit
numbers they take 128 MiB, which is needed only while no activations are kept."""


def window_on(device: torch.device) -> int:
    """Return how many elements to process at a time on `device` when scanning large tensors."""
    return CACHED if device.type == "cpu" else LAUNCHED


def square_norm(parts: Sequence[Tensor]) -> Tensor:
    """Return the squared L2 norm of one or more flat tensors, in float64 on their device."""
    if parts[0].is_cuda:
        return torch.stack(torch._foreach_norm(list(parts))).double().square().sum()
    # A CPU accumulates sequentially, which would lose precision in float32.
    windows = (window for part in parts for window in part.split(CACHED))
    norms = [torch.linalg.vector_norm(window, dtype=torch.float64) for window in windows]
    return torch.stack(norms).square().sum()
