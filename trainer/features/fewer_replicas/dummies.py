"""Runs a dummy microbatch below the script's `forward_step` and loss function, which never see it.

The dummy calls the model again with the arguments of the replica's last real microbatch, and its
loss is zero. So it takes part in the model's collectives, such as those of experts, FP8 or FSDP. To
each sum that the script itself forms across replicas, as for its log, it adds zeros.

The script must run the dummy itself if the replica has no real microbatch, if the loss reaches the
weights by another way than the model's output, as in distillation, or if the script gathers across
replicas in each microbatch.

Replicas could do without dummies where no collective couples their passes. But that shows only once
the passes run, a wrong guess would hang the job, and such a replica would merely wait for the rest.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any, Final
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import Tensor, nn

from everstep.trainer.features.fewer_replicas import collectives
from everstep.trainer.features.fewer_replicas.dependence import storages_of
from everstep.trainer.hooks.model_calls import bypasses, is_in_other_context, outputs_in
from everstep.trainer.hooks.wrapping import Call, wrap

_NEGLIGIBLE: Final = 2.0**-40
"""A weight that vanishes in any sum with a real microbatch, but causes no division by zero."""


@dataclass
class _Dummy:
    """What a dummy microbatch has computed so far."""

    outputs: list[Any] = field(default_factory=list)
    sums: list[tuple[Tensor, Tensor]] = field(default_factory=list)
    """The results of the script's sums across replicas: in the real microbatch, and in this one."""


class LastMicrobatch:
    """What the script has done in the last real microbatch of a `model` chunk."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._needs_script = False
        self._actions: list[Callable[[_Dummy], object]] = []
        """The calls of the model and the collectives across replicas, as a dummy makes them."""
        self._in_forward_step = 0
        """The number of those before the loss function."""
        self._is_below_script = False
        self._eager = ExitStack()
        self._outputs: list[Any] = []
        self._pick: Callable[[Any], Any] | None = None
        """What takes the result of `forward_step` from the last output, if it is part of that."""
        self._has_loss = False
        self._tokens: list[Tensor] = []
        self._report: dict[str, Any] = {}

    @cached_property
    def can_repeat(self) -> bool:
        """Whether a dummy needs no script. All ranks that share the microbatch must ask."""
        from megatron.core import parallel_state

        can = not self._needs_script and bool(self._pick or self._has_loss)
        if not parallel_state.is_initialized():  # MIMO has only its own groups.
            return can
        # They would wait for each other in the script, as when it broadcasts the batch.
        group = parallel_state.get_tensor_and_context_parallel_group()
        if group.size() == 1:
            return can
        flag = torch.full((1,), int(can), dtype=torch.int32, device="cuda")
        dist.all_reduce(flag, dist.ReduceOp.MIN, group)
        return bool(flag.item())

    def record(
        self, script: Callable[..., Any], iterator: Any, /, *args: Any, **kwargs: Any
    ) -> tuple[Any, Any]:
        """Run the `script`'s forward step."""
        is_plan = kwargs.get("return_schedule_plan")
        name = "build_schedule_plan" if is_plan else "forward"
        call = partial(self._call_model, getattr(self._model, name), is_in_other_context())
        with self._in_script(), patch.object(self._model, name, call):
            result, loss_function = script(iterator, *args, **kwargs)
        outputs, self._outputs = self._outputs, []
        self._in_forward_step = len(self._actions)
        if not outputs:
            self._needs_script = True
        elif result is outputs[-1]:
            self._pick = lambda output: output
        elif isinstance(outputs[-1], tuple | list) and result is outputs[-1][0]:
            self._pick = lambda output: output[0]
        # A schedule plan runs later, and detaches its output from the loss.
        ends = None if is_plan else {it.grad_fn for it in outputs_in(outputs)}
        return result, loss_function and partial(self._record_loss, ends, loss_function)

    def average(self, call: Call) -> Any:
        """Run Megatron's `average_losses_across_data_parallel_group` for the script."""
        if self._is_below_script:
            return call()
        with self._below_script():
            averages = call()
        call.arguments["losses"] = [*map(torch.zeros_like, call.arguments["losses"])]
        self._actions.append(lambda dummy: dummy.sums.append((averages, call())))
        return averages

    def repeat(self, iterator: Any) -> tuple[Any, Any]:
        """Run a dummy's forward step. The `iterator` has a batch for it, which is discarded."""
        if iterator is not None:
            next(iterator, None)
        dummy = _Dummy()
        for action in self._actions[: self._in_forward_step]:
            action(dummy)
        output = dummy.outputs.pop()
        if self._has_loss:
            return output, partial(self._zero_loss, dummy)
        assert self._pick is not None
        return self._pick(output), None

    @contextmanager
    def _in_script(self) -> Iterator[None]:
        """Compiled code would launch its collectives unseen, so the script's runs eagerly."""
        with collectives.launched_by(self._launch), self._eager:
            self._eager.enter_context(torch.compiler.set_stance("force_eager"))
            yield

    def _below_script(self) -> AbstractContextManager[object]:
        return patch.object(self, "_is_below_script", True)

    def _call_model(
        self, method: Callable[..., Any], had_context: bool, /, *args: Any, **kwargs: Any
    ) -> Any:
        is_in_context = torch.is_grad_enabled() and is_in_other_context() and not had_context
        if is_in_context or any(it.grad_fn for it in outputs_in([args, kwargs])):
            self._needs_script = True
        casts = torch.is_autocast_enabled("cuda")
        casting = torch.autocast("cuda", torch.get_autocast_dtype("cuda"), enabled=casts)
        again = casting(method if torch.is_grad_enabled() else torch.no_grad()(method))
        self._actions.append(lambda dummy: dummy.outputs.append(again(*args, **kwargs)))
        self._eager.close()
        with self._below_script():
            output = method(*args, **kwargs)
        self._eager.enter_context(torch.compiler.set_stance("force_eager"))
        self._outputs.append(output)
        return output

    def _record_loss(
        self, ends: set[Any] | None, function: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        self._has_loss = True
        with self._in_script():
            result = function(*args, **kwargs)
        if not kwargs.get("non_loss_data"):
            loss, *self._tokens, report = result
            self._report = dict(report)
            self._needs_script |= ends is not None and bypasses(loss, ends)
        return result

    def _launch(self, name: str, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._is_below_script:
            return method(*args, **kwargs)
        if name == "allreduce" and len(args) == 2 and isinstance(args[0], list):
            tensors, options = args
            is_sum = options.reduceOp == dist.ReduceOp.SUM
            own = [torch.zeros_like(it) if is_sum else it.detach().clone() for it in tensors]
            self._actions.append(partial(_reduce_again, method, tensors, own, options))
        elif name == "barrier":
            self._actions.append(lambda _: _wait(method(*args, **kwargs)))
        else:
            # The sizes of any other may depend on the microbatches.
            self._needs_script = True
        with self._below_script():
            return method(*args, **kwargs)

    def _zero_loss(self, dummy: _Dummy, output: Any, *, non_loss_data: bool = False) -> Any:
        """The backward pass must still run, because collectives wait for it."""
        for action in self._actions[self._in_forward_step :]:
            action(dummy)
        if non_loss_data:
            return None
        loss = sum(it.flatten()[:0].sum().float() for it in outputs_in([*dummy.outputs, output]))
        joint = {}
        # A sum across replicas holds the real microbatches that the others have just run.
        for name, value in self._report.items():
            for real, again in dummy.sums:
                if storages_of(value) & storages_of(real):
                    first = value.storage_offset() - real.storage_offset()
                    joint[name] = again.as_strided(value.shape, value.stride(), first)
        return _weightless(loss, self._tokens, self._report, joint)


def _reduce_again(
    method: Callable[..., Any], real: list[Tensor], own: list[Tensor], options: Any, dummy: _Dummy
) -> None:
    tensors = [it.clone() for it in own]
    _wait(method(tensors, options))
    dummy.sums += zip(real, tensors, strict=True)


def _wait(work: Any) -> None:
    if work is not None:
        work.wait()


def _weightless(
    zero: Any, tokens: list[Tensor], report: dict[str, Any], joint: dict[str, Any]
) -> tuple[Any, ...]:
    """Return a dummy's result, given a real one's. `joint` has its sums across replicas."""
    # Megatron sums pairs of a loss and its tokens. It averages single values on each rank.
    sums = [name for name, it in report.items() if name == "_samples_seen" or it.numel() == 2]
    # 0.14 would divide by zero tokens, so there is one until `padding.end_forward`.
    ones = [it * 0 + 1 for it in tokens]
    return zero, *ones, report | {name: report[name] * 0 for name in sums} | joint


def loss_of_script(loss_function: Callable[..., Any], output: Any, **kwargs: Any) -> Any:
    """Return a zero loss for a dummy that the script must run."""
    if kwargs.get("non_loss_data"):
        return loss_function(output, **kwargs)
    shared: list[Tensor] = []
    with patch.object(dist, "all_reduce", wrap(dist.all_reduce, partial(_add_nothing, shared))):
        loss, *tokens, report = loss_function(output, **kwargs)
    joint = {name: it for name, it in report.items() if storages_of(it) & storages_of(shared)}
    return _weightless(loss * 0, tokens, report, joint)


def _add_nothing(shared: list[Tensor], call: Call) -> Any:
    """Keep a dummy microbatch out of a pair that the script sums over the replicas for its log."""
    given = call.arguments
    add = dist.ReduceOp.SUM
    pair = given["tensor"]
    is_pair = pair.numel() == 2 and pair.dtype == torch.float32 and not pair.requires_grad
    if is_pair and given.get("op", add) == add and collectives.joins_replicas(given.get("group")):
        shared.append(pair.mul_(_NEGLIGIBLE))
    return call()
