"""The Triton kernels of the vocabulary-parallel cross entropy.

Only the kernels are replaced, so Transformer Engine's own code still asks the process group for its
rank and gathers the summaries. It passes every argument by name, which fixes the names here.

A rank summarizes each row of its logits by their maximum, the sum of their exponentials below that
maximum, the target's logit (-inf if another rank has it) and their sum.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from everstep.trainer.tools.emulator.engine import absent
from everstep.trainer.tools.emulator.engine.kernel import kernel, store, wide


class _Launched:
    """A Triton kernel is launched as `kernel[grid](...)`."""

    def __init__(self, function: Callable[..., None]) -> None:
        self._function = kernel(function)

    def __getitem__(self, grid: object) -> Callable[..., None]:
        return self._function


@_Launched
def cross_entropy_forward_kernel(**kwargs: Any) -> None:
    _finish(_summarize(kwargs, rank=0)[None], kwargs)


@_Launched
def cross_entropy_tp_pre_kernel(**kwargs: Any) -> None:
    store(kwargs["local_data_ptr"], _summarize(kwargs, kwargs["rank"]))


@_Launched
def cross_entropy_tp_post_kernel(**kwargs: Any) -> None:
    _finish(kwargs["gathered_data_ptr"].view(kwargs["world_size"], kwargs["n_rows"], -1), kwargs)


@_Launched
def cross_entropy_backward_kernel(**kwargs: Any) -> None:
    """The gradient overwrites the saved logits."""
    logits = wide(kwargs["saved_input_ptr"]).flatten(0, 1)
    smoothing = kwargs["label_smoothing"]
    maximum, total = kwargs["stats_ptr"].split(1, dim=1)
    wanted = _is_target(kwargs, kwargs["rank"]) * (1 - smoothing)
    wanted += smoothing / (kwargs["n_cols"] * kwargs["world_size"])
    dloss = kwargs["grad_output_ptr"].reshape(-1, 1)
    if kwargs["reduce_loss"]:
        dloss = dloss / kwargs["n_non_ignore_ptr"]
    grad = ((logits - maximum).exp() / total - wanted) * dloss
    store(kwargs["saved_input_ptr"], grad.masked_fill(_is_ignored(kwargs)[:, None], 0))


def _summarize(given: dict[str, Any], rank: int) -> Tensor:
    if given["COMPUTE_ARGMAX"]:
        absent.refuse("argmax in parallel_cross_entropy")
    if given["COPY_INPUT"]:
        store(given["saved_input_ptr"], given["X_ptr"])
    if given["COUNT_NON_IGNORE"]:
        store(given["n_non_ignore"], (~_is_ignored(given)).sum())
    logits = wide(given["X_ptr"]).flatten(0, 1)
    maximum = logits.amax(1)
    total = (logits - maximum[:, None]).exp().sum(1)
    target = logits.masked_fill(~_is_target(given, rank), -torch.inf).amax(1)
    return torch.stack([maximum, total, target, logits.sum(1)], 1)


def _finish(summaries: Tensor, given: dict[str, Any]) -> None:
    """Combine the summaries of all ranks into the loss and what the backward pass needs."""
    maxima, totals, targets, sums = summaries.unbind(2)
    maximum = maxima.amax(0)
    total = (totals * (maxima - maximum).exp()).sum(0)
    expected = targets.amax(0)
    if smoothing := given["label_smoothing"]:
        mean = sums.sum(0) / (given["n_cols"] * len(summaries))
        expected = expected * (1 - smoothing) + mean * smoothing
    store(given["loss_ptr"], (maximum - expected + total.log()).masked_fill(_is_ignored(given), 0))
    store(given["stats_ptr"], torch.stack([maximum, total], 1))


def _is_target(given: dict[str, Any], rank: int) -> Tensor:
    targets: Tensor = given["Y_ptr"].reshape(-1, 1)
    columns = given["n_cols"]
    return targets == torch.arange(rank * columns, (rank + 1) * columns, device=targets.device)


def _is_ignored(given: dict[str, Any]) -> Tensor:
    return torch.eq(given["Y_ptr"].flatten(), given["ignore_idx"])
