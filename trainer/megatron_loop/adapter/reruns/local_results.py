"""A rank's own loss and gradient norm, before they are reduced with the other replicas'."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from everstep.trainer.megatron_loop.adapter import library
from everstep.trainer.megatron_loop.adapter.wrapping import Call, around, wrap


class LocalResults:
    """The hook that records them in the `repeated` step, for a job with a policy and for guests.

    With `--rerun-mode disabled`, it also keeps a NaN from raising an error on a single rank. The
    NaN then reaches the step's loss or gradient norm, where the policy applies.
    """

    def __init__(self, repeated: int | None) -> None:
        self._repeated = repeated
        self._losses: list[Any] = []
        self._norms: list[Any] = []
        self._records = False
        self.error: RuntimeError | None = None
        """The first error that Megatron would have raised for a NaN."""

    def train_step(self, call: Call) -> Any:
        from megatron.core.rerun_state_machine import RerunMode, get_rerun_state_machine

        step = library.current().iteration(call)
        if step != self._repeated and get_rerun_state_machine().get_mode() != RerunMode.DISABLED:
            return call()
        if step == self._repeated and (passes := call.arguments.get("forward_backward_func")):
            call.arguments["forward_backward_func"] = wrap(passes, self.run_passes)
        with self.watching_checks(step):
            return call()

    @contextmanager
    def watching_checks(self, step: int) -> Iterator[None]:
        """Intercept Megatron's checks in the `with` block. A guest has no `train_step` for that."""
        from megatron.core.rerun_state_machine import get_rerun_state_machine

        machine, self._records = get_rerun_state_machine(), step == self._repeated
        # This is no lasting hook, because older versions tell their checks apart by the caller.
        around(machine, "validate_result", self._validate)
        try:
            yield
        finally:
            del machine.validate_result

    def of_groups(self, own: int, groups: int) -> list[tuple[float, float]]:
        """Return the loss and gradient norm of each group of ranks. All ranks must call this."""
        rows = torch.zeros(groups, 3, dtype=torch.float64, device="cpu")
        for loss in self._losses:
            # A microbatch has either a mean, or a sum and a number of tokens.
            parts = loss if isinstance(loss, tuple | list) else torch.as_tensor(loss).flatten()
            rows[own, 0] += float(parts[0])
            rows[own, 1] += float(parts[1]) if len(parts) == 2 else 1.0
        rows[own, 2] = sum(float(norm) ** 2 for norm in self._norms)
        torch.distributed.all_reduce(rows := rows.cuda())
        return [(total / (count or 1), math.sqrt(square)) for total, count, square in rows.tolist()]

    def run_passes(self, passes: Callable[[], Any]) -> Any:
        """Call Megatron's schedule, and keep the losses that it returns."""
        reports = passes()
        self._losses = [next(iter(it.values())) for it in reports if isinstance(it, dict) and it]
        return reports

    def _validate(self, call: Call) -> None:
        result = call.arguments["result"]
        is_number = isinstance(result, torch.Tensor) and result.numel() == 1
        if self._records and is_number and "grad norm" in call.arguments.get("message", ""):
            self._norms.append(result)
        try:
            call()
        except RuntimeError as error:
            if not is_number or result.isfinite():
                raise
            self.error = self.error or error.with_traceback(None)
