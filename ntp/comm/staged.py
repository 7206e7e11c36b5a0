"""Groups over gloo for tensors on a GPU, for workers that share one: NCCL refuses them.

Gloo's messages are of the host's memory only. So each operation runs on copies there, and its
results go to the device when it is waited for. All else is as in `ntp.comm.gloo`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch.distributed as dist
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

from everstep.ntp.comm import gloo
from everstep.ntp.comm.communicator import GroupSettings

WITHOUT_TENSORS = frozenset({"rank", "size", "name", "barrier"})


@dataclass(frozen=True, slots=True)
class _StagedWork:
    """Work on copies; `results` are tensors on the device, each with its copy."""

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
    """Has the operations of a gloo `group`. All but ``send`` write to their first argument."""

    group: Any

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return getattr(self.group, name) if name in WITHOUT_TENSORS else partial(self._run, name)

    def _run(self, name: str, *arguments: Any) -> _StagedWork:
        copies = tree_map_only(Tensor, lambda each: each.detach().to("cpu", copy=True), arguments)
        results = zip(tree_leaves(arguments[0]), tree_leaves(copies[0]), strict=True)
        return _StagedWork(getattr(self.group, name)(*copies), [] if name == "send" else [*results])


def connect(
    settings: GroupSettings, store: dist.Store, rank: int, members: tuple[str, ...]
) -> gloo.GlooCommunicator:
    """Connect to the other `members`. Raises RuntimeError if one does not appear in time."""
    communicator = gloo.connect(settings, store, rank, members)
    communicator.group = _StagedGroup(communicator.group)
    return communicator
