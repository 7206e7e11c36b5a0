"""The interface that each backend implements for a worker's process groups.

A `Communicator` is a live torch process group that another thread can abort. A wait means different
things on different backends, which affects all code that reads a result:

- Gloo blocks. When a wait returns, the result is ready. If a peer is lost, the wait raises.
- NCCL *queues*. A wait only orders later work on the GPU, and returns at once. An aborted operation
  ends without an error and leaves unreduced values. It may even forward the contents of its
  buffers, so that a peer's operation completes with a corrupt result.

Therefore, read a group's results only with `ntp.uneven.comm.stable_group.StableGroup.read`, and use
`read_together` for any result that a decision depends on.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from threading import Thread
from typing import Any, ClassVar, Final
from weakref import WeakSet

import torch
from torch import Tensor


class GroupAborted(RuntimeError):
    """A process group was used without a communicator, or its result was read after an abort."""


CPU: Final = torch.device("cpu")


@dataclass(frozen=True, slots=True)
class GroupSettings:
    """The settings for creating communicators."""

    backend: str
    """The backend's name: "nccl", "gloo" or "staged"."""
    host: str
    """This worker's network address."""
    build_timeout_seconds: float
    operation_timeout_seconds: float
    device: torch.device = CPU
    """The device on which this worker computes."""


class WorkHandle:
    """The only reference to a torch Work object. `work` becomes None when its group is closed.

    A Work keeps its group's sockets, I/O thread and tensors alive. Pending sends are kept until the
    next exchange by objects that may outlive the group, so those objects hold this handle instead.
    """

    __slots__ = ("__weakref__", "work")

    def __init__(self, work: Any) -> None:
        self.work = work


class Communicator(ABC):
    """A live process `group`, with the names of its `members` in rank order."""

    queues: ClassVar[bool]
    """Whether waits only order work on the GPU, as on NCCL, instead of blocking."""

    def __init__(
        self, group: Any, members: tuple[str, ...], wait_timeout: timedelta | None
    ) -> None:
        self.group = group
        self.members = members
        self.wait_timeout = wait_timeout
        """The timeout of a wait for a message, or None for the backend's timeout."""
        self.aborted = False
        """Set before the group is aborted, so that readers know that a result may be invalid."""
        self.confirmed = 0
        """The number of results that all members have read together."""
        self.name = ""
        """The group's name in `ntp.uneven.comm.collective_log`."""
        self.begun: dict[tuple[int, int] | None, int] = {None: 0}
        """The number of operations started on each channel of the collective log."""
        self.unawaited: list[Any] = []
        """The Works of sends that nobody waits for, but that must not be cancelled."""
        # Weak, because dropping a Work is how its owner cancels it.
        self._handles: WeakSet[WorkHandle] = WeakSet()

    def track(self, work: Any) -> WorkHandle:
        """Wrap a torch Work object in a handle, so that closing the group can release the Work."""
        handle = WorkHandle(work)
        self._handles.add(handle)
        return handle

    @abstractmethod
    def end(self) -> None:
        """End this communicator's operations on this rank, and eventually on the waiting peers.

        `abort` calls this method. It is idempotent and never raises.
        """

    def close(self) -> None:
        """Release the group's sockets, threads and buffers, even if its Works are still held."""
        self._close_group()
        self.unawaited.clear()
        for handle in self._handles:
            handle.work = None

    @abstractmethod
    def _close_group(self) -> None:
        """End the group's operations and drop the group."""

    def takes_at_once(self, tensor: Tensor) -> bool:
        """Return whether `reduce_at_once` is faster for `tensor` than the backend's all-reduce."""
        return False

    def reduce_at_once(self, tensor: Tensor, operation: Any) -> None:
        """All-reduce a contiguous tensor in place, and block until the result is ready."""
        raise NotImplementedError


def abort(communicators: Sequence[Communicator]) -> None:
    """End every operation of these communicators. May be called from any thread.

    All communicators are flagged as aborted first. NCCL communicators are then aborted in parallel,
    because an abort may wait for the GPU, and thus for a kernel that hangs in another communicator.
    This function does not wait for those aborts, because the kernel may hang in a group that is
    aborted only after the next failure.
    """
    for communicator in communicators:
        communicator.aborted = True
    for communicator in communicators:
        if communicator.queues:
            Thread(target=communicator.end, daemon=True).start()
        else:
            communicator.end()
