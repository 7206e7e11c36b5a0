"""The entries of an optimizer's state as plain tensors, which is all that a snapshot holds.

Adam has nothing else. Other optimizers count their steps in Python, or keep lists of matrices.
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
    """A snapshot cannot hold some of the state. The message is a clause that says what."""


def as_tensors(key: str, value: Any) -> dict[str, Tensor]:
    """One entry, by the names of its tensors. Raises StateUnsupported for other types."""
    if type(value) in (Tensor, nn.Parameter, DTensor):
        return {key: value}
    if value is None:
        return {}
    if isinstance(value, int | float):
        dtype = torch.float64 if isinstance(value, float) else None
        return {key + _NUMBER: torch.tensor(value, dtype=dtype, device="cpu")}
    if isinstance(value, list) and all(type(each) is Tensor for each in value):
        return {f"{key}[{place}]": each for place, each in enumerate(value)}
    raise StateUnsupported(
        f"the optimizer's state {key!r} is a {type(value).__name__}, and a snapshot holds only "
        "plain tensors, lists of them and numbers"
    )


def from_tensors(state: dict[str, Any]) -> None:
    """Turn the tensors in `state` that stand for numbers and lists back into these."""
    items = [(found[1], int(found[2])) for key in state if (found := _ITEM.fullmatch(key))]
    for key, place in sorted(items):
        state.setdefault(key, []).append(state.pop(f"{key}[{place}]"))
    for key in [key for key in state if key.endswith(_NUMBER)]:
        state[key.removesuffix(_NUMBER)] = state.pop(key).item()
