"""Keeps a rank, and the processes that it spawns, on the rank's GPU. This does not import torch.

Much code, such as Megatron's asynchronous saver, derives its GPU from the global rank. After a
failure, that gives another rank's GPU or the lost one. CUDA_VISIBLE_DEVICES cannot prevent it: a
process that is kept has started CUDA, and a saver must number the GPUs as its rank does.
"""

from __future__ import annotations

import linecache
import os
import re
import sys
import warnings
from collections.abc import Mapping
from functools import partial, wraps
from multiprocessing import spawn
from pathlib import Path
from typing import Any, Final

import everstep
from everstep.trainer.base.moved import MOVED
from everstep.trainer.hooks.imports import when_imported

_VARIABLES: Final = (MOVED, "RANK", "LOCAL_RANK", "LOCAL_WORLD_SIZE")
_CHOICE_OF_GPU: Final = re.compile(r"(?i:rank).*% *[\w.]*device_count\(\)(?! *[=!<>]|.* for )")
"""A line that takes a rank modulo the number of GPUs, unless it compares or lists such numbers."""


def local_rank(variables: Mapping[str, str] = os.environ) -> int:
    """Return the index of the rank's GPU, even if a wrapper or the script has hidden the others."""
    is_alone = "," not in os.environ.get("CUDA_VISIBLE_DEVICES", ",")
    return 0 if is_alone else int(variables.get("LOCAL_RANK", 0))


def install(variables: Mapping[str, str] = os.environ, index: int | None = None) -> None:
    """Patch this process for good. torchrun's `variables` may change with each plan.

    A standby has none yet, so it gives its GPU's `index`.
    """
    when_imported("torch", partial(_patch_torch, variables))
    torch = sys.modules.get("torch")
    if index is not None and torch is not None and torch.cuda.is_initialized():
        # A preloaded library has started CUDA, which would leave the process on GPU 0.
        _select_default({"LOCAL_RANK": str(index)})
    plain = spawn.get_preparation_data

    def preparation_data(name: str) -> dict[str, Any]:
        return plain(name) | {"everstep": _InChild(variables)}

    spawn.get_preparation_data = preparation_data


class _InChild:
    """Calls `install` as a spawned process unpickles it, which is before it imports the script."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        self._variables = {name: variables[name] for name in _VARIABLES if name in variables}

    def __reduce__(self) -> tuple[Any, ...]:
        # The child does not have its parent's path yet.
        path = f"import sys; sys.path.append({str(Path(everstep.__file__).parents[1])!r})"
        return exec, (f"{path}; from {__name__} import install; install({self._variables})", {})


class _GpuCount(int):
    """A number of GPUs, modulo which `rank` is `gpu`."""

    rank: int
    gpu: int

    def __rmod__(self, number: int) -> int:
        return self.gpu if number == self.rank else number % int(self)


def _patch_torch(variables: Mapping[str, str]) -> None:
    from torch import cuda

    plain_count = cuda.device_count
    plain_set = cuda.set_device

    def wrong_guesses() -> set[int]:
        if any(name not in variables for name in _VARIABLES):
            return set()
        count = plain_count()
        if local_rank(variables) >= count:
            return set()
        sizes = count, int(variables["LOCAL_WORLD_SIZE"])
        return {int(variables["RANK"]) % size for size in sizes} - {local_rank(variables)}

    @wraps(plain_count)
    def device_count() -> int:
        # RANK is read last, because a module whose import reads it rules out recovery in place.
        if MOVED in variables and _CHOICE_OF_GPU.search(_calling_line()) and wrong_guesses():
            count = _GpuCount(plain_count())
            count.rank = int(variables["RANK"])
            count.gpu = local_rank(variables)
            return count
        return plain_count()

    @wraps(plain_set)
    def set_device(device: Any) -> None:
        if (index := cuda._utils._get_device_index(device)) in wrong_guesses():
            device = local_rank(variables)
            warnings.warn(
                f"everstep: This rank gets its GPU {device} instead of GPU {index}. Choose the "
                "GPU by LOCAL_RANK, because a failure changes which rank runs on which GPU.",
                stacklevel=2,
            )
        plain_set(device)

    vars(cuda).update(device_count=device_count, set_device=set_device)
    cuda._lazy_call(partial(_select_default, variables))


def _select_default(variables: Mapping[str, str]) -> None:
    from torch import cuda

    # `set_device` would create the context, before the script has set all of its variables.
    if local_rank(variables) < cuda.device_count():
        cuda._maybe_exchange_device(local_rank(variables))


def _calling_line() -> str:
    caller = sys._getframe(2)
    return linecache.getline(caller.f_code.co_filename, caller.f_lineno)
