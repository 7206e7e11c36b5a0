"""Process group proxies that stay valid across recoveries.

Modules, schedules and collectives hold a `StableGroup`, which delegates to the current communicator
of its axis. A recovery replaces the communicator and keeps the proxy, so no part of the model has
to be rebuilt or notified. A `WaitObserver` is told when this process waits for other ranks, because
a waiting process is not the slow one.

Read a group's results only with `StableGroup.read`. `ntp.uneven.comm.communicator` explains why.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from time import monotonic
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from everstep.ntp.layout.groups import GroupAxis
from everstep.ntp.uneven.comm.collective_log import CollectiveLog, Operation
from everstep.ntp.uneven.comm.communicator import Communicator, GroupAborted
from everstep.ntp.uneven.comm.partial_sums import PartialSums

_TITLES = {
    GroupAxis.RESHARD: "reshard",
    GroupAxis.STAGE: "pipeline stage",
    GroupAxis.TENSOR: "tensor-parallel",
    GroupAxis.PIPELINE: "pipeline-parallel",
    GroupAxis.INSTANCE: "optimizer instance",
    GroupAxis.HOME: "data-parallel",
    GroupAxis.EP_GROUP: "expert-parallel",
    GroupAxis.EXPERT_HOME: "expert data-parallel",
}


def group_title(axis: GroupAxis) -> str:
    """Return the name that error messages use for process groups of the kind `axis`."""
    return _TITLES.get(axis, axis)


class WaitObserver(Protocol):
    """An observer of this process's waits for other ranks.

    `now` is the monotonic time in seconds. Waits are never nested. A step waits dozens of times, so
    the observer is called directly.
    """

    def wait(self, now: float, /) -> None:
        """Record that this process starts waiting for other ranks."""

    def resume(self, now: float, /) -> None:
        """Record that this process has stopped waiting for other ranks."""


class NoObserver:
    """An observer that ignores all waits."""

    def wait(self, now: float) -> None:
        """Do nothing when this process starts waiting for other ranks."""

    def resume(self, now: float) -> None:
        """Do nothing when this process stops waiting for other ranks."""


class _Done:
    """A Work whose operation has already finished."""

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Return at once, because the operation has finished."""
        return True

    def is_completed(self) -> bool:
        """Return True, because the operation has finished."""
        return True


class _ObservedWork:
    """A Work whose waits are reported to the observer of `group`.

    `timeout` limits the wait for a gloo message, which otherwise uses the group's build timeout.
    None leaves the timeout to the backend. The methods raise GroupAborted once the communicator
    that started the operation is closed.
    """

    def __init__(self, work: Any, group: StableGroup, timeout: timedelta | None = None) -> None:
        self._handle = group._serving.track(work)
        self._group = group
        self._timeout = timeout
        self._operation = group.newest

    @property
    def _work(self) -> Any:
        if self._handle.work is None:
            raise GroupAborted(
                f"The {group_title(self._group.axis)} group of this operation was closed."
            )
        return self._handle.work

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait until the work is done."""
        limit = timeout or self._timeout
        return bool(
            self._group._waiting(
                self._work.wait, *([limit] if limit else []), within=self._operation
            )
        )

    def is_completed(self) -> bool:
        """Return whether the operation has finished, so that a wait would return at once."""
        return bool(self._work.is_completed())


class StableGroup(dist.ProcessGroup):
    """A process group proxy that outlives the communicators that serve it.

    ``torch.distributed.all_reduce(x, group=proxy)`` works as usual. ``dist.get_rank(proxy)`` works
    once the proxy is registered (`ntp.uneven.model.global_state`). Operations raise GroupAborted
    while the proxy has no communicator.

    If `sums` is set, it records checksums of this rank's contributions to collectives.
    """

    def __init__(
        self,
        axis: GroupAxis,
        observer: WaitObserver | None = None,
        collective_log: CollectiveLog | None = None,
    ) -> None:
        super().__init__(0, 1)  # type: ignore[call-arg]  # torch also has this form
        self.axis = axis
        self.observer = observer or NoObserver()
        self.communicator: Communicator | None = None
        self.collective_log = collective_log or CollectiveLog()
        self.newest: Operation | None = None
        self.sums: PartialSums | None = None

    @property
    def inner(self) -> Any:
        """The torch process group to which this proxy currently forwards its operations."""
        return self._serving.group

    @property
    def _serving(self) -> Communicator:
        communicator = self.communicator
        if communicator is None or communicator.group is None:
            raise GroupAborted(
                f"The {group_title(self.axis)} group has no communicator, because its generation "
                "has ended."
            )
        return communicator

    def rank(self) -> int:
        """Return this process's rank in the group."""
        return int(self.inner.rank())

    def size(self) -> int:
        """Return the number of ranks in the group."""
        return int(self.inner.size())

    def getBackendName(self) -> str:  # noqa: N802 (torch's name)
        """Return the name of the backend that serves the group."""
        return str(self.inner.name())

    @property
    def queues(self) -> bool:
        """Whether operations are queued on the GPU, as with NCCL, instead of blocking the host.

        `ntp.uneven.comm.communicator` explains the consequences.
        """
        return self.communicator is not None and self.communicator.queues

    @property
    def is_aborted(self) -> bool:
        """Whether the group's operations were aborted, or are about to be."""
        return self.communicator is None or self.communicator.aborted

    def read(self, tensor: Tensor) -> Tensor:
        """Wait for a result of this group's operations, and return it on the host.

        Raises GroupAborted if the group was aborted in the meantime, because the values may then be
        arbitrary.
        """
        communicator = self._serving
        if not communicator.queues:
            return tensor.cpu()
        self.collective_log.awaited, self.collective_log.ahead = self.collective_log.ahead, []
        values: Tensor = self._waiting(tensor.cpu)
        self.collective_log.awaited = []
        if communicator.aborted:
            raise GroupAborted(
                f"The {group_title(self.axis)} group was aborted before its result was ready."
            )
        return values

    def read_together(self, tensor: Tensor) -> Tensor:
        """Return a collective's result on the host, after checking that all ranks have it too.

        Use this for any result that a decision depends on. All ranks must call it. Raises
        GroupAborted if this rank aborted the group, or if another rank did so before it had the
        result.
        """
        values = self.read(tensor)
        self.confirm(tensor.device)
        return values

    def confirm(self, device: torch.device) -> None:
        """Check that every rank has read the result of the last collective, for `read_together`.

        The ranks all-reduce a number that no earlier operation used, so a stale buffer cannot be
        mistaken for a confirmation.
        """
        communicator = self._serving
        if communicator.queues:
            communicator.confirmed += 1
            number = communicator.confirmed * 2654435761 % 2**32
            ack = torch.full((1,), number, device=device)
            dist.all_reduce(ack, group=self)
            if self.read(ack) != number * len(communicator.members):
                raise GroupAborted(
                    f"A peer aborted the {group_title(self.axis)} group before it had the result."
                )

    def settle(self, device: torch.device) -> None:
        """Wait until all operations of this group have finished. Raises GroupAborted like `read`.

        On gloo this returns at once, because the callers of the operations have already waited.
        """
        if self.queues:
            self.read(torch.zeros(1, device=device))

    def catch_up(self) -> None:
        """Block the host until the GPU reaches the oldest CUDA event in the log of collectives.

        These events mark the end of the backward pass and of the gradient sync. Without any, this
        returns at once.
        """
        if self.collective_log.ahead:
            self._waiting(self.collective_log.ahead[0].event.synchronize)

    def allreduce(self, tensors: Any, opts: Any = None) -> Any:  # type: ignore[override]
        """All-reduce a tensor in place over the group."""
        communicator = self._serving
        opts = opts if opts is not None else dist.AllreduceOptions()
        tensor = tensors[0] if isinstance(tensors, (list, tuple)) else tensors
        self._record_input(tensor)
        if self.collective_log.skips and self.axis is GroupAxis.TENSOR:
            self.collective_log.skips = False
            return _Done()
        self.newest = self.collective_log.add(communicator, None, "allreduce", tensor.numel())
        if communicator.takes_at_once(tensor):
            # All messages count as one wait, because a step has a dozen or more such all-reduces.
            self._waiting(communicator.reduce_at_once, tensor, opts.reduceOp)
            return _Done()
        return self._observed(self._waiting(communicator.group.allreduce, [tensor], opts))

    def broadcast(self, tensors: Any, *args: Any) -> Any:
        """Start a broadcast on the current communicator."""
        return self._collective("broadcast", tensors, *args)

    def allgather(self, *args: Any) -> Any:
        """Start an all-gather into a list of tensors."""
        return self._collective("allgather", *args)

    # torch 2.13's names for collectives on single tensors.

    def all_gather_single(self, *args: Any) -> Any:
        """Start an all-gather into a single tensor."""
        self._record_input(args[1])
        return self._collective("_allgather_base", *args)

    def reduce_scatter(self, *args: Any) -> Any:
        """Start a reduce-scatter of a list of tensors."""
        return self._collective("reduce_scatter", *args)

    def reduce_scatter_single(self, *args: Any) -> Any:
        """Start a reduce-scatter of a single tensor."""
        self._record_input(args[1])
        return self._collective("_reduce_scatter_base", *args)

    def all_to_all_single(self, *args: Any) -> Any:
        """Start an all-to-all of a single tensor."""
        self._record_input(args[1])
        return self._collective("alltoall_base", *args)

    # The names of these collectives in older versions of torch.
    _allgather_base: Any = all_gather_single
    _reduce_scatter_base: Any = reduce_scatter_single
    alltoall_base: Any = all_to_all_single

    def send(self, tensors: Any, rank: int, tag: int) -> Any:
        """Start sending a tensor to `rank`."""
        self.newest = self.collective_log.add(self._serving, (self.rank(), rank), "send")
        return self._message(self.inner.send(tensors, rank, tag))

    def send_unawaited(self, tensor: Tensor, rank: int, tag: int) -> None:
        """Send a small tensor that nobody waits for, and hold it until the group is closed."""
        self._serving.unawaited.append(self.send([tensor], rank, tag))

    def recv(self, tensors: Any, rank: int, tag: int) -> Any:
        """Start receiving a tensor from `rank`."""
        self.newest = self.collective_log.add(self._serving, (rank, self.rank()), "recv")
        return self._message(self.inner.recv(tensors, rank, tag))

    def _record_input(self, tensor: torch.Tensor) -> None:
        if self.sums is not None:
            self.sums.gave(tensor)

    def _collective(self, name: str, *arguments: Any) -> Any:
        self.newest = self.collective_log.add(self._serving, None, name.lstrip("_"))
        return self._observed(self._waiting(getattr(self.inner, name), *arguments))

    def _waiting(
        self, call: Callable[..., Any], *arguments: Any, within: Operation | None = None
    ) -> Any:
        """Run `call`, which may block on other ranks, and tell hang detection that this rank waits.

        The wait is logged as part of the operation `within`, or else of the newest operation. Even
        NCCL calls block when they first connect to a peer.
        """
        collective_log = self.collective_log
        collective_log.clock.pause()
        collective_log.waits_in = within or self.newest
        self.observer.wait(monotonic())
        try:
            return call(*arguments)
        finally:
            self.observer.resume(monotonic())
            collective_log.waits_in = None
            collective_log.clock.resume()

    def _observed(self, work: Any) -> Any:
        # NCCL returns nothing for an operation that the caller does not wait for itself.
        return None if work is None else _ObservedWork(work, self)

    def _message(self, work: Any) -> Any:
        if work is None:
            return None
        return _ObservedWork(work, self, self._serving.wait_timeout)

    def _start_coalescing(self, device: torch.device | None = None) -> None:
        self.inner._start_coalescing()

    def _end_coalescing(self, device: torch.device | None = None) -> Any:
        return self._observed(self._waiting(self.inner._end_coalescing))

    def barrier(self, opts: Any = None) -> Any:
        """Start a barrier on the current communicator."""
        opts = opts if opts is not None else dist.BarrierOptions()
        return self._collective("barrier", opts)
