"""A rank's own loss and gradient norm, before they are reduced with the other replicas'.

An intermittent fault does not repeat, so they must come from the step's first run. A healthy step
only keeps references to the scalars that it computes anyway: the losses that the script reports,
and the norms that Megatron checks. They stay unread unless the step turns out to be suspect.

The losses are unknown if the script all-reduces them itself, or if a full-iteration CUDA graph
overwrites them. With FSDP, the norms are unknown.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils._pytree import tree_leaves

from everstep.trainer.features.numerics.judging.rank_result import RankResult
from everstep.trainer.features.numerics.rerun_hooks.local_norms import LocalNorms
from everstep.trainer.hooks import library
from everstep.trainer.hooks.wrapping import Call

STEPS_KEPT: Final = 2
"""The ranks learn of a spike at the end of the next step."""
MAX_BYTES: Final = 512
"""CUDA's smallest allocation. A loss with a larger storage is a view, perhaps of an activation."""

Loss = list[Tensor | float]
"""A microbatch's mean loss, or its sum and its number of tokens, in one tensor or in two values."""


@dataclass(slots=True)
class _Run:
    """The latest run of a step's passes, with its values still on the GPU."""

    step: int
    losses: list[Loss] = field(default_factory=list)
    norms: list[Tensor] = field(default_factory=list)
    is_measured: bool = False

    def on_host(self) -> RankResult:
        losses = [[number for part in loss for number in _numbers(part)] for loss in self.losses]
        # A rank with only frozen parameters has no bucket to measure.
        has_norm = bool(self.norms) or self.is_measured
        return RankResult(
            sum(loss[0] for loss in losses),
            sum(loss[1] if len(loss) == 2 else 1.0 for loss in losses),
            math.hypot(*(norm.item() for norm in self.norms)) if has_norm else None,
        )


class LocalResults:
    """The hook that keeps them. A step that `is_measured` may launch kernels to complete them.

    With `--rerun-mode disabled`, it also keeps a NaN from raising an error on a single rank,
    provided that the NaN reaches the step's loss or gradient norm, where all ranks see it.
    """

    def __init__(self, is_measured: Callable[[int], bool]) -> None:
        self._is_measured = is_measured
        self._norms = LocalNorms()
        self._runs = deque[_Run](maxlen=STEPS_KEPT)
        self._sees_checks = False
        self._replay: _Run | None = None
        self.error: RuntimeError | None = None
        """The first error that Megatron would have raised for a NaN in the latest step."""

    def train_step(self, call: Call) -> Any:
        if passes := call.arguments.get("forward_backward_func"):
            call.arguments["forward_backward_func"] = partial(self.run_passes, passes)
        with self.watching(library.current().iteration(call)):
            result = call()
        if self.error and not _shows_nan(result):
            raise self.error
        return result

    @contextmanager
    def watching(self, step: int) -> Iterator[None]:
        """Intercept Megatron's checks in the `with` block. A guest has no `train_step` for that."""
        from megatron.core import rerun_state_machine as megatron

        self._runs.append(_Run(step))
        self.error = None
        machine = megatron.get_rerun_state_machine()
        # Older versions tell their checks apart by the calling line, which a wrapper would hide.
        goes_by_line = hasattr(getattr(megatron, "Caller", None), "lineno")
        self._sees_checks = not goes_by_line or machine.get_mode() == megatron.RerunMode.DISABLED
        if not self._sees_checks:
            yield
            return
        scripts_own = vars(machine).get("validate_result")
        machine.validate_result = partial(self._validate, machine.validate_result)
        try:
            yield
        finally:
            del machine.validate_result
            if scripts_own is not None:
                machine.validate_result = scripts_own

    def run_passes(self, passes: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call Megatron's schedule, and keep what it computes."""
        # Megatron's rerun in place replaces the first run, whose gradients it discards.
        run = self._runs[-1] = _Run(self._runs[-1].step)
        if self._is_measured(run.step):
            with self.all_norms():
                reports = passes(*args, **kwargs)
            run.losses = [[*map(_copy_of, loss)] for loss in _losses_in(reports)]
        else:
            reports = passes(*args, **kwargs)
            run.losses = _losses_in(reports)
        earlier = self._runs[0]
        if earlier is not run and _overwrites(_losses_in(reports, most=1), earlier.losses):
            earlier.losses = []
        return reports

    @contextmanager
    def all_norms(self) -> Iterator[list[Tensor]]:
        """Yield the list that gets the norm of each bucket, also if Megatron checks none."""
        run = self._replay or self._runs[-1]
        run.is_measured = True
        with self._norms.added_to(run.norms, has_checked=self._sees_checks):
            yield run.norms

    @contextmanager
    def unchecked(self) -> Iterator[list[Tensor]]:
        """Like `all_norms`, for a replay. Megatron judges none of its results, and none is kept."""
        self._replay = _Run(self._runs[-1].step)
        try:
            with self.all_norms() as norms:
                yield norms
        finally:
            self._replay = None

    def own(self, step: int) -> RankResult:
        """Wait for the GPU, and return what is known of this rank's result of `step`."""
        # With overlapped communication, a norm may come from another stream.
        torch.cuda.synchronize()
        return next((it.on_host() for it in reversed(self._runs) if it.step == step), RankResult())

    def of_ranks(self, step: int) -> list[RankResult]:
        """Return the result of each rank in this world. All of them must call this."""
        own = self.own(step)
        row = own.loss_sum, own.terms, own.grad_norm or 0.0, own.grad_norm is not None
        rows = torch.zeros(dist.get_world_size(), len(row), dtype=torch.float64, device="cpu")
        rows[dist.get_rank()] = rows.new_tensor(row)
        rows = rows.cuda()
        dist.all_reduce(rows)
        return [
            RankResult(loss_sum, terms, norm if has_norm else None)
            for loss_sum, terms, norm, has_norm in rows.tolist()
        ]

    def _validate(self, validate: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        result = args[0] if args else kwargs.get("result")
        if not isinstance(result, Tensor) or result.numel() != 1:
            return None if self._replay else validate(*args, **kwargs)
        norms = (self._replay or self._runs[-1]).norms
        is_norm = "local grad norm" in str(kwargs.get("message")) and not result.requires_grad
        # Megatron checks each norm twice in a row, for NaN and for Inf.
        if is_norm and not (norms and norms[-1] is result):
            norms.append(result)
        try:
            return None if self._replay else validate(*args, **kwargs)
        except RuntimeError as error:
            if result.isfinite():
                raise
            self.error = self.error or error.with_traceback(None)
            return None


def _losses_in(reports: Any, most: int | None = None) -> list[Loss]:
    """Return the first value that each microbatch reports, or nothing if its form is unknown."""
    losses = []
    for report in reports[:most] if isinstance(reports, list) else ():
        if not (isinstance(report, dict) and report):
            continue
        value = next(iter(report.values()))
        parts = value if isinstance(value, tuple | list) else (value,)
        if not 1 <= sum(map(_size_of, parts)) <= 2:
            return []
        losses.append([it.detach() if getattr(it, "requires_grad", False) else it for it in parts])
    return losses


def _size_of(part: object) -> float:
    """Return how many numbers `part` has, or infinity if it is not safe to keep and read."""
    if type(part) is Tensor and part.layout == torch.strided:
        return part.numel() if part.untyped_storage().nbytes() <= MAX_BYTES else math.inf
    return 1 if isinstance(part, int | float) else math.inf


def _overwrites(new: list[Loss], old: list[Loss]) -> bool:
    """Return whether two steps report the same tensor, as those of a full-iteration graph do."""
    firsts = [losses[0][0] for losses in (new, old) if losses]
    addresses = [it.data_ptr() for it in firsts if isinstance(it, Tensor)]
    return len(addresses) == 2 and addresses[0] == addresses[1]


def _copy_of(part: Tensor | float) -> Tensor | float:
    return part.clone() if isinstance(part, Tensor) else part


def _numbers(part: Tensor | float) -> list[float]:
    return part.flatten().tolist() if isinstance(part, Tensor) else [part]


def _shows_nan(result: Any) -> bool:
    """Return whether `train_step` has made an update with a loss or norm that is not finite."""
    match result:
        case (losses, 0, *others):
            values = (it for it in tree_leaves([losses, others]) if isinstance(it, Tensor | float))
            return not all(math.isfinite(number) for it in values for number in _numbers(it))
    return False
