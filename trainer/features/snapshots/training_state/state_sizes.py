"""Predicts the size of the state that an optimizer creates in its first update."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor


def state_bytes_per_element(optimizer: Any, weight: Tensor) -> int:
    """Return the bytes of state for each element of `weight`. Unknown optimizers count as Adam."""
    # Transformer Engine's FusedAdam, which the precision-aware optimizer configures.
    if dtypes := getattr(optimizer, "name_to_dtype_map", None):
        moments: int = dtypes["exp_avg"].itemsize + dtypes["exp_avg_sq"].itemsize
        if not optimizer.master_weights:
            return moments
        if getattr(optimizer, "store_param_remainders", False) and weight.dtype == torch.bfloat16:
            return moments + torch.int16.itemsize
        return moments + int(dtypes["master_param"].itemsize)
    defaults = getattr(optimizer, "defaults", {})
    if "betas" not in defaults:
        # SGD and Muon.
        for name in defaults.keys() & {"momentum", "momentum_beta"}:
            return weight.itemsize if defaults[name] else 0
    return 2 * torch.float32.itemsize
