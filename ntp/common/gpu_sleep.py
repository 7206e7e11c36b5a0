"""Calibrates the kernel with which an injected fault slows a GPU down."""

from __future__ import annotations

import torch


def cycles_per_millisecond() -> float:
    """Return the argument that makes `torch.cuda._sleep` take one millisecond on this GPU."""
    before, after = (torch.cuda.Event(enable_timing=True) for _ in range(2))
    torch.cuda._sleep(1)  # The first call loads its kernel.
    before.record()
    torch.cuda._sleep(10**7)
    after.record()
    after.synchronize()
    return 10**7 / float(before.elapsed_time(after))
