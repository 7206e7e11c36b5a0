"""Counts kernel launches and peak memory on any device, including torch's ``meta`` device."""

from __future__ import annotations

import weakref
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves


class Counted(TorchDispatchMode):
    """A context manager that counts the work inside it.

    `launches` is the number of operations that compute. `peak_bytes` is the peak size of the
    tensors that are created inside the block.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.launches = self.peak_bytes = self._bytes = 0

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # Nothing is compiled here, and its import takes seconds.

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        self.launches += not func.is_view and "empty" not in func.__name__
        known = {id(given) for given in _storages((args, kwargs))}
        for storage in _storages(result):
            if id(storage) not in known:
                known.add(id(storage))
                self._take(storage.nbytes())
                weakref.finalize(storage, self._take, -storage.nbytes())
        wider = (kwargs or {}).get("dtype")
        if func is torch.ops.aten.linalg_vector_norm.default and wider not in (None, args[0].dtype):
            # The norm converts its input internally, which this dispatch mode cannot see.
            self.launches += 1
            self.peak_bytes = max(self.peak_bytes, self._bytes + args[0].numel() * result.itemsize)
        return result

    def _take(self, size: int) -> None:
        self._bytes += size
        self.peak_bytes = max(self.peak_bytes, self._bytes)


def _storages(tree: Any) -> list[torch.UntypedStorage]:
    return [leaf.untyped_storage() for leaf in tree_leaves(tree) if isinstance(leaf, Tensor)]
