"""Gloo process groups for GPU tensors, used when workers share a GPU, which NCCL rejects.

Gloo's messages support only host memory. Each operation therefore runs on host copies, and its wait
copies the results to the GPU. Everything else works as in `ntp.uneven.comm.gloo`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch.distributed as dist
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

from everstep.ntp.uneven.comm import gloo
from everstep.ntp.uneven.comm.communicator import GroupSettings

WITHOUT_TENSORS = frozenset({"rank", "size", "name", "barrier"})


@dataclass(frozen=True, slots=True)
class _StagedWork:
    """A Work on host copies. `results` pairs each output tensor on the GPU with its copy."""

    work: Any
    results: list[tuple[Tensor, Tensor]]

    def wait(self, *timeout: Any) -> bool:
        self.work.wait(*timeout)
        while self.results:
            result, copy = self.results.pop()
            # Autograd does not see what a collective writes.
            result.data.copy_(copy)
        return True

    def is_completed(self) -> bool:
        return bool(self.work.is_completed())


@dataclass(frozen=True, slots=True)
class _StagedGroup:
    """A wrapper that runs the operations of a gloo `group` on CPU copies of GPU tensors.

    Every operation except ``send`` copies its result back into its first argument.
    """

    group: Any

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return getattr(self.group, name) if name in WITHOUT_TENSORS else partial(self._run, name)

    def _run(self, name: str, *arguments: Any) -> _StagedWork:
        copies = tree_map_only(
            Tensor, lambda tensor: tensor.detach().to("cpu", copy=True), arguments
        )
        results = zip(tree_leaves(arguments[0]), tree_leaves(copies[0]), strict=True)
        return _StagedWork(getattr(self.group, name)(*copies), [] if name == "send" else [*results])


def connect(
    settings: GroupSettings, store: dist.Store, rank: int, members: tuple[str, ...]
) -> gloo.GlooCommunicator:
    """Connect to the other `members`. Raises RuntimeError if one does not appear in time."""
    communicator = gloo.connect(settings, store, rank, members)
    communicator.group = _StagedGroup(communicator.group)
    return communicator
