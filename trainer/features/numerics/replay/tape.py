"""Records the calls of the model in a step, and makes them again without the script.

For each call, the tape has the arguments, the random state, and the gradient that the script's loss
sent back. Recording never waits for the GPU. If the script does something that a replay would miss,
the tape only notes an `Obstacle`.

The loss function runs again only if the model's outputs were wrong, and if that would take
`forward_step` too, the first result stays.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn

from everstep.trainer.features.numerics.replay.generators import Generators, RandomState
from everstep.trainer.features.numerics.replay.state import is_same
from everstep.trainer.hooks.model_calls import bypasses, is_in_other_context, leaves_of, outputs_in

LARGE: Final = 1 << 20
"""The bytes from which a mask or a loss function is too large to keep for each microbatch."""
MASKED: Final = -1e38
"""The output up to which a logit is masked, by -inf or by the lowest number of its type."""
MEASURED_AT_ONCE: Final = 32 << 20
"""The bytes of an output that are copied at a time, since logits may take gigabytes."""

ForwardStep = Callable[..., tuple[Any, Any]]


class Obstacle(Enum):
    """A reason why a step cannot be replayed, as a clause."""

    NO_HOST_MEMORY = "a host has no memory for a copy of the gradients"
    TOO_LARGE = "the model's inputs and the gradients of its outputs take too much GPU memory"
    CHANGED_INPUT = "an input of the model is changed in place"
    BYPASSED = "the loss depends on the weights by another way than the model's output"
    CHANGED_OUTPUT = "forward_step changes the model's output"
    IN_CONTEXT = "the model is called under no_grad, hooks for saved tensors or an FP8 autocast"
    NOT_ONE_CALL = "forward_step does not call the model exactly once"
    OTHER_SCHEDULE = "the step does more than run Megatron's usual schedule once"


class _Kept:
    """The tensors and other values that a `value` refers to, which must stay as they are."""

    __slots__ = ("_leaves", "_value", "_versions", "has_graph", "size", "tensors")

    def __init__(self, value: object) -> None:
        self._value = value
        self._leaves = leaves_of(value)
        self.tensors = [it for it in self._leaves if isinstance(it, Tensor)]
        self._versions = _versions(self.tensors)
        self.has_graph = False
        self.size = 0
        """The bytes that these references keep."""
        for tensor in self.tensors:
            self.has_graph |= tensor.requires_grad
            self.size += _bytes(_whole(tensor))

    @property
    def is_intact(self) -> bool:
        leaves = leaves_of(self._value)
        is_same_count = len(leaves) == len(self._leaves)
        has_same_leaves = is_same_count and all(map(is_same, leaves, self._leaves))
        return has_same_leaves and _versions(self.tensors) == self._versions


@dataclass(slots=True)
class _Entry:
    """One call of the model."""

    args: list[Any]
    kwargs: dict[str, Any]
    inputs: _Kept
    random: RandomState
    autocast: torch.dtype | None
    is_passed_on: bool = False
    """Whether `forward_step` has returned the model's output itself."""
    gradients: dict[int, Tensor] | None = None
    """Those of the outputs by position, or None if the stage has no loss."""
    tokens: list[Any] = field(default_factory=list)
    loss: tuple[Callable[..., Any], _Kept] | None = None
    """The script's loss function, if it can be called again."""


class Sizes:
    """The sizes of the model's outputs in one run of the passes, still on the GPU."""

    def __init__(self) -> None:
        self.sums: list[Tensor] = []
        self.elements = 0

    def add(self, outputs: list[Tensor]) -> None:
        """Add the sum of the absolute values of each output, but for the masked ones."""
        for output in outputs:
            wide = None if output.itemsize >= 4 else torch.float32
            masked = max(MASKED, torch.finfo(output.dtype).min)
            self.sums += (
                torch.linalg.vector_norm(torch.threshold(it, masked, 0), 1, dtype=wide)
                for it in _pieces_of(output.detach())
            )
            self.elements += output.numel()


class Tape:
    """The recording of a step, which follows `generators` and may keep `most_bytes` of memory."""

    def __init__(self, iterators: list[object], generators: Generators, most_bytes: int) -> None:
        self.sizes = Sizes()
        self.generators = generators
        self._iterators = iterators
        self._bytes_left = most_bytes
        self._counted: set[int] = set()
        self._entries: list[_Entry] = []
        self._obstacle: Obstacle | None = None
        self._masks: dict[object, Tensor] = {}
        self._masks_differ: list[Tensor] = []
        self._calls: list[_Entry | None] = []
        """The calls of the model in the running forward step."""
        self._returned: tuple[Any, list[Tensor], list[int]] | None = None
        """What the latest one has returned, with its floating tensors and their versions."""

    def recording(self, chunks: Iterable[nn.Module]) -> AbstractContextManager[object]:
        """Return the context in which the schedule must run `record`."""
        handles = ExitStack()
        for chunk in chunks:
            before = chunk.register_forward_pre_hook(self._enter, prepend=True, with_kwargs=True)
            handles.callback(before.remove)
            handles.callback(chunk.register_forward_hook(self._leave).remove)
        return handles

    def record(self, script: ForwardStep, iterator: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Run the `script`'s forward step."""
        if iterator is not None and not any(iterator is it for it in self._iterators):
            self.give_up(Obstacle.OTHER_SCHEDULE)
        result, loss_function = script(iterator, *args, **kwargs)
        calls, returned = self._calls, self._returned
        self._calls, self._returned = [], None
        if len(calls) != 1 or returned is None:
            self.give_up(Obstacle.NOT_ONE_CALL)
            return result, loss_function
        output, outputs, versions = returned
        if _versions(outputs) != versions:
            self.give_up(Obstacle.CHANGED_OUTPUT)
        if entry := calls[0]:
            entry.is_passed_on = result is output
        return result, loss_function and partial(self._loss, entry, outputs, loss_function)

    def give_up(self, obstacle: Obstacle) -> None:
        """Free the tape's memory, and record only the sizes of the outputs from now on."""
        self._obstacle = self._obstacle or obstacle
        self._entries.clear()
        self._masks.clear()

    def obstacle(self) -> Obstacle | None:
        """Wait for the GPU, and return why the finished recording cannot be played."""
        if any(self._masks_differ):
            return self._obstacle or Obstacle.TOO_LARGE
        if not all(it.inputs.is_intact for it in self._entries):
            return Obstacle.CHANGED_INPUT
        if not all(it.is_passed_on or it.gradients is not None for it in self._entries):
            return Obstacle.CHANGED_OUTPUT
        return self._obstacle

    @property
    def loss_functions(self) -> list[object]:
        """The script's code that the tape runs if it is played `with_losses`."""
        return [it.loss[0] for it in self._entries if it.loss]

    @property
    def has_loss_functions(self) -> bool:
        """Whether the tape can be played `with_losses`."""
        last = (it for it in self._entries if it.gradients is not None)
        return all(it.is_passed_on and it.loss and it.loss[1].is_intact for it in last)

    def player(
        self, sizes: Sizes, around: AbstractContextManager[object], *, with_losses: bool = False
    ) -> ForwardStep:
        """Return a forward step that makes the recorded calls in turn, each within `around`.

        Unless it runs `with_losses`, the backward passes begin with the recorded gradients.
        """
        entries = iter(self._entries)

        def forward_step(_: object, chunk: nn.Module, *__: object) -> tuple[Any, Any]:
            entry = next(entries)
            self.generators.put_back(entry.random)
            casting = torch.autocast("cuda", entry.autocast) if entry.autocast else nullcontext()
            with around, casting:
                output = chunk(*entry.args, **entry.kwargs)
            if entry.gradients is None:
                return output, None
            sizes.add(outputs := outputs_in(output))
            if with_losses and entry.loss:
                return output, entry.loss[0]
            return output, lambda _: (_loss_with(entry.gradients, outputs), *entry.tokens, {})

        return forward_step

    def _enter(self, _: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if not self._obstacle and is_in_other_context():
            self.give_up(Obstacle.IN_CONTEXT)
        if self._obstacle:
            self._calls.append(None)
            return
        given = [*args], dict(kwargs)
        inputs = _Kept([*args, *kwargs.values()])
        if inputs.size >= LARGE:
            given = [*map(self._shared, args)], {k: self._shared(it) for k, it in kwargs.items()}
            inputs = _Kept(given)
        autocast = torch.get_autocast_dtype("cuda") if torch.is_autocast_enabled("cuda") else None
        entry = _Entry(*given, inputs, self.generators.state(), autocast)
        self._calls.append(entry)
        self._entries.append(entry)
        if inputs.has_graph:
            self.give_up(Obstacle.BYPASSED)
        self._spend(inputs.size if inputs.size < LARGE else self._new_bytes(inputs.tensors))

    def _leave(self, _: nn.Module, __: object, output: object) -> None:
        outputs = outputs_in(output)
        self._returned = output, outputs, _versions(outputs)

    def _shared(self, value: Any) -> Any:
        """Return the step's first attention mask for a later one, which nearly always equals it."""
        if type(value) is not Tensor or value.dtype != torch.bool or value.numel() < LARGE:
            return value
        first = self._masks.setdefault((value.shape, value.device), value)
        if first is not value:
            self._masks_differ.append((_as_words(first) != _as_words(value)).any())
        return first

    def _new_bytes(self, tensors: list[Tensor]) -> int:
        """Return the memory of those `tensors` that no earlier microbatch has had."""
        sizes = {id(whole): _bytes(whole) for whole in map(_whole, tensors)}
        size = sum(sizes[it] for it in sizes.keys() - self._counted)
        self._counted.update(sizes)
        return size

    def _spend(self, size: int) -> None:
        self._bytes_left -= size
        if self._bytes_left < 0:
            self.give_up(Obstacle.TOO_LARGE)

    def _loss(
        self,
        entry: _Entry | None,
        outputs: list[Tensor],
        function: Callable[..., Any],
        /,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        self.sizes.add(outputs)
        self._spend(sum(it.nbytes for it in outputs if it.requires_grad))
        if entry is None or self._obstacle:
            return function(*args, **kwargs)
        entry.gradients = {}
        for number, output in enumerate(outputs):
            if output.requires_grad:
                output.register_hook(partial(_keep_gradient, entry.gradients, number))
        ends = {it.grad_fn for it in outputs}
        loss, *entry.tokens, _ = result = function(*args, **kwargs)
        if not outputs or bypasses(loss, ends):
            self.give_up(Obstacle.BYPASSED)
        elif not (kept := _Kept(function)).has_graph and kept.size < LARGE:
            # Only a wrong output needs the function, so a large one must not fill the tape.
            entry.loss = function, kept
            self._spend(kept.size)
        return result


def _pieces_of(tensor: Tensor) -> tuple[Tensor, ...]:
    if (size := _bytes(tensor)) <= MEASURED_AT_ONCE:
        return (tensor,)
    return tensor.chunk(size // MEASURED_AT_ONCE + 1, tensor.shape.index(max(tensor.shape)))


def _keep_gradient(gradients: dict[int, Tensor], number: int, gradient: Tensor | None) -> None:
    if gradient is not None:
        gradients[number] = gradient.clone()


def _loss_with(gradients: dict[int, Tensor], outputs: list[Tensor]) -> Tensor:
    """Return a loss whose backward pass gives the `outputs` these `gradients`."""
    loss = outputs[0].new_zeros(())
    for number, gradient in gradients.items():
        outputs[number].register_hook(lambda _, it=gradient: it.clone())
        loss = loss + outputs[number].sum()
    return loss


def _whole(tensor: Tensor) -> Tensor:
    return tensor if (base := tensor._base) is None else base


def _bytes(tensor: Tensor) -> int:
    return tensor.numel() * tensor.itemsize


def _versions(tensors: list[Tensor]) -> list[int]:
    return [0 if it.is_inference() else it._version for it in tensors]


def _as_words(mask: Tensor) -> Tensor:
    """Return a view whose comparison takes an eighth of the memory, if there is one."""
    fits = mask.is_contiguous() and mask.shape[-1] % 8 == mask.storage_offset() % 8 == 0
    return mask.view(torch.int64) if fits else mask
