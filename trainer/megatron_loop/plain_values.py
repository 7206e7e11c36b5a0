"""Copies the state of a data loader into values that `torch.load` reads with `weights_only`.

Such a state may have numpy arrays, named tuples and dataclasses, as Energon's has. They are taken
apart, and put together again without importing a module or calling a constructor of theirs.
"""

from __future__ import annotations

import sys
from collections import OrderedDict, defaultdict, deque
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import reduce
from typing import Any, Final

import numpy as np
import torch

_SCALARS: Final = {bool, int, float, str, type(None)}
_COLLECTIONS: Final[dict[str, type]] = {
    each.__name__: each for each in (list, tuple, set, frozenset)
}


def taken_apart(value: Any) -> Any:
    """A deep copy in which every list begins with the kind of value that it stands for.
    Raises TypeError for what could not be put together again."""
    kind = type(value)
    if kind in _SCALARS or (kind is tuple and _SCALARS.issuperset(map(type, value))):
        return value
    if kind is torch.Tensor:
        return value.detach().clone()
    if kind in _COLLECTIONS.values():
        return [kind.__name__, *map(taken_apart, value)]
    if kind is deque:
        return ["deque", value.maxlen, *map(taken_apart, value)]
    if kind is bytes:
        return ["bytes", value.hex()]
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind not in "OV":
        shape = value.shape if isinstance(value, np.ndarray) else None
        return ["numpy", value.dtype.str, shape, value.tobytes().hex()]
    name, parts = f"{kind.__module__}:{kind.__qualname__}", _parts_of(value)
    if parts is None or _class(name) is not kind:
        raise TypeError(f"a snapshot cannot hold a {kind.__qualname__}")
    return ["object", name, *map(taken_apart, parts)]


def put_together(value: Any) -> Any:
    """The value that was `taken_apart`."""
    if type(value) is not list:
        return value.clone() if isinstance(value, torch.Tensor) else value
    kind, *parts = value
    if kind == "bytes":
        return bytes.fromhex(parts[0])
    if kind == "numpy":
        dtype, shape, data = parts
        array = np.frombuffer(bytes.fromhex(data), dtype).copy()
        return array[0] if shape is None else array.reshape(shape)
    parts = [put_together(each) for each in parts]
    if kind == "deque":
        return deque(parts[1:], parts[0])
    return _object(parts[0], parts[1:]) if kind == "object" else _COLLECTIONS[kind](parts)


def _parts_of(value: Any) -> list[Any] | None:
    if is_dataclass(value):
        return [(field.name, getattr(value, field.name)) for field in fields(value)]
    if isinstance(value, Enum):
        return [value.name]
    if getattr(value, "__dict__", None) or isinstance(value, defaultdict):
        return None
    if isinstance(value, dict):
        return list(value.items())
    return list(value) if isinstance(value, tuple) else None


def _object(name: str, parts: list[Any]) -> Any:
    kind = _class(name)
    if isinstance(kind, type) and is_dataclass(kind):
        made = object.__new__(kind)
        for field, value in parts:
            object.__setattr__(made, field, value)
        return made
    if isinstance(kind, type) and issubclass(kind, Enum):
        return kind[parts[0]]
    if isinstance(kind, type) and issubclass(kind, tuple):
        return tuple.__new__(kind, parts)
    if isinstance(kind, type) and issubclass(kind, dict):
        base: Any = OrderedDict if issubclass(kind, OrderedDict) else dict
        base.update(mapping := base.__new__(kind), parts)
        return mapping
    raise TypeError(f"the snapshot has a {name}, and the script has no such class of data")


def _class(name: str) -> Any:
    """The class of this name in a module that is imported already, or None."""
    module, _, path = name.partition(":")
    start: Any = sys.modules.get(module)
    return reduce(lambda owner, part: getattr(owner, part, None), path.split("."), start)
