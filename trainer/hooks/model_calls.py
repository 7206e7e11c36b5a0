"""Tells whether a call of the model can be made again without the script, as in a replay."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import is_dataclass
from functools import partial
from types import FunctionType, SimpleNamespace
from typing import Any, Final

import torch
from torch import Tensor

MOST_NODES: Final = 1000
"""The size of an autograd graph beyond which it has more than a loss function."""
ENGINE: Final = "transformer_engine.pytorch.module.base"


def is_in_other_context() -> bool:
    """Return whether a context that a replay lacks changes what the model computes or keeps."""
    engine = getattr(sys.modules.get(ENGINE), "FP8GlobalStateManager", None)
    if engine and (engine.is_fp8_enabled() or engine.is_fp8_calibration()):
        return True
    try:
        # This fails under such hooks, for which torch has no public query.
        with torch.autograd.graph.disable_saved_tensors_hooks(""):
            return not torch.is_grad_enabled()
    except RuntimeError:
        return True


def bypasses(loss: Any, ends: set[Any]) -> bool:
    """Return whether a gradient flows from `loss` to any weight without passing one of `ends`."""
    seen = {None, *ends}
    pending: list[Any] = [getattr(loss, "grad_fn", None)]
    while pending:
        if (node := pending.pop()) not in seen:
            if not node.next_functions or len(seen) > MOST_NODES:
                return True
            seen.add(node)
            pending += (it for it, _ in node.next_functions)
    return False


def outputs_in(output: object) -> list[Tensor]:
    """Return the floating-point tensors in an `output` of any structure."""
    return [it for it in leaves_of(output) if isinstance(it, Tensor) and it.is_floating_point()]


def leaves_of(value: Any, depth: int = 6) -> list[Any]:
    """Return the tensors and other values that containers, records and closures refer to."""
    if isinstance(value, Tensor) or not depth or (parts := _parts_of(value)) is None:
        return [value]
    found = []
    for part in parts:
        if part is None or isinstance(part, Tensor):
            found.append(part)
        else:
            found += leaves_of(part, depth - 1)
    return found


def _parts_of(value: Any) -> Iterable[Any] | None:
    if isinstance(value, list | tuple | dict):
        parts = value.values() if isinstance(value, dict) else value
        return parts if len(parts) <= MOST_NODES else None
    if isinstance(value, partial):
        return value.func, *value.args, *value.keywords.values()
    if isinstance(value, FunctionType):
        return *(value.__defaults__ or ()), *_cells_of(value)
    is_record = is_dataclass(value) or isinstance(value, SimpleNamespace)
    return getattr(value, "__dict__", {}).values() if is_record else None


def _cells_of(function: FunctionType) -> Iterator[Any]:
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # The variable has no value yet.
            yield cell.cell_contents
