"""Process groups on gloo, for devices without NCCL.

Gloo behaves as follows, as measured with torch 2.13:

- The constructor connects to all peers through the store.
- ``abort`` does not wake pending operations. Shutting down the group's connections does, within
  milliseconds and on both ends. A communicator therefore holds its sockets' descriptors. It holds
  duplicates, so it never touches a descriptor number that gloo closed and the kernel reused.
- Gloo forgets an operation that is partly transferred when its connection breaks
  (`ntp.uneven.comm.sentinel_exchange`).
- Gloo's all-reduce is a ring, which is slow for small tensors. Those use `ntp.uneven.comm.star`.

Large all-reduces and the collectives of sequence parallelism use gloo's own implementation, which
has no sentinels. A rank that is stuck in one of them is killed if it does not stop in time.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch import Tensor

from everstep.ntp.common.sockets import connections, open_sockets
from everstep.ntp.uneven.comm.communicator import Communicator, GroupSettings
from everstep.ntp.uneven.comm.star import star_all_reduce

STAR_LIMIT_BYTES = 4 * 1024 * 1024
"""The most bytes that the first rank may receive in an all-reduce that it sums alone (a star).
Larger all-reduces use the ring, which is faster from about this size on."""


class GlooCommunicator(Communicator):
    """A gloo process group, with duplicates of its connected `sockets`."""

    queues = False

    def __init__(
        self,
        group: Any,
        members: tuple[str, ...],
        timeout: timedelta,
        sockets: Sequence[socket.socket],
    ) -> None:
        super().__init__(group, members, timeout)
        self._timeout = timeout
        self._sockets = list(sockets)
        self._unanswered: list[Any] = []

    def end(self) -> None:
        """Shut down all connections of the group."""
        # Another thread may be closing this communicator.
        for connection in self._sockets:
            try:
                connection.shutdown(socket.SHUT_RDWR)
            except OSError:
                # The peer closed first: there is nothing left to wake.
                continue

    def _close_group(self) -> None:
        self.aborted = True
        self.end()
        self.group = None
        self._unanswered.clear()
        for connection in self._sockets:
            connection.close()
        self._sockets = []

    def takes_at_once(self, tensor: Tensor) -> bool:
        """Return whether `tensor` is contiguous and small enough for the star all-reduce."""
        received = tensor.numel() * tensor.element_size() * (len(self.members) - 1)
        return received <= STAR_LIMIT_BYTES and tensor.is_contiguous()

    def reduce_at_once(self, tensor: Tensor, operation: Any) -> None:
        """Run the star all-reduce on `tensor`. Raises RuntimeError if a peer is lost."""
        star_all_reduce(self.group, tensor, operation, self._timeout, self._unanswered)


def connect(
    settings: GroupSettings, store: dist.Store, rank: int, members: tuple[str, ...]
) -> GlooCommunicator:
    """Connect to the other `members`. Raises RuntimeError if one does not appear in time."""
    build = timedelta(seconds=settings.build_timeout_seconds)
    operation = timedelta(seconds=settings.operation_timeout_seconds)
    store.set_timeout(build)
    before = open_sockets()
    options = dist.ProcessGroupGloo._Options()  # type: ignore[attr-defined]
    # This timeout applies while the constructor waits for peers. Operations get their own below.
    options._timeout = build
    options._threads = 1
    options._devices = [dist.ProcessGroupGloo.create_device(hostname=settings.host)]
    group = dist.ProcessGroupGloo(store, rank, len(members), options)
    group._set_default_timeout(operation)
    sockets = list(connections(open_sockets() - before))
    return GlooCommunicator(group, members, operation, sockets)
