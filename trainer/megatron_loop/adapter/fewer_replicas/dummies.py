"""Runs a dummy microbatch below the script's `forward_step` and loss function, which never see it.

The dummy calls the model again with the arguments of the replica's last real microbatch, and its
loss is zero. So it takes part in the model's collectives, such as those of experts, FP8 or FSDP. To
each sum that the script itself forms across replicas, as for its log, it adds zeros.

Replicas could do without dummies where no collective couples their passes. But that shows only once
the passes run, a wrong guess would hang the job, and such a replica would merely wait for the rest.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import Tensor, nn

from everstep.trainer.megatron_loop.adapter.fewer_replicas import collectives
from everstep.trainer.megatron_loop.adapter.fewer_replicas.dependence import storages_of
from everstep.trainer.megatron_loop.adapter.replay.tape import (
    Obstacle,
    bypasses,
    is_in_other_context,
    outputs_in,
)
from everstep.trainer.megatron_loop.adapter.wrapping import Call, wrap

_NEGLIGIBLE: Final = 2.0**-40
"""A weight that vanishes in any sum with a real microbatch, but causes no division by zero."""

_Sums = list[tuple[Tensor, Tensor]]
"""The results of the script's sums across replicas: in the real microbatch, and in the dummy."""


class LastMicrobatch:
    """What the script has done in the last real microbatch of a `model` chunk."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._obstacle = ""
        self._launches: list[Callable[[], _Sums]] = []
        """The script's collectives across replicas, each as a dummy takes part in it."""
        self._calls: list[tuple[int, Callable[[], Any]]] = []
        """The calls of the model, each with the number of collectives before it."""
        self._in_forward_step = 0
        """The number of collectives before the loss function."""
        self._is_below_script = False
        self._output: Any = None
        self._pick: Callable[[Any], Any] | None = None
        """What takes the result of `forward_step` from the model's output, if it is part of it."""
        self._has_loss = False
        self._tokens: list[Tensor] = []
        self._report: dict[str, Any] = {}

    @property
    def obstacle(self) -> str:
        """The reason why only the script could run a dummy, as a clause, or ""."""
        if len(self._calls) != 1:
            return Obstacle.NOT_ONE_CALL.value
        if not (self._pick or self._has_loss):
            return Obstacle.CHANGED_OUTPUT.value
        return self._obstacle

    def record(
        self, script: Callable[..., Any], iterator: Any, /, *args: Any, **kwargs: Any
    ) -> tuple[Any, Any]:
        """Run the `script`'s forward step."""
        model = self._model
        is_plan = kwargs.get("return_schedule_plan")
        name = "build_schedule_plan" if is_plan else "forward"
        call = partial(self._call_model, getattr(model, name), is_in_other_context())
        with collectives.launched_by(self._launch), patch.object(model, name, call):
            result, loss_function = script(iterator, *args, **kwargs)
        output, self._output = self._output, None
        self._in_forward_step = len(self._launches)
        if result is output:
            self._pick = lambda output: output
        elif isinstance(output, tuple | list) and result is output[0]:
            self._pick = lambda output: output[0]
        # A schedule plan runs later, and detaches its output from the loss.
        ends = None if is_plan else {it.grad_fn for it in outputs_in(output)}
        return result, loss_function and partial(self._record_loss, ends, loss_function)

    def average(self, call: Call) -> Any:
        """Run Megatron's `average_losses_across_data_parallel_group` for the script."""
        if self._is_below_script:
            return call()
        with self._below_script():
            averages = call()
        call.arguments["losses"] = [*map(torch.zeros_like, call.arguments["losses"])]
        self._launches.append(lambda: [(averages, call())])
        return averages

    def repeat(self, iterator: Any) -> tuple[Any, Any]:
        """Run a dummy's forward step. The `iterator` has a batch for it, which is discarded."""
        if iterator is not None:
            next(iterator, None)
        ((before, call_model),) = self._calls
        sums = self._launched(slice(before))
        output = call_model()
        sums += self._launched(slice(before, self._in_forward_step))
        if self._has_loss:
            return output, partial(self._zero_loss, sums)
        assert self._pick is not None
        return self._pick(output), None

    def _call_model(
        self, method: Callable[..., Any], had_context: bool, /, *args: Any, **kwargs: Any
    ) -> Any:
        if is_in_other_context() != had_context:
            self._obstacle = Obstacle.IN_CONTEXT.value
        if any(it.grad_fn for it in outputs_in([args, kwargs])):
            self._obstacle = Obstacle.BYPASSED.value
        casts = torch.is_autocast_enabled("cuda")
        casting = torch.autocast("cuda", torch.get_autocast_dtype("cuda"), enabled=casts)
        self._calls.append((len(self._launches), partial(casting(method), *args, **kwargs)))
        with self._below_script():
            self._output = method(*args, **kwargs)
        return self._output

    def _record_loss(
        self, ends: set[Any] | None, function: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        self._has_loss = True
        with collectives.launched_by(self._launch):
            result = function(*args, **kwargs)
        if not kwargs.get("non_loss_data"):
            loss, *self._tokens, report = result
            self._report = dict(report)
            if ends is not None and bypasses(loss, ends):
                self._obstacle = Obstacle.BYPASSED.value
        return result

    def _launch(self, name: str, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._is_below_script:
            return method(*args, **kwargs)
        if name == "allreduce" and len(args) == 2 and isinstance(args[0], list):
            tensors, options = args
            is_sum = options.reduceOp == dist.ReduceOp.SUM
            own = [torch.zeros_like(it) if is_sum else it.detach().clone() for it in tensors]
            self._launches.append(partial(_reduce_again, method, tensors, own, options))
        elif name == "barrier":
            self._launches.append(partial(_meet_again, partial(method, *args, **kwargs)))
        else:
            self._obstacle = f"the script launches {name} across replicas in each microbatch"
        with self._below_script():
            return method(*args, **kwargs)

    @contextmanager
    def _below_script(self) -> Iterator[None]:
        with patch.object(self, "_is_below_script", True):
            yield

    def _launched(self, which: slice) -> _Sums:
        return [pair for launch in self._launches[which] for pair in launch()]

    def _zero_loss(self, sums: _Sums, output: Any, *, non_loss_data: bool = False) -> Any:
        """The backward pass must still run, because collectives wait for it."""
        sums = sums + self._launched(slice(self._in_forward_step, None))
        if non_loss_data:
            return None
        loss = sum(it.flatten()[:0].sum().float() for it in outputs_in(output))
        report = _without_sums(self._report)
        # A sum across replicas holds the real microbatches that the others have just run.
        for name, value in self._report.items():
            for real, again in sums:
                if not storages_of(value).isdisjoint(storages_of(real)):
                    first = value.storage_offset() - real.storage_offset()
                    report[name] = again.as_strided(value.shape, value.stride(), first)
        return loss, *map(_one_token, self._tokens), report


def _reduce_again(
    method: Callable[..., Any], real: list[Tensor], own: list[Tensor], options: Any
) -> _Sums:
    tensors = [it.clone() for it in own]
    if work := method(tensors, options):
        work.wait()
    return [*zip(real, tensors, strict=True)]


def _meet_again(barrier: Callable[[], Any]) -> _Sums:
    if work := barrier():
        work.wait()
    return []


def _without_sums(report: dict[str, Any]) -> dict[str, Any]:
    """Megatron sums pairs of a loss and its tokens. It averages single values on each rank."""
    sums = [name for name, it in report.items() if name == "_samples_seen" or it.numel() == 2]
    return report | {name: report[name] * 0 for name in sums}


def _one_token(tokens: Tensor) -> Tensor:
    """0.14 would divide by zero tokens, so there is one until `padding.end_forward`."""
    return tokens * 0 + 1


def loss_of_script(loss_function: Callable[..., Any], output: Any, **kwargs: Any) -> Any:
    """Return a zero loss for a dummy that the script must run, since there is none to repeat."""
    if kwargs.get("non_loss_data"):
        return loss_function(output, **kwargs)
    shared: list[Tensor] = []
    with patch.object(dist, "all_reduce", wrap(dist.all_reduce, partial(_add_nothing, shared))):
        loss, *tokens, report = loss_function(output, **kwargs)
    joint = {name: it for name, it in report.items() if storages_of(it) & storages_of(shared)}
    return loss * 0, *map(_one_token, tokens), _without_sums(report) | joint


def _add_nothing(shared: list[Tensor], call: Call) -> Any:
    """Keep a dummy microbatch out of a pair that the script sums over the replicas for its log."""
    given = call.arguments
    add = dist.ReduceOp.SUM
    pair = given["tensor"]
    is_pair = pair.numel() == 2 and pair.dtype == torch.float32 and not pair.requires_grad
    if is_pair and given.get("op", add) == add and collectives.joins_replicas(given.get("group")):
        shared.append(pair.mul_(_NEGLIGIBLE))
    return call()
