"""The groups that modules, schedules and collectives hold, and what serves them at present.

A `StableGroup` delegates to whatever communicator currently serves its axis. A recovery replaces
the communicator and leaves the proxy, so nothing in a model has to be rebuilt or notified. A
`WaitObserver` learns when this process waits for other ranks: a process that waits is not itself
the slow one.

`StableGroup.read` is the one way to read what came out of a group; `ntp.comm.communicator` says
why.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from time import monotonic
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from everstep.ntp.comm.collective_log import CollectiveLog, Operation
from everstep.ntp.comm.communicator import Communicator, GroupAborted
from everstep.ntp.comm.partial_sums import PartialSums
from everstep.ntp.layout.groups import GroupAxis


class WaitObserver(Protocol):
    """Observes when this process waits for other ranks.

    `now` is a reading of the monotonic clock, in seconds. Waits are not
    nested. A step waits dozens of times, so the observer is called directly.
    """

    def wait(self, now: float, /) -> None:
        """A wait begins."""

    def resume(self, now: float, /) -> None:
        """The wait is over."""


class NoObserver:
    """Ignores waits."""

    def wait(self, now: float) -> None:
        """A wait begins."""

    def resume(self, now: float) -> None:
        """The wait is over."""


class _Done:
    """Work that was finished when it was returned."""

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Return at once."""
        return True

    def is_completed(self) -> bool:
        """Always true."""
        return True


class _ObservedWork:
    """Work whose wait the observer of `group` sees.

    `timeout` bounds the wait for one of gloo's messages, which by itself lasts as long as the group
    was given to build; None leaves it to the backend. Its methods raise GroupSevered once the
    communicator that started it is closed.
    """

    def __init__(self, work: Any, group: StableGroup, timeout: timedelta | None = None) -> None:
        self._handle = group._serving.track(work)
        self._group = group
        self._timeout = timeout
        self._operation = group.newest

    @property
    def _work(self) -> Any:
        if self._handle.work is None:
            raise GroupAborted(f"the {self._group.axis} group of this operation was closed")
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
        """Whether a wait would return at once."""
        return bool(self._work.is_completed())


class StableGroup(dist.ProcessGroup):
    """Proxy that outlives the communicators that serve it.

    ``torch.distributed.all_reduce(x, group=proxy)`` works; ``dist.get_rank(proxy)`` works once the
    proxy is registered (`ntp.model.global_state`). Raises GroupSevered while no communicator is
    bound.

    `sums` sees what this rank gives to collectives, if it is set.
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
        """The process group that serves this proxy now."""
        return self._serving.group

    @property
    def _serving(self) -> Communicator:
        communicator = self.communicator
        if communicator is None or communicator.group is None:
            raise GroupAborted(f"the {self.axis} group has no communicator: its generation ended")
        return communicator

    def rank(self) -> int:
        """This process's rank in the group."""
        return int(self.inner.rank())

    def size(self) -> int:
        """Number of ranks."""
        return int(self.inner.size())

    def getBackendName(self) -> str:  # noqa: N802 (torch's name)
        """Name of the backend that serves the group."""
        return str(self.inner.name())

    @property
    def queues(self) -> bool:
        """Whether operations are queued on the device: see `ntp.comm.communicator`."""
        return self.communicator is not None and self.communicator.queues

    @property
    def is_aborted(self) -> bool:
        """Whether its operations were aborted, or are about to be."""
        return self.communicator is None or self.communicator.aborted

    def read(self, tensor: Tensor) -> Tensor:
        """A result of this group's operations, on the host; waits for it.

        Raises GroupSevered if the group was severed meanwhile, as the numbers may be anything then.
        """
        communicator = self._serving
        if not communicator.queues:
            return tensor.cpu()
        self.collective_log.awaited, self.collective_log.ahead = self.collective_log.ahead, []
        values: Tensor = self._waiting(tensor.cpu)
        self.collective_log.awaited = []
        if communicator.aborted:
            raise GroupAborted(f"the {self.axis} group was severed before its result was there")
        return values

    def read_together(self, tensor: Tensor) -> Tensor:
        """`read`, for what is decided on; all members call it. Also raises GroupSevered if another
        one severed the group before it had the result.
        """
        values = self.read(tensor)
        self.confirm(tensor.device)
        return values

    def confirm(self, device: torch.device) -> None:
        """The second half of `read_together`: each member confirms that it has read, with a number
        that no earlier operation had, which therefore cannot be what was left in a buffer."""
        communicator = self._serving
        if communicator.queues:
            communicator.confirmed += 1
            number = communicator.confirmed * 2654435761 % 2**32
            ack = torch.full((1,), number, device=device)
            dist.all_reduce(ack, group=self)
            if self.read(ack) != number * len(communicator.members):
                raise GroupAborted(f"a peer severed the {self.axis} group before it had the result")

    def settle(self, device: torch.device) -> None:
        """Wait until all operations of this group have a result. Raises GroupSevered as `read`.

        Over gloo there is nothing to wait for: whoever called them did.
        """
        if self.queues:
            self.read(torch.zeros(1, device=device))

    def catch_up(self) -> None:
        """Wait until the GPU has reached the first milestone that the host has run ahead of."""
        if self.collective_log.ahead:
            self._waiting(self.collective_log.ahead[0].event.synchronize)

    def allreduce(self, tensors: Any, opts: Any = None) -> Any:  # type: ignore[override]
        """Reduce in place over the group."""
        communicator = self._serving
        opts = opts if opts is not None else dist.AllreduceOptions()
        tensor = tensors[0] if isinstance(tensors, (list, tuple)) else tensors
        self._gives(tensor)
        if self.collective_log.skips and self.axis is GroupAxis.TENSOR:
            self.collective_log.skips = False
            return _Done()
        self.newest = self.collective_log.add(communicator, None, "allreduce", tensor.numel())
        if communicator.takes_at_once(tensor):
            # One wait for all of its messages: a step has a dozen of these and more.
            self._waiting(communicator.reduce_at_once, tensor, opts.reduceOp)
            return _Done()
        return self._observed(self._waiting(communicator.group.allreduce, [tensor], opts))

    def broadcast(self, tensors: Any, *args: Any) -> Any:
        """Delegate."""
        return self._collective("broadcast", tensors, *args)

    def allgather(self, *args: Any) -> Any:
        """Delegate."""
        return self._collective("allgather", *args)

    # torch 2.13's names for collectives on single tensors.

    def all_gather_single(self, *args: Any) -> Any:
        """Delegate."""
        self._gives(args[1])
        return self._collective("_allgather_base", *args)

    def reduce_scatter(self, *args: Any) -> Any:
        """Delegate."""
        return self._collective("reduce_scatter", *args)

    def reduce_scatter_single(self, *args: Any) -> Any:
        """Delegate."""
        self._gives(args[1])
        return self._collective("_reduce_scatter_base", *args)

    def all_to_all_single(self, *args: Any) -> Any:
        """Delegate."""
        self._gives(args[1])
        return self._collective("alltoall_base", *args)

    # Their names in older versions.
    _allgather_base: Any = all_gather_single
    _reduce_scatter_base: Any = reduce_scatter_single
    alltoall_base: Any = all_to_all_single

    def send(self, tensors: Any, rank: int, tag: int) -> Any:
        """Delegate."""
        self.newest = self.collective_log.add(self._serving, (self.rank(), rank), "send")
        return self._message(self.inner.send(tensors, rank, tag))

    def recv(self, tensors: Any, rank: int, tag: int) -> Any:
        """Delegate."""
        self.newest = self.collective_log.add(self._serving, (rank, self.rank()), "recv")
        return self._message(self.inner.recv(tensors, rank, tag))

    def _gives(self, tensor: torch.Tensor) -> None:
        if self.sums is not None:
            self.sums.gave(tensor)

    def _collective(self, name: str, *arguments: Any) -> Any:
        self.newest = self.collective_log.add(self._serving, None, name.lstrip("_"))
        return self._observed(self._waiting(getattr(self.inner, name), *arguments))

    def _waiting(
        self, call: Callable[..., Any], *arguments: Any, within: Operation | None = None
    ) -> Any:
        """Make a call that may wait for peers, `within` an operation or else the newest one; NCCL's
        do where they first connect to one."""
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
        """Delegate."""
        opts = opts if opts is not None else dist.BarrierOptions()
        return self._collective("barrier", opts)
