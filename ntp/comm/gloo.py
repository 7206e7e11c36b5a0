"""Groups over gloo, for devices without NCCL.

Its rules, as measured with torch 2.13:

- The constructor connects to all peers, through the store.
- ``abort`` does not wake pending operations, but shutting the group's connections down does, within
  milliseconds and on both ends. So a communicator holds duplicates of the descriptors of its
  sockets. Duplicates, so that a descriptor number which gloo closed and the kernel reused is never
  hit.
- An operation that is partly through when its connection breaks is forgotten
  (`ntp.comm.sentinel_exchange`).
- Its all-reduce is a ring, which is slow for small tensors: they take `ntp.comm.star`.

Gloo's own collectives have no marks: large all-reduces, and those of sequence parallelism. A rank
that is forgotten in one is killed if it does not stop in time.
"""

from __future__ import annotations

import os
import socket
import stat
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch import Tensor

from everstep.ntp.comm.communicator import Communicator, GroupSettings
from everstep.ntp.comm.star import star_all_reduce

STAR_LIMIT_BYTES = 4 * 1024 * 1024
"""All-reduces go through the first rank while that receives at most this much;
`benchmarks/all_reduce.py` measures where the ring overtakes."""


class GlooCommunicator(Communicator):
    """A group with its connections, of which `sockets` are duplicates."""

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
        """Shut all connections down."""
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
        """Small tensors take the star."""
        received = tensor.numel() * tensor.element_size() * (len(self.members) - 1)
        return received <= STAR_LIMIT_BYTES and tensor.is_contiguous()

    def reduce_at_once(self, tensor: Tensor, operation: Any) -> None:
        """Raises RuntimeError when a peer is lost."""
        star_all_reduce(self.group, tensor, operation, self._timeout, self._unanswered)


def connect(
    settings: GroupSettings, store: dist.Store, rank: int, members: tuple[str, ...]
) -> GlooCommunicator:
    """Connect to the other `members`. Raises RuntimeError if one does not appear in time."""
    build = timedelta(seconds=settings.build_timeout_seconds)
    operation = timedelta(seconds=settings.operation_timeout_seconds)
    store.set_timeout(build)
    before = _socket_descriptors()
    options = dist.ProcessGroupGloo._Options()  # type: ignore[attr-defined]
    # The constructor waits for its peers under this timeout; operations get their own below.
    options._timeout = build
    options._threads = 1
    options._devices = [dist.ProcessGroupGloo.create_device(hostname=settings.host)]
    group = dist.ProcessGroupGloo(store, rank, len(members), options)
    group._set_default_timeout(operation)
    sockets = _connections(_socket_descriptors() - before)
    return GlooCommunicator(group, members, operation, sockets)


def _socket_descriptors() -> set[int]:
    found = set()
    for entry in Path("/proc/self/fd").iterdir():
        try:
            if stat.S_ISSOCK(os.fstat(int(entry.name)).st_mode):
                found.add(int(entry.name))
        except OSError:
            # The descriptor of the listing itself, or one closed meanwhile.
            continue
    return found


def _connections(descriptors: set[int]) -> list[socket.socket]:
    """Duplicates of the connected sockets among `descriptors`; gloo's listener is left alone."""
    connected = []
    for descriptor in sorted(descriptors):
        duplicate = socket.socket(fileno=os.dup(descriptor))
        try:
            duplicate.getpeername()
        except OSError:
            duplicate.close()
            continue
        connected.append(duplicate)
    return connected
