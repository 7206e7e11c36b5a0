"""What a backend does for the groups of a worker.

A `Communicator` is one live torch process group together with the means to end it from another
thread. Backends differ in what a wait says, and everything that reads a result depends on that:

- Gloo waits. When a wait returns, the result is there; when a peer is lost, it raises.
- NCCL *queues*. A wait only orders what the device does later, and returns at once. An operation
  that is aborted ends without an error, and leaves numbers that were never reduced. It may even
  pass on what its buffers had, so that the operation of a peer ends with wrong numbers.

So nobody reads what came out of a group but by `ntp.comm.stable_group.StableGroup.read`, and
nobody decides on it but by `read_together`.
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
    """An operation was called on a group that has no communicator at present, or its result was
    read after the group had been severed."""


CPU: Final = torch.device("cpu")


@dataclass(frozen=True, slots=True)
class GroupSettings:
    """How communicators are made.

    ``backend``: "nccl", "gloo" or "staged". ``host``: this worker's address. Timeouts are in
    seconds. ``device``: where this worker computes.
    """

    backend: str
    host: str
    build_timeout_seconds: float
    operation_timeout_seconds: float
    device: torch.device = CPU


class WorkHandle:
    """The only reference to one of torch's Work objects; `work` is None once its group is closed.

    A Work keeps its group's sockets, its I/O thread and its tensors alive. Pending sends are held
    until the next exchange, by objects that may outlive the group, so they hold this instead.
    """

    __slots__ = ("__weakref__", "work")

    def __init__(self, work: Any) -> None:
        self.work = work


class Communicator(ABC):
    """One live process `group` of `members`, named in the order of their ranks.

    `wait_timeout` bounds the wait for a message; None leaves it to the backend. `queues`: see the
    module. `aborted` is set before the group is ended, so that who reads a result can tell.
    `confirmed` counts the results that were read together; `name` and `begun` are for
    `ntp.comm.collective_log`.
    """

    queues: ClassVar[bool]

    def __init__(
        self, group: Any, members: tuple[str, ...], wait_timeout: timedelta | None
    ) -> None:
        self.group = group
        self.members = members
        self.wait_timeout = wait_timeout
        self.aborted = False
        self.confirmed = 0
        self.name = ""
        self.begun: dict[tuple[int, int] | None, int] = {None: 0}
        # Weak, because dropping a Work is how its owner cancels it.
        self._handles: WeakSet[WorkHandle] = WeakSet()

    def track(self, work: Any) -> WorkHandle:
        """Wrap a Work of this group in a handle that `close` empties."""
        handle = WorkHandle(work)
        self._handles.add(handle)
        return handle

    @abstractmethod
    def end(self) -> None:
        """End all operations, here and, sooner or later, on peers that wait for this rank.
        Idempotent; raises nothing. To be called by `abort`."""

    def close(self) -> None:
        """Release the group's sockets, threads and buffers, whoever still holds its operations."""
        self._close_group()
        for handle in self._handles:
            handle.work = None

    @abstractmethod
    def _close_group(self) -> None:
        """End the group's operations and drop the group."""

    def takes_at_once(self, tensor: Tensor) -> bool:
        """Whether `reduce_at_once` is the faster way to reduce `tensor`."""
        return False

    def reduce_at_once(self, tensor: Tensor, operation: Any) -> None:
        """Reduce a contiguous tensor in place, and return when that is done."""
        raise NotImplementedError


def abort(communicators: Sequence[Communicator]) -> None:
    """End every operation of these communicators. May be called from any thread.

    All are marked first. Then those that queue are ended side by side: an abort of NCCL may wait
    for the device, and so for a kernel that hangs in another one of them. Nobody waits for that
    here: it may hang in a group that only the next failure severs.
    """
    for each in communicators:
        each.aborted = True
    for each in communicators:
        if each.queues:
            Thread(target=each.end, daemon=True).start()
        else:
            each.end()
