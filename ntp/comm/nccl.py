"""Groups over NCCL.

Its rules, as torch 2.13 has them (ProcessGroupNCCL.cpp):

- A group connects in its first operation, through the store. So it has one at once, while the store
  is open. (`eager_connect_single_device` would connect, too, but with a connection that does not
  block the operation after it may fail: meta-pytorch/torchft#320.)
- A blocking connection cannot be aborted. So it does not block, and has a timeout. The same one
  holds for the first message between two ranks, for which they connect: one of them may come to it
  late, as kernels are compiled in a first step.
- Messages outside of a batch connect two ranks anew, through the store. So all messages travel in
  batches (`ntp.comm.exchange`).
- Operations are queued, and a wait returns at once; an abort ends them without an error
  (`ntp.comm.communicator`).
- An abort waits for the device, and throws when it takes longer than the group's timeout.
- Connections are made at their first use, and their buffers are allocated outside of torch's cache.
  So the cache is emptied when the layout changes (`ProcessGroups.release_cached_memory`).
- `shrink` needs a clone of the store, which is closed. So a group that loses members is made anew.
- Threads of the group watch its operations, and by default end the process where one fails: also
  after an abort, and so after a recovery. `ENVIRONMENT` says otherwise.
"""

from __future__ import annotations

import math
import os
import re
import traceback
from datetime import timedelta
from threading import Lock
from typing import Any, Final

import torch
import torch.distributed as dist

from everstep.ntp.comm.communicator import Communicator, GroupSettings

ENVIRONMENT: Final = {
    # The watchdog would end the process when an operation fails, is aborted or takes too long.
    # The agent's deadlines see to what takes too long.
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    # Both would undo the first setting, or have each wait block the process.
    "TORCH_NCCL_DESYNC_DEBUG": "0",
    "TORCH_NCCL_BLOCKING_WAIT": "0",
    # It would pass an error of the device on to its own thread, which ends the process.
    "TORCH_NCCL_RETHROW_CUDA_ERRORS": "0",
    # It would ask the store every second whether another rank wants a dump.
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    # It would wait a minute for that dump.
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "1",
    # A monitor would end the process when an abort keeps the watchdog waiting.
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    # An abort can hang where the group has memory in NVLink's switches.
    "NCCL_NVLS_ENABLE": "0",
}
"""Set before the first group is made, whatever the user's environment says."""

_ALLOCATION_FAILED: Final = re.compile(r".*(out of memory|Failed to CUDA (host )?\w*alloc).*")
"""The line of NCCL's last error, which torch quotes. The error code is that of any CUDA failure."""


class NcclCommunicator(Communicator):
    """A group whose operations are queued on the device."""

    queues = True

    def __init__(self, group: Any, members: tuple[str, ...]) -> None:
        super().__init__(group, members, None)
        # One thread may sever what another one closes.
        self._ending = Lock()
        self._has_ended = False

    def end(self) -> None:
        """Abort all operations. The group stays, as the training thread may be about to call it."""
        with self._ending:
            if self._has_ended:
                return
            self._has_ended = True
            try:
                self.group.abort()
            except RuntimeError:
                # The device does not let go. This worker will not go on, and its agent kills it.
                traceback.print_exc()

    def _close_group(self) -> None:
        if self.aborted:
            self.end()
        with self._ending:
            group, self.group = self.group, None
            self.aborted = True
            if self._has_ended:
                return
            self._has_ended = True
            try:
                group.shutdown()
            except RuntimeError:
                traceback.print_exc()


def connect(
    settings: GroupSettings, store: dist.Store, rank: int, members: tuple[str, ...]
) -> NcclCommunicator:
    """Connect to the other `members`. Raises RuntimeError if one does not appear in time."""
    _set_environment(max(settings.build_timeout_seconds, settings.operation_timeout_seconds))
    store.set_timeout(timedelta(seconds=settings.build_timeout_seconds))
    options = dist.ProcessGroupNCCL.Options()
    options._timeout = timedelta(seconds=settings.operation_timeout_seconds)
    options.config.blocking = 0
    group: Any = dist.ProcessGroupNCCL(store, rank, len(members), options)
    communicator = NcclCommunicator(group, members)
    try:
        # All members take part in the first operation; later batches may leave some out.
        group.allreduce([torch.zeros(1, device=settings.device)], dist.AllreduceOptions()).wait()
    except RuntimeError:
        # NCCL's own thread would go on connecting.
        communicator.end()
        raise
    return communicator


def failed_allocation(error: BaseException | None) -> str | None:
    """NCCL's message if it ran out of memory anywhere in the chain of `error`, else None."""
    while error is not None:
        found = _ALLOCATION_FAILED.search(str(error))
        if found and isinstance(error, dist.DistBackendError):
            return found[0]
        error = error.__cause__ or error.__context__
    return None


def _set_environment(connect_seconds: float) -> None:
    limit = {"TORCH_NCCL_NONBLOCKING_TIMEOUT": str(math.ceil(connect_seconds))}
    for name, value in (ENVIRONMENT | limit).items():
        # Threads of other groups read them, so they are written once.
        if os.environ.get(name) != value:
            os.environ[name] = value
    if dist.get_debug_level() == dist.DebugLevel.DETAIL:
        # It implies TORCH_NCCL_DESYNC_DEBUG.
        dist.set_debug_level(dist.DebugLevel.INFO)
