"""Converts an object's state to values that `torch.load` accepts with `weights_only`.

The state may contain numpy arrays, named tuples and dataclasses, as Energon's does. They are
converted to lists, and rebuilt without importing a module or calling their constructors.
"""

from __future__ import annotations

import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Sequence
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import partial, reduce
from typing import Any, Final

import numpy as np
import torch

_SCALARS: Final = {bool, int, float, str, type(None), torch.dtype, torch.device, torch.Size}
_COLLECTIONS: Final[dict[str, type]] = {
    kind.__name__: kind for kind in (list, tuple, set, frozenset)
}


def to_plain(value: Any, tensors: list[torch.Tensor] | None = None) -> Any:
    """Return a deep copy of `value` in which each container is a list that begins with its kind.

    If `tensors` is given, the tensors are appended to it instead of being copied. Raises TypeError
    for a value that `from_plain` could not rebuild.
    """
    kind = type(value)
    convert = partial(to_plain, tensors=tensors)
    if kind in _SCALARS or (kind is tuple and _SCALARS.issuperset(map(type, value))):
        return value
    if kind in (torch.Tensor, torch.nn.Parameter) and value.layout is torch.strided:
        if tensors is None:
            return value.detach().clone()
        tensors.append(value.detach())
        return ["tensor", len(tensors) - 1, value.device.type]
    if kind in _COLLECTIONS.values():
        return [kind.__name__, *map(convert, value)]
    if kind is deque:
        return ["deque", value.maxlen, *map(convert, value)]
    if kind is bytes:
        return ["bytes", value.hex()]
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind not in "OV":
        shape = value.shape if isinstance(value, np.ndarray) else None
        return ["numpy", value.dtype.str, shape, value.tobytes().hex()]
    name = f"{kind.__module__}:{kind.__qualname__}"
    parts = _parts_of(value)
    if parts is None or _class(name) is not kind:
        raise TypeError(f"A snapshot cannot hold a {kind.__qualname__}.")
    return ["object", name, *map(convert, parts)]


def from_plain(value: Any, tensors: Sequence[torch.Tensor] = ()) -> Any:
    """Rebuild the value that `to_plain` converted."""
    if type(value) is not list:
        return value.clone() if isinstance(value, torch.Tensor) else value
    kind, *parts = value
    if kind == "tensor":
        return tensors[parts[0]].to(parts[1], copy=True)
    if kind == "bytes":
        return bytes.fromhex(parts[0])
    if kind == "numpy":
        dtype, shape, data = parts
        array = np.frombuffer(bytes.fromhex(data), dtype).copy()
        return array[0] if shape is None else array.reshape(shape)
    parts = [from_plain(part, tensors) for part in parts]
    if kind == "deque":
        return deque(parts[1:], parts[0])
    return _object(parts[0], parts[1:]) if kind == "object" else _COLLECTIONS[kind](parts)


def _parts_of(value: Any) -> list[Any] | None:
    if is_dataclass(value):
        return [(field.name, getattr(value, field.name)) for field in fields(value)]
    if isinstance(value, Enum):
        return [value.name]
    # The state dict of a module has the versions of its classes, which only old checkpoints need.
    if set(getattr(value, "__dict__", ())) - {"_metadata"} or isinstance(value, defaultdict):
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
    raise TypeError(f"The snapshot contains a {name}, but the script has no such data class.")


def _class(name: str) -> Any:
    """Return the class with this name if its module is already imported, or else None."""
    module, _, path = name.partition(":")
    start: Any = sys.modules.get(module)
    return reduce(lambda owner, part: getattr(owner, part, None), path.split("."), start)
