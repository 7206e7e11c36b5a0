"""Converts the entries of an optimizer's state to plain tensors, which is all that snapshots hold.

Adam's state has only tensors. Other optimizers count steps in Python, or keep lists of matrices.
"""

from __future__ import annotations

import re
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

_ITEM = re.compile(r"(.*)\[(\d+)\]")
_NUMBER = " as a number"


class StateUnsupported(TypeError):
    """Raised when a snapshot cannot hold part of the training state."""


def as_tensors(key: str, value: Any) -> dict[str, Tensor]:
    """Return one value of an optimizer's state as named tensors.

    Raises StateUnsupported for unknown types.
    """
    if type(value) in (Tensor, nn.Parameter, DTensor):
        return {key: value}
    if value is None:
        return {}
    if isinstance(value, int | float):
        dtype = torch.float64 if isinstance(value, float) else None
        return {key + _NUMBER: torch.tensor(value, dtype=dtype, device="cpu")}
    if isinstance(value, list) and all(type(item) is Tensor for item in value):
        return {f"{key}[{index}]": item for index, item in enumerate(value)}
    raise StateUnsupported(
        f"the optimizer's state {key!r} is a {type(value).__name__}, and a snapshot holds only "
        "plain tensors, lists of them and numbers"
    )


def drop_converted(state: dict[str, Any]) -> None:
    """Remove the numbers and lists from `state`, since a snapshot cannot be read into them."""
    for key in [
        key for key, it in state.items() if isinstance(it, int | float | list) and it != []
    ]:
        del state[key]


def from_tensors(state: dict[str, Any]) -> None:
    """Convert the tensors in `state` that represent numbers and lists back to numbers and lists."""
    items = [(found[1], int(found[2])) for key in state if (found := _ITEM.fullmatch(key))]
    for key, index in sorted(items):
        state.setdefault(key, []).append(state.pop(f"{key}[{index}]"))
    for key in [key for key in state if key.endswith(_NUMBER)]:
        state[key.removesuffix(_NUMBER)] = state.pop(key).item()
