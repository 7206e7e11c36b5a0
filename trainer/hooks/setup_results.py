"""Reads what `setup_model_and_optimizer` returns, to which a fork may have added values."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any


def stock_results(results: Sequence[Any]) -> Sequence[Any]:
    """Return the model, the optimizer and the scheduler, without any further values that are None.

    Any other value, such as an averaged model, may be state that snapshots and everstep's own saves
    would lack. Like any wrong assumption of a hook, it costs the job its hooks (`own_bugs`).
    """
    if len(results) == 3:
        return results
    match [it for it in results if it is not None]:
        case [model]:  # With --skip-train, or in a guest.
            return model, None, None
        case [model, optimizer, scheduler] if hasattr(optimizer, "get_loss_scale"):
            return model, optimizer, scheduler
    kinds = ", ".join(type(it).__name__ for it in results)
    raise AssertionError(
        f"setup_model_and_optimizer returned ({kinds}), but the hooks need any value beyond the "
        "model, the optimizer and the scheduler to be None. Switch it off, or launch the job with "
        "megatron.protection=restarts"
    )
