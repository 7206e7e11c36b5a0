"""Finds the copies of Megatron-LM's loop that a script runs in place of the original.

A copy of `train` calls `train_step` and the rest by their names in its own module, so the hooks
must be there too. It counts once it is assigned to Megatron's `train`, or its module's `pretrain`
is called. One that is merely imported does not.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from functools import partial
from itertools import chain
from types import FunctionType, ModuleType
from typing import Any, Final

from everstep.trainer.hooks import imports, origins
from everstep.trainer.hooks.library import Library
from everstep.trainer.hooks.wrapping import Call, wrap

CALLS: Final = {
    "pretrain": ("setup_model_and_optimizer", "train"),
    "train": ("train_step", "training_log", "checkpoint_and_decide_exit"),
}
"""The functions that drive the training, with the hooked functions that each must call."""

Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]


class Copy:
    """The globals of a copy, as attributes. After an `exec`, they belong to no module."""

    def __init__(self, names: dict[str, Any]) -> None:
        self.__dict__ = names


running: list[Copy] = []
"""The copies in this run of the script. That of `train` comes after that of `pretrain`."""


def watch_imports(decorate: Decorator) -> None:
    """Decorate each copy of `pretrain`, before the script can import it by name."""
    imports.after_each_module(partial(_watch, decorate))


def find_train() -> FunctionType | None:
    """Return the loop that `pretrain` would call now, behind any wrappers, and note its module."""
    callers = (it for it in running if _as(vars(it).get("pretrain"), "pretrain", vars(it)))
    original = getattr(sys.modules.get(Library.LOOP), "train", None)
    assigned = getattr(next(callers, None), "train", original)
    for function in chain([assigned], origins.callees(assigned)):
        if train := _as(function, "train"):
            _add(train.__globals__)
            return train
    return None


def modules_with(name: str) -> list[Any]:
    """Return those of Megatron's loop and its copies that have `name`. The last one's is in use."""
    if not hasattr(original := sys.modules.get(Library.LOOP), name):
        return []
    having = (copy for copy in running if hasattr(copy, name))
    return [original, *(it for it in having if _is_like(vars(it)[name], getattr(original, name)))]


def is_loops(names: dict[str, Any]) -> bool:
    """Return whether these are the globals of a running copy."""
    return any(vars(copy) is names for copy in running)


def is_train(function: object) -> bool:
    """Return whether a function has the loop of `train` in its own code."""
    return type(function) is FunctionType and _as(function, "train") is function


def _watch(decorate: Decorator, module: ModuleType) -> None:
    plain: Any = vars(module).get("pretrain")
    if not _as(plain, "pretrain", vars(module)) or module.__name__ == Library.LOOP:
        return

    def enter(call: Call) -> Any:
        running.clear()
        _add(vars(module))
        return call()

    watched = wrap(decorate(plain), enter)
    # The module may have assigned its function to Megatron's name already.
    for owner in module, *map(sys.modules.get, (Library.LOOP, imports.MEGATRON_LOOP)):
        if getattr(owner, "pretrain", None) is plain:
            vars(owner)["pretrain"] = watched


def _add(names: dict[str, Any]) -> None:
    if names is not vars(sys.modules[Library.LOOP]) and not is_loops(names):
        running.append(Copy(names))


def _as(function: Any, role: str, home: dict[str, Any] | None = None) -> FunctionType | None:
    """Return a function without its decorators, if it calls the same globals as `role`.

    With `home`, it must also be defined there.
    """
    while type(function) is FunctionType:
        needed = {*CALLS[role]}
        names = function.__globals__
        if needed <= {*function.__code__.co_names} and needed & names.keys():
            return function if home is None or home is names else None
        function = getattr(function, "__wrapped__", None)
    return None


def _is_like(own: Any, megatrons: Any) -> bool:
    """Tell a version of Megatron's function from a namesake, such as a script's own `evaluate`."""
    if not (callable(own) and callable(megatrons)):
        return callable(own) == callable(megatrons)
    signature = inspect.signature(own)
    parameters = inspect.signature(megatrons).parameters.values()
    needed = {p.name for p in parameters if p.default is p.empty and p.kind < p.VAR_POSITIONAL}
    shared = needed & signature.parameters.keys()
    return origins.takes_anything(signature) or 2 * len(shared) >= len(needed)
