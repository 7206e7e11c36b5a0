"""Computes the norms of a rank's own gradients, if a step needs them and Megatron checks none.

This happens where Megatron would check a bucket, because only there are its gradients complete and
not yet reduced. Unlike that check, it never waits for the GPU.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy
from typing import Any, Final

import torch
from torch import Tensor

from everstep.trainer.hooks import hooks
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.wrapping import Call


class LocalNorms:
    """The hook that computes them. It enters Megatron only once a step is measured."""

    def __init__(self) -> None:
        self._is_attached = False
        self._norms: list[Tensor] | None = None
        self._has_checked = False
        self._captured: list[Tensor] = []
        """The norms that a full-iteration CUDA graph computes whenever it is replayed."""

    @contextmanager
    def added_to(self, norms: list[Tensor], *, has_checked: bool) -> Iterator[None]:
        """Append the norm of each bucket that the `with` block reduces.

        If the caller `has_checked` norms already, those that Megatron checks for NaNs are left out.
        """
        if not self._is_attached:
            hooks.attach(self)
            self._is_attached = True
        outer, self._norms = self._norms, norms
        self._has_checked = has_checked
        try:
            yield
        finally:
            self._norms = outer
        if self._captured and not norms:
            norms.extend(torch.stack(self._captured))

    def start_grad_sync(self, call: Call) -> Any:
        if self._norms is None:
            return call()
        group = call.arguments["self"]
        config = group.ddp_config
        if self._has_checked and config.check_for_nan_in_grad:
            return call()
        norms = self._captured if torch.cuda.is_current_stream_capturing() else self._norms
        megatrons_check = group.check_grads
        is_checked = config.check_for_nan_in_grad or config.check_for_large_grads

        def measure(*args: Any, **kwargs: Any) -> None:
            norms.extend(_norm_of(bucket.grad_data) for bucket in group.buckets)
            if is_checked:
                megatrons_check(*args, **kwargs)

        if not is_checked:
            config = copy(config)
            config.check_for_nan_in_grad = True
        # `mock.patch` would take ten times as long, for each bucket.
        held = vars(group)
        replaced = {name: held[name] for name in ("ddp_config", "check_grads") if name in held}
        held.update(ddp_config=config, check_grads=measure)
        try:
            return call()
        finally:
            del held["check_grads"]
            held.update(replaced)


def _norm_of(gradients: Tensor) -> Tensor:
    # The norm of sound float16 gradients may exceed that type's range.
    dtype = torch.promote_types(gradients.dtype, torch.float32)
    norm: Tensor = torch.linalg.vector_norm(gradients.detach(), dtype=dtype)
    return norm


_BUFFERS = "megatron.core.distributed.param_and_grad_buffer"
_GROUP = f"{_BUFFERS}:_ParamAndGradBucketGroup"
_CONFIG = "megatron.core.distributed:DistributedDataParallelConfig"

LOCAL_NORMS: Final = Feature(
    "local gradient norms",
    without="Only Megatron's NaN check shows which replica has computed a wrong gradient.",
    hooks={LocalNorms: {f"{_GROUP}.start_grad_sync": LocalNorms.start_grad_sync}},
    uses=(
        f"{_BUFFERS}:_ParamAndGradBucket.grad_data",
        f"{_CONFIG}.check_for_large_grads",
        f"{_CONFIG}.check_for_nan_in_grad",
        f"{_GROUP}.buckets",
        f"{_GROUP}.check_grads",
        f"{_GROUP}.ddp_config",
    ),
)
