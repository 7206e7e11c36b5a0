"""Follows the results of collectives across replicas, to see whether they reach the gradient.

Fewer replicas run other microbatches together, so such a result is not that of the full job.
Autograd cannot tell whether the loss uses it, because a count of tokens scales the gradient without
having one itself.

Nothing is followed until `forward_step` or the loss function has launched such a collective, and
nothing inside the model. Megatron's collectives there do not mix the microbatches' results, and
those of the script's own modules are assumed to.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from numbers import Number
from traceback import walk_stack
from types import FrameType
from typing import Any, Final

import numpy as np
import torch
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.overrides import TorchFunctionMode

from everstep.trainer.features.fewer_replicas import collectives
from everstep.trainer.features.snapshots.added_state.additions import is_scripts

_TO_PYTHON: Final = re.compile(
    "item|tolist|numpy|equal|allclose|is_nonzero|__(bool|int|float|index|array|contains)__"
)
_IN_PLACE: Final = re.compile(r".*[^_]_|__(set|setitem|i(add|sub|mul|\w*div|mod|pow|and|x?or))__")
_TAKES_SIZES: Final = re.compile(
    "__getitem__|arange|cat|chunk|cuda|empty|expand|flatten|mean|ones|permute|reshape|split|stack|"
    "sum|to|transpose|(un)?squeeze|view|zeros"
)
"""The functions whose numbers are sizes, axes or devices."""


class Dependence(TorchFunctionMode):
    """While it is entered, whatever torch computes from a marked tensor gets the same mark."""

    def __init__(self) -> None:
        self.found = ""
        """A collective on whose result the loss or its number of tokens depends."""
        self._marks: dict[StorageWeakRef, str] = {}
        self._of_numbers = ""
        """The mark of a value that has become a Python number in this microbatch. Any number that
        torch is given may come from it."""
        self._of_all = ""
        """The same within the loss function, where it may also have chosen a branch."""
        self._is_in_loss = False
        self._model: nn.Module | None = None
        self._following: ExitStack | None = None
        self._has_left: list[bool] = []
        """For each of the model's wrappers that is running, whether it has left this mode."""
        self._listener = torch.compiler.disable(self._note)

    def __enter__(self) -> None:
        # The compiler cannot trace this mode, and raises if the script wants no graph breaks.
        self._stance = torch.compiler.set_stance("force_eager")
        super().__enter__()  # type: ignore[no-untyped-call]

    def __exit__(self, *error: object) -> None:
        super().__exit__(*error)  # type: ignore[no-untyped-call]
        self._stance.__exit__(*error)

    def watch_forward(
        self, forward_step: Callable[..., Any], iterator: Any, model: Any, *args: Any, **kwargs: Any
    ) -> tuple[Any, Any]:
        """Call the script's `forward_step`, and return a loss function that is watched too."""
        # A script may keep a result for a later microbatch or step.
        self._marks = {it: mark for it, mark in self._marks.items() if not it.expired()}
        self._of_numbers = self._of_all = ""
        self._model = model
        with self._watching(is_in_loss=False):
            output, loss_function = forward_step(iterator, model, *args, **kwargs)
        self.found = self.found or self._mark_of(output)
        return output, loss_function and partial(self._watch_loss, loss_function)

    def watch_read(self, read: Callable[[], Any]) -> Any:
        """Read a batch. The data set is given none of the numbers that `forward_step` has."""
        before = self._of_numbers
        self._of_numbers = ""
        batch = read()
        self._of_numbers = self._of_numbers or before
        return batch

    def _watch_loss(self, loss_function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with self._watching(is_in_loss=True):
            result = loss_function(*args, **kwargs)
        # The last value is the report for the log.
        terms = result[:-1] if isinstance(result, tuple | list) else result
        self.found = self.found or self._mark_of(terms, has_values=True)
        return result

    @contextmanager
    def _watching(self, *, is_in_loss: bool) -> Iterator[None]:
        self._is_in_loss = is_in_loss
        try:
            # Another mode would handle a collective first, and none can be entered from there.
            if self._marks or self._of_numbers or _modes():
                self._follow()
            with collectives.reported_to(self._listener):
                yield
        finally:
            # torch calls no hook after a BaseException, such as the interruption for a recovery.
            while self._has_left:
                self._leave_model()
            if self._following is not None:
                self._following.close()
                self._following = None

    def _note(self, collective: str, outputs: object) -> None:
        if any(map(_runs_megatrons_module, _frames())):
            if (module := _launching_module()) and storages_of(outputs):
                self.found = self.found or f"{module}'s {collective}"
            return
        if not (storages := storages_of(outputs)):
            return
        self._marks.update(dict.fromkeys(storages, collective))
        if self._following is not None:
            return
        if any(it.f_code.co_name == "__torch_function__" for it in _frames()):
            self.found = self.found or collective
        else:
            self._follow()

    def _follow(self) -> None:
        self._following = following = ExitStack()
        following.enter_context(self)
        module = self._model
        while isinstance(module, nn.Module):
            following.enter_context(
                module.register_forward_pre_hook(self._enter_model, prepend=True, with_kwargs=True)
            )
            following.enter_context(
                module.register_forward_hook(self._leave_model, always_call=True)
            )
            module = getattr(module, "module", None)

    def _enter_model(self, _: nn.Module, args: Any, kwargs: Any) -> None:
        leaves = _modes()[-1:] == [self]
        if leaves:
            self.__exit__(None, None, None)
        if not self._has_left:
            self.found = self.found or self._mark_of([args, kwargs], has_values=True)
        self._has_left.append(leaves)

    def _leave_model(self, *_: object) -> None:
        if self._has_left.pop():
            self.__enter__()

    def _mark_of(self, value: object, *, has_values: bool = False) -> str:
        """Return the mark of any tensor in `value`, or of its numbers if it `has_values`, or ""."""
        if has_values and self._of_numbers and any(map(_is_number, _leaves(value))):
            return self._of_numbers
        storages = storages_of(value) if self._marks else ()
        return next((self._marks[it] for it in storages if it in self._marks), "")

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        named = kwargs or {}
        name = getattr(func, "__name__", "")
        inputs = [args, named]
        result = func(*args, **named)
        if (
            mark := self._mark_of(inputs, has_values=not _TAKES_SIZES.fullmatch(name))
            or self._of_all
        ):
            written = args[:1] if _IN_PLACE.fullmatch(name) else named.get("out")
            # A view of an input has no new values.
            new = storages_of(result) - storages_of(inputs) | storages_of(written)
            self._marks.update(dict.fromkeys(new, mark))
            if _TO_PYTHON.fullmatch(name):
                self._of_numbers = mark
                self._of_all = mark if self._is_in_loss else ""
        return result


def storages_of(value: object) -> set[StorageWeakRef]:
    """Return the memory of a tensor, or of those in containers, without keeping it alive."""
    tensors = (it for it in _leaves(value) if isinstance(it, torch.Tensor))
    return {StorageWeakRef(it.untyped_storage()) for it in tensors if it.layout == torch.strided}


def _leaves(value: object) -> Iterator[object]:
    if isinstance(value, list | tuple | dict):
        for part in value.values() if isinstance(value, dict) else value:
            yield from _leaves(part)
    else:
        yield value


def _is_number(value: object) -> bool:
    return isinstance(value, Number | np.ndarray) and not isinstance(value, bool)


def _modes() -> list[Any]:
    return list(torch.overrides._get_current_function_mode_stack())


def _frames() -> Iterator[FrameType]:
    return (frame for frame, _ in walk_stack(sys._getframe(1)))


def _launching_module() -> str:
    """Name the script's own module, if its code launches the collective rather than Megatron's."""
    for frame in _frames():
        if frame.f_globals.get("__name__", "").startswith(("megatron", "transformer_engine")):
            break
        if frame.f_code.co_name == "_call_impl":
            module = frame.f_locals["self"]
            return type(module).__name__ if is_scripts(module.forward) else ""
    return ""


def _runs_megatrons_module(frame: FrameType) -> bool:
    if frame.f_code.co_name != "_call_impl":
        return False
    return any(it.__module__.startswith("megatron.") for it in type(frame.f_locals["self"]).__mro__)
