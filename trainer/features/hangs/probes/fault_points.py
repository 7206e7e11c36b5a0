"""The points in Megatron's loop at which an injected fault can fire.

While no fault is due, this module touches neither the GPU nor the model.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial, wraps
from itertools import count
from typing import Any, Protocol
from unittest.mock import patch

from torch import Tensor, nn

from everstep.elastic.faults.schema import FaultPhase, SaveMoment
from everstep.trainer.hooks import library
from everstep.trainer.hooks.wrapping import Call


class FaultInjector(Protocol):
    """The interface through which Megatron's loop triggers injected faults.

    The methods' argument `run` is 1 for this process's first attempt at a step, 2 for its first
    replay or rerun, and so on.
    """

    @property
    def is_idle(self) -> bool:
        """Whether no injected fault is waiting to fire, and none still affects this GPU."""

    def is_due(self, phase: FaultPhase, step: int, run: int = 1) -> bool:
        """Return whether `fire` would fire a fault in this phase of the step."""

    def fire(
        self, phase: FaultPhase, step: int, run: int = 1, moment: SaveMoment = SaveMoment.STAGING
    ) -> None:
        """Fire the injected fault that is scheduled for this phase of the step, if there is one."""

    def slowed(self, step: int, work: Callable[[], Any]) -> Any:
        """Call `work`, and make it take longer if an injected fault slows this GPU."""

    def output_factor(self, step: int) -> float:
        """Return the factor by which an injected fault scales the next forward pass's output."""

    def gradient_factor(self, step: int) -> float:
        """Return the factor by which an injected fault scales only the gradient of that output."""

    def flip_bit(self, step: int, weights: Callable[[], Tensor]) -> None:
        """Flip a bit of the master `weights`, if a bitflip fault is due."""

    def product_spoiler(self, step: int) -> Callable[[Tensor], None] | None:
        """Return what each matrix product of `step` must pass, if a fault makes some wrong."""


class FaultPoints:
    """The hooks that fire injected faults."""

    def __init__(
        self, injector: FaultInjector, first_step: int, await_snapshot_copy: Callable[[], None]
    ) -> None:
        self._injector = injector
        self._await_snapshot_copy = await_snapshot_copy
        self._step = first_step
        self._run = 0
        self._unfinalized: int | None = None
        self._loop = library.current()

    def in_schedule(self, schedule: Callable[..., Any], step: int) -> Callable[..., Any]:
        """Wrap Megatron's forward-backward function to trigger the faults injected into `step`."""
        self._step = step
        self._run = 0
        return schedule if self._injector.is_idle else partial(self._passes, schedule)

    def _fire(self, phase: FaultPhase) -> None:
        self._injector.fire(phase, self._step, max(1, self._run))

    def set_up(self, call: Call) -> Any:
        self._fire(FaultPhase.REBUILD)
        return call()

    def train_step(self, call: Call) -> Any:
        given = call.arguments
        passes = self.in_schedule(given["forward_backward_func"], self._loop.iteration(call))
        if self._injector.is_idle:
            return call()
        self._injector.flip_bit(self._step, partial(self._weights_to_flip, given["optimizer"]))
        given["forward_backward_func"] = passes
        result = call()
        self._run = 0
        self._fire(FaultPhase.OPTIMIZER)
        return result

    def _weights_to_flip(self, optimizer: Any) -> Tensor:
        """Return the first tensor that the optimizer updates on this rank."""
        # Otherwise chance would decide whether the snapshot has the injected flip.
        self._await_snapshot_copy()
        weights: Tensor = next(p for group in optimizer.param_groups for p in group["params"])
        return weights

    def _passes(self, schedule: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._run += 1
        kwargs["forward_step_func"] = self._with_faults(kwargs["forward_step_func"])
        if self._injector.is_due(FaultPhase.BACKWARD, self._step, self._run):
            self._hook_backward(kwargs["model"][0], kwargs["num_microbatches"])
        with _in_products(self._injector.product_spoiler(self._step)):
            losses = schedule(*args, **kwargs)
        # The first two have fired by now, unless a CUDA graph has replayed the passes.
        for phase in FaultPhase.FORWARD, FaultPhase.BACKWARD, FaultPhase.GRAD_SYNC:
            self._fire(phase)
        return losses

    def _with_faults(self, forward: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(forward)
        def faulty(iterator: Any, chunk: nn.Module, *args: Any, **kwargs: Any) -> Any:
            self._fire(FaultPhase.FORWARD)
            work = partial(forward, iterator, chunk, *args, **kwargs)
            # A replay runs only the model again, so an error outside it would pass for the data's.
            with _unwrapped(chunk).register_forward_hook(self._spoil_output, prepend=True):
                return self._injector.slowed(self._step, work)

        return faulty

    def _spoil_output(self, _model: nn.Module, _inputs: object, output: Any) -> Any:
        if type(output) is tuple and output and isinstance(output[0], Tensor):
            return self._spoiled(output[0]), *output[1:]
        return self._spoiled(output) if isinstance(output, Tensor) else output

    def _spoiled(self, output: Tensor) -> Tensor:
        backward = self._injector.gradient_factor(self._step) if output.requires_grad else 1.0
        if backward != 1.0:
            output.register_hook(lambda gradient: gradient * backward)
            # Whoever watches the returned tensor still sees the gradient that the loss has sent.
            output = output.clone()
        forward = self._injector.output_factor(self._step)
        return output if forward == 1.0 else output * forward

    def _hook_backward(self, chunk: nn.Module, microbatches: int) -> None:
        """Fire injected faults halfway through the last backward pass, during the reduction."""
        trained = [p for p in chunk.parameters() if p.requires_grad]
        # Autograd never sees the gradient of a matrix if its accumulation is fused.
        vectors = [p for p in trained if p.dim() == 1] or trained
        passes = count(1)

        def arrived(_: Tensor) -> None:
            if next(passes) == microbatches:
                self._fire(FaultPhase.BACKWARD)

        if vectors:
            vectors[len(vectors) // 2].register_hook(arrived)

    def evaluate(self, call: Call) -> Any:
        forward = call.arguments["forward_step_func"]

        @wraps(forward)
        def faulty(*args: Any, **kwargs: Any) -> Any:
            self._fire(FaultPhase.EVALUATION)
            return forward(*args, **kwargs)

        call.arguments["forward_step_func"] = faulty
        return call()

    def save(self, call: Call) -> Any:
        self._unfinalized = self._loop.iteration(call) - 1
        self._fire_in_save(SaveMoment.STAGING)
        result = call()
        if self._loop.is_saving():
            self._fire_in_save(SaveMoment.WRITING, SaveMoment.FINALIZING)
        self._fire_if_finalized()
        return result

    def before_tracker(self, call: Call) -> Any:
        if not self._loop.arguments().async_save:
            self._fire_in_save(SaveMoment.WRITING, SaveMoment.FINALIZING)
        return call()

    def end_step(self, call: Call) -> Any:
        should_exit = call()
        self._fire_if_finalized()
        self._fire(FaultPhase.VOTE)
        return should_exit

    def _fire_if_finalized(self) -> None:
        if self._unfinalized is not None and not self._loop.is_saving():
            self._fire_in_save(SaveMoment.FINALIZED)
            self._unfinalized = None

    def _fire_in_save(self, *moments: SaveMoment) -> None:
        if self._unfinalized is not None:
            for moment in moments:
                self._injector.fire(FaultPhase.CHECKPOINT, self._unfinalized, moment=moment)


def _in_products(spoil: Callable[[Tensor], None] | None) -> AbstractContextManager[object]:
    """Return a context in which Transformer Engine's products pass `spoil` before any check."""
    extension = sys.modules.get("transformer_engine_torch")
    if spoil is None or (outermost := getattr(extension, "generic_gemm", None)) is None:
        return nullcontext()
    is_checked = hasattr(outermost, "kernel")
    owner, name = (outermost, "kernel") if is_checked else (extension, "generic_gemm")
    kernel = getattr(owner, name)

    def multiply(*args: Any, **named: Any) -> Any:
        results = kernel(*args, **named)
        product = results[0]
        if type(product) is Tensor and product.is_contiguous() and product.numel():
            spoil(product)
        return results

    return patch.object(owner, name, multiply)


def _unwrapped(chunk: nn.Module) -> nn.Module:
    """Return the model inside Megatron's wrappers for data parallelism and precision."""
    while isinstance(inner := getattr(chunk, "module", None), nn.Module):
        chunk = inner
    return chunk
