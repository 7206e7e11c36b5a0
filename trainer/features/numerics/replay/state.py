"""A copy of the variables that a step's passes may change, from which they can be put back.

The variables are found by a walk from some roots, through containers, the script's own objects, and
the globals and closures of its functions. A copy of a container holds the same objects as the
original, so whatever refers to them stays valid.
"""

from __future__ import annotations

import sys
from collections import defaultdict, deque
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import cache, partial
from types import CellType, FunctionType, MethodType, SimpleNamespace
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn

from everstep.trainer.features.numerics.replay import generators
from everstep.trainer.hooks import origins
from everstep.trainer.hooks.owners import Owners, globals_of

DEEPEST: Final = 5
MOST_ITEMS: Final = 1000
"""The most objects that are searched below one root. A longer container is taken for data."""
SMALL_BYTES: Final = 1 << 20
_PLAIN: Final = frozenset((bool, int, float, str, type(None)))
_OF_TORCH: Final = frozenset(vars(nn.Module())) - {"_buffers"}
"""The attributes of every module, such as its hooks and parameters."""
_ABSENT: Final = object()
_LEFT_OUT: Final = object()

Place = tuple[int, Any]
"""The id of a container or a tensor, and a key if it is a dict."""


class State:
    """The present values of `tensors`, and of what can be reached from `modules` and `roots`.

    Unless it `is_complete`, it is cheap enough for every step: it leaves out whatever is large, and
    does not wait for the GPU.
    """

    def __init__(
        self,
        modules: Iterable[nn.Module],
        roots: Iterable[object],
        tensors: Iterable[Tensor] = (),
        *,
        is_complete: bool = False,
    ) -> None:
        self.generators: list[Any] = []
        """The random number generators among the variables, which `put_back` leaves alone."""
        self._is_complete = is_complete
        self._seen: set[int] = set()
        self._dicts: list[tuple[dict[Any, Any], dict[Any, Any], Collection[str] | None]] = []
        """Each dict with its copy, and the keys that count if not all do."""
        self._others: list[tuple[Any, Any]] = []
        self._found: list[Tensor] = []
        for module in modules:
            self._most_seen = len(self._seen) + MOST_ITEMS
            self._add_dict(vars(module), DEEPEST, skipped=_OF_TORCH)
        for root in roots:
            self._most_seen = len(self._seen) + MOST_ITEMS
            self._add(root, DEEPEST)
        self._versions = [it._version for it in self._found]
        self._copies = _copies_of([*self._found, *tensors], on_host=is_complete)

    def changes(self) -> set[Place]:
        """Return the places that have been written to since they were copied or put back."""
        found: set[Place] = set()
        for holder, copy, keys in self._dicts:
            found.update((id(holder), key) for key in _changed_keys(holder, copy, keys))
        for holder, copy in self._others:
            if not _has_contents(holder, copy):
                found.add((id(holder), None))
        versions = zip(self._found, self._versions, strict=True)
        return found | {(id(it), None) for it, version in versions if it._version != version}

    @torch.no_grad()
    def put_back(self) -> None:
        """Give each place its value again. This may be repeated."""
        for holder, copy, keys in self._dicts:
            for key in _changed_keys(holder, copy, keys):
                if key in copy:
                    holder[key] = copy[key]
                else:
                    del holder[key]
        for holder, copy in self._others:
            if not _has_contents(holder, copy):
                _set_contents(holder, copy)
        for tensors, sizes, flat in self._copies:
            for tensor, part in zip(tensors, flat.split(sizes), strict=True):
                if tensor.numel() == part.numel():
                    tensor.copy_(part.view(tensor.shape))
        self._versions = [it._version for it in self._found]

    def _add(self, value: Any, depth: int) -> bool:
        """Copy what `value` holds, and return whether a reference to it may be kept."""
        if isinstance(value, Tensor):
            return self._add_tensor(value)
        if not depth or id(value) in self._seen or len(self._seen) > self._most_seen:
            return True
        self._seen.add(id(value))
        if isinstance(value, dict):
            self._add_dict(value, depth - 1)
        elif isinstance(value, list | tuple | set | deque):
            return self._add_items(value, depth - 1)
        elif isinstance(value, generators.KINDS):
            self.generators.append(value)
        elif isinstance(value, np.ndarray):
            if value.flags.writeable and value.nbytes <= SMALL_BYTES:
                self._others.append((value, value.copy()))
        elif isinstance(value, MethodType):
            self._add(value.__func__, depth)
            self._add(value.__self__, depth)
        elif isinstance(value, partial):
            for part in value.func, *value.args, *value.keywords.values():
                self._add(part, depth)
        elif isinstance(value, FunctionType):
            self._add_function(value, depth - 1)
        elif isinstance(value, SimpleNamespace) or _is_users(type(value).__module__):
            self._add_dict(globals_of(value), depth - 1, skipped=_OF_TORCH)
        return True

    def _add_tensor(self, tensor: Tensor) -> bool:
        if isinstance(tensor, nn.Parameter):
            return True
        # Keeping an activation of the previous step would take memory from this one.
        is_large = tensor.requires_grad or tensor.numel() * tensor.element_size() > SMALL_BYTES
        if is_large and not self._is_complete:
            return False
        if id(tensor) not in self._seen and _can_be_written(tensor):
            self._seen.add(id(tensor))
            self._found.append(tensor)
        return True

    def _add_dict(
        self,
        holder: dict[Any, Any],
        depth: int,
        keys: Collection[str] | None = None,
        skipped: Collection[str] = (),
    ) -> None:
        is_long = keys is None and len(holder) > MOST_ITEMS
        if is_long and not self._is_complete:
            return
        copy = dict(holder) if keys is None else {it: holder[it] for it in holder.keys() & keys}
        self._dicts.append((holder, copy, keys))
        for key, value in () if is_long else copy.items():
            if type(value) not in _PLAIN and key not in skipped and not self._add(value, depth):
                copy[key] = _LEFT_OUT

    def _add_items(self, holder: Any, depth: int) -> bool:
        if len(holder) > MOST_ITEMS:
            is_kept = self._is_complete
        else:
            kept = [self._add(it, depth) for it in list(holder) if type(it) not in _PLAIN]
            is_kept = all(kept)
        if is_kept and not isinstance(holder, tuple):
            self._others.append((holder, list(holder)))
        return is_kept

    def _add_function(self, function: FunctionType, depth: int) -> None:
        if wrapped := vars(function).get("__wrapped__"):
            self._add(wrapped, depth + 1)
        home = str(function.__globals__.get("__name__"))
        if not (_is_users(home) or (self._is_complete and home.startswith("megatron."))):
            return
        self._add_dict(function.__globals__, depth, keys=origins.words_in(function.__code__)[0])
        self._add(function.__defaults__, depth)
        self._add(function.__kwdefaults__, depth)
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # The variable has no value yet.
                if self._add(cell.cell_contents, depth):
                    self._others.append((cell, cell.cell_contents))


@cache
def _is_users(module: str) -> bool:
    """Return False for an installed library, whose threads may be changing its variables."""
    file = globals_of(sys.modules.get(module)).get("__file__")
    return module not in sys.modules or Owners().is_forgotten(module, file)


def _can_be_written(tensor: Tensor) -> bool:
    return (
        type(tensor) is Tensor
        and tensor.layout is torch.strided
        and tensor.is_contiguous()
        and not (tensor.requires_grad or tensor.is_inference() or tensor.is_meta)
        # Offloading frees the memory of a tensor that keeps its shape.
        and tensor.untyped_storage().nbytes() >= tensor.nbytes
    )


def _copies_of(
    tensors: list[Tensor], *, on_host: bool
) -> list[tuple[list[Tensor], list[int], Tensor]]:
    """Return groups of the `tensors`, each with their sizes and one copy of all their elements."""
    if on_host:
        return [([it], [it.numel()], it.detach().to("cpu", copy=True).flatten()) for it in tensors]
    groups = defaultdict(list)
    for tensor in tensors:
        groups[tensor.dtype, tensor.is_cuda].append(tensor)
    return [(group, [*map(Tensor.numel, group)], _joined(group)) for group in groups.values()]


def _joined(tensors: list[Tensor]) -> Tensor:
    # This takes one call for any number of tensors, but only makes a view of a single one.
    flat: Tensor = torch._utils._flatten_dense_tensors(tensors)
    return flat.clone() if len(tensors) == 1 else flat


def is_same(one: object, other: object) -> bool:
    """Return whether two values are the same object, or equal numbers or strings."""
    return one is other or (type(one) is type(other) and type(one) in _PLAIN and one == other)


def _changed_keys(
    holder: dict[Any, Any], copy: dict[Any, Any], keys: Collection[str] | None
) -> list[Any]:
    return [
        key
        for key in (holder.keys() | copy.keys() if keys is None else keys)
        if (old := copy.get(key, _ABSENT)) is not _LEFT_OUT
        and not is_same(old, holder.get(key, _ABSENT))
    ]


def _has_contents(holder: Any, copy: Any) -> bool:
    if isinstance(holder, CellType):
        return is_same(holder.cell_contents, copy)
    if isinstance(holder, np.ndarray):
        return bool(holder.tobytes() == copy.tobytes())
    return len(holder) == len(copy) and all(map(is_same, holder, copy))


def _set_contents(holder: Any, copy: Any) -> None:
    if isinstance(holder, CellType):
        holder.cell_contents = copy
    elif isinstance(holder, np.ndarray):
        holder[...] = copy
    else:
        holder.clear()
        (holder.update if isinstance(holder, set) else holder.extend)(copy)
