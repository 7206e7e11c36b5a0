"""Finds the variables that have changed in one process, and assigns them in another.

A variable is named by a path: a root, and then attributes, keys or indexes. The roots are the
caller's objects, whose names have a space, the environment, and the modules that it watches. Paths
lead through containers and the objects of those modules, but not into other libraries.
"""

from __future__ import annotations

import os
import re
import sys
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial, reduce
from importlib import import_module
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Final, NamedTuple, cast

import torch
from torch import Tensor, nn

from everstep.trainer.features.in_place.records import ABSENT, Slots, are_same
from everstep.trainer.hooks.owners import globals_of, homes_of

Path = tuple[Any, ...]
LARGEST: Final = 4096
"""The most elements of a tensor whose values are compared, and of a container that is watched."""
_DEEPEST: Final = 6
_ENVIRONMENT: Final = {"the environment": os.environ}
_KEYS: Final = (str, int, bool, float, type(None))


class Change(NamedTuple):
    """A variable's new value, which is ABSENT after a deletion."""

    path: Path
    value: Any
    is_in_place: bool = False
    """Whether the variable is a tensor that was written to."""

    def __str__(self) -> str:
        return ".".join(map(str, self.path))


class Variables:
    """The values of all variables, as of the last call of `changes`.

    `is_watched` is given a module's name and globals. Names that match `unwatched` are left out.
    """

    def __init__(
        self,
        roots: Mapping[str, object],
        is_watched: Callable[[str, Mapping[str, Any]], bool],
        unwatched: re.Pattern[str],
    ) -> None:
        self._is_watched = is_watched
        self._unwatched = unwatched
        self._modules: dict[str, bool] = {}
        """Whether each module that has been imported is watched."""
        self._owners: dict[Path, tuple[object, dict[Any, Any]]] = {}
        self._tensors: dict[Path, tuple[Tensor, Tensor | int]] = {}
        self._paths: dict[int, Path] = {}
        roots = {**roots, **_ENVIRONMENT, **self._new_modules()}
        for name, root in roots.items():
            self._paths.setdefault(id(root), (name,))
        for name, root in roots.items():
            if self._paths[id(root)] == (name,):
                self._record((name,), root, self._paths)

    def changes(self) -> list[Change]:
        """Return what has changed since the last call. This waits for the GPU."""
        # The other process gets copies, so each is followed under its new name too.
        found = [*self._assignments(is_sent=True)]
        for name, module in self._new_modules().items():
            # Whoever has imported it may have assigned these since.
            found += [
                Change((name, key), value)
                for key, value in globals_of(module).items()
                if type(value) in _KEYS and not key.startswith("__")
            ]
            self._record((name,), module, self._paths)
        for path, (tensor, before) in self._tensors.items():
            if not _is_unchanged(tensor, before):
                found.append(Change(path, tensor, is_in_place=True))
                self._tensors[path] = tensor, _state_of(tensor)
        return found

    def accept(self) -> None:
        """Forget what has changed since the last call, without waiting for the GPU."""
        deque(self._assignments(is_sent=False), 0)
        for name, module in self._new_modules().items():
            self._record((name,), module, self._paths)
        self._tensors = {path: (it, _state_of(it)) for path, (it, _) in self._tensors.items()}

    def _new_modules(self) -> dict[str, object]:
        names = sorted(sys.modules.keys() - self._modules.keys())
        for name in names:
            self._modules[name] = self._is_watched(name, globals_of(sys.modules.get(name)))
        return {name: sys.modules[name] for name in names if self._modules[name]}

    def _assignments(self, *, is_sent: bool) -> Iterator[Change]:
        for path, (owner, saved) in [*self._owners.items()]:
            now = _entries(owner)
            is_same = are_same(now.values(), saved.values()) and are_same(now, saved)
            # An earlier turn of this loop may have found the owner deleted or replaced.
            if is_same or self._owners.get(path, [None])[0] is not owner:
                continue
            now = dict(now)
            self._owners[path] = owner, now
            for key, value in (dict.fromkeys(saved, ABSENT) | now).items():
                before = saved.get(key, ABSENT)
                is_equal = type(value) in _KEYS and type(value) is type(before) and value == before
                if value is not before and not is_equal and self._is_variable(key):
                    self._forget((*path, key), before)
                    self._follow((*path, key), value, {} if is_sent else self._paths)
                    yield Change((*path, key), value)

    def _record(self, path: Path, owner: object, seen: dict[int, Path]) -> None:
        seen[id(owner)] = path
        self._owners[path] = owner, (saved := dict(_entries(owner)))
        for key, value in saved.items():
            if type(value) not in _KEYS and self._is_variable(key):
                self._follow((*path, key), value, seen)

    def _follow(self, path: Path, value: object, seen: dict[int, Path]) -> None:
        if id(value) in seen or len(path) > _DEEPEST:
            return
        if type(value) is Tensor and not value.is_inference():
            seen[id(value)] = path
            self._tensors[path] = value, _state_of(value)
        elif self._has_variables(value):
            self._record(path, value, seen)

    def _forget(self, path: Path, value: object) -> None:
        """Let go of a value that has been replaced, and of all that was reached through it."""
        if self._paths.get(id(value)) == path:
            del self._paths[id(value)]
        self._tensors.pop(path, None)
        _, saved = self._owners.pop(path, (None, {}))
        for key, inner in saved.items():
            self._forget((*path, key), inner)

    def _is_variable(self, key: object) -> bool:
        if isinstance(key, str):
            return not (key.startswith("__") or self._unwatched.search(key))
        return type(key) in _KEYS

    def _has_variables(self, value: Any) -> bool:
        kind = type(value)
        if issubclass(kind, dict | list | deque | set):
            return len(value) <= LARGEST
        if issubclass(kind, nn.Parameter | partial | MethodType | Namespace | SimpleNamespace):
            return True
        if issubclass(kind, ModuleType):
            return False
        module = next(homes_of(value), {}).get("__name__")
        if kind is FunctionType and (not value.__closure__ or str(module).startswith("megatron")):
            return False
        return self._modules.get(str(module), False)


def assign(roots: Mapping[str, object], change: Change) -> None:
    """Make a change in this process, unless it lacks the variable's owner."""
    root, *steps, key = change.path
    try:
        start = import_module(root) if " " not in root else {**roots, **_ENVIRONMENT}[root]
        owner: Any = reduce(lambda it, step: _entries(it)[step], steps, start)
    except (ImportError, KeyError):
        return
    before = _entries(owner).get(key, ABSENT)
    value = change.value
    if isinstance(before, Tensor) and isinstance(value, Tensor) and before.shape != value.shape:
        raise ValueError(f"{change} has another shape")
    if change.is_in_place and isinstance(before, Tensor):
        before.data.copy_(value)
    elif value is not ABSENT:
        _set(owner, key, value)
    elif before is not ABSENT:
        _delete(owner, key)


def _entries(owner: Any) -> Mapping[Any, Any]:
    kind = type(owner)
    if kind is dict:
        return cast(dict[Any, Any], owner)
    if issubclass(kind, type):
        return cast(Mapping[str, Any], vars(owner))
    if issubclass(kind, dict):
        return dict(dict.items(owner))
    if owner is os.environ:
        return dict(owner)
    if issubclass(kind, list | deque):
        return dict(enumerate([*owner]))
    if issubclass(kind, set):
        return dict.fromkeys([*owner], True)
    if issubclass(kind, nn.Parameter):
        return {"requires_grad": True} if owner.requires_grad else {"frozen values": owner._version}
    if kind is partial:
        return {"func": owner.func, "keywords": owner.keywords, **dict(enumerate(owner.args))}
    if kind is MethodType:
        return {"self": owner.__self__}
    if kind is FunctionType:
        cells = {}
        for name, cell in zip(owner.__code__.co_freevars, owner.__closure__ or (), strict=True):
            with suppress(ValueError):  # The variable has no value yet.
                cells[name] = cell.cell_contents
        return cells
    return globals_of(owner) or Slots(owner)


def _set(owner: Any, key: Any, value: Any) -> None:
    if isinstance(owner, type):
        setattr(owner, key, value)
    elif isinstance(owner, list | deque) and key >= len(owner):
        owner.append(value)
    elif isinstance(owner, dict | list | deque) or owner is os.environ:
        owner[key] = value
    elif isinstance(owner, set):
        owner.add(key)
    elif isinstance(owner, FunctionType) and owner.__closure__:
        owner.__closure__[owner.__code__.co_freevars.index(key)].cell_contents = value
    else:
        # A frozen dataclass or a module's own `__setattr__` must not interfere.
        object.__setattr__(owner, key, value)


def _delete(owner: Any, key: Any) -> None:
    if isinstance(owner, list | deque):
        while len(owner) > key:
            owner.pop()
    elif isinstance(owner, set):
        owner.remove(key)
    elif isinstance(owner, dict) or owner is os.environ:
        del owner[key]
    else:
        delattr(owner, key)


def _state_of(tensor: Tensor) -> Tensor | int:
    """Copy a small tensor, because a write through `.data` leaves its version as it is."""
    is_plain = tensor.layout is torch.strided and not tensor.is_meta
    # Megatron frees the memory of some tensors that it still refers to.
    if is_plain and 0 < tensor.numel() <= LARGEST and tensor.untyped_storage().nbytes():
        return tensor.detach().clone()
    return tensor._version


def _is_unchanged(tensor: Tensor, before: Tensor | int) -> bool:
    now = _state_of(tensor)
    if isinstance(now, Tensor) and isinstance(before, Tensor):
        if (now.device, now.shape) != (before.device, before.shape):
            return False
        return bool(((now == before) | (now.isnan() & before.isnan())).all())
    return isinstance(now, int) and isinstance(before, int) and now == before
