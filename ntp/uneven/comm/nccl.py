"""Process groups on NCCL.

NCCL groups behave as follows in torch 2.13 (ProcessGroupNCCL.cpp):

- A group connects through the store in its first operation. `connect` therefore runs an operation
  at once, while the store is open. `eager_connect_single_device` would connect too, but with a
  nonblocking connection the next operation may fail (meta-pytorch/torchft#320).
- A blocking connection attempt cannot be aborted, so connections are nonblocking and have a
  timeout. That timeout also covers the first message between two ranks, which connects them. One
  rank may reach that message late, because kernels are compiled in the first step.
- A message outside of a batch connects two ranks again, through the store. All messages are
  therefore sent in batches (`ntp.uneven.comm.exchange`).
- Operations are queued, and a wait returns at once. An abort ends queued operations without an
  error (`ntp.uneven.comm.communicator`).
- An abort waits for the GPU, and raises if that takes longer than the group's timeout.
- Connections are created on first use, and their buffers are allocated outside of torch's cache.
  The cache is therefore emptied when the layout changes (`ProcessGroups.release_cached_memory`).
- `shrink` needs a clone of the store, which is closed by then. A group that loses members is
  therefore created again.
- Watchdog threads monitor a group's operations, and by default end the process when one fails. That
  includes aborted operations, and thus every recovery. `ENVIRONMENT` turns this off.

From torch 2.16 on, `ProcessGroupNCCL` is a new implementation, *nccl2*. It connects when it is
created, and raises plain RuntimeErrors.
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

from everstep.ntp.uneven.comm.communicator import Communicator, GroupSettings

ENVIRONMENT: Final = {
    # The watchdog would end the process when an operation fails, is aborted or times out.
    # The agent's deadlines handle timeouts instead.
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    # These two would override the first setting, or make every wait block the process.
    "TORCH_NCCL_DESYNC_DEBUG": "0",
    "TORCH_NCCL_BLOCKING_WAIT": "0",
    # The watchdog would rethrow a CUDA error in its own thread, which ends the process.
    "TORCH_NCCL_RETHROW_CUDA_ERRORS": "0",
    # torch would poll the store every second to see whether another rank wants a debug dump.
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    # torch would wait a minute for that dump.
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "1",
    # A monitor thread would end the process when an abort keeps the watchdog waiting.
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    # An abort can hang if the group has NVLink SHARP (NVLS) memory.
    "NCCL_NVLS_ENABLE": "0",
}
"""Variables that override the user's environment before the first NCCL group is created."""

_ALLOCATION_FAILED: Final = re.compile(r".*(out of memory|Failed to CUDA (host )?\w*alloc).*")
"""The pattern of a failed allocation in NCCL's last error, which torch quotes. The error code does
not help, because all CUDA failures have the same one."""


class NcclCommunicator(Communicator):
    """An NCCL process group, whose operations are queued on the GPU."""

    queues = True

    def __init__(self, group: Any, members: tuple[str, ...]) -> None:
        super().__init__(group, members, None)
        # One thread may abort the group while another thread closes it.
        self._ending = Lock()
        self._has_ended = False

    def end(self) -> None:
        """Abort all operations, but keep the group, which the training thread may be about to
        use."""
        with self._ending:
            if self._has_ended:
                return
            self._has_ended = True
            try:
                self.group.abort()
            except RuntimeError:
                # The GPU is stuck. This worker cannot continue, and its agent will kill it.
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
    backend: Any = dist.ProcessGroupNCCL
    # Without a device, nccl2 would take the rank in this group as the number of its GPU.
    is_nccl2 = backend is getattr(dist.distributed_c10d, "ProcessGroupNCCL2", None)
    group = backend(store, rank, len(members), options, *([settings.device] if is_nccl2 else []))
    communicator = NcclCommunicator(group, members)
    try:
        # All members must take part in the first operation. Later batches may involve fewer.
        group.allreduce([torch.zeros(1, device=settings.device)], dist.AllreduceOptions()).wait()
    except RuntimeError:
        # NCCL's own thread would keep trying to connect.
        communicator.end()
        raise
    return communicator


def failed_allocation(error: BaseException | None) -> str | None:
    """Return NCCL's out-of-memory message from the chain of `error`, or None if there is none."""
    while error is not None:
        found = _ALLOCATION_FAILED.search(str(error))
        if found and (isinstance(error, dist.DistBackendError) or "NCCL Last Error" in str(error)):
            return found[0]
        error = error.__cause__ or error.__context__
    return None


def _set_environment(connect_seconds: float) -> None:
    limit = {"TORCH_NCCL_NONBLOCKING_TIMEOUT": str(math.ceil(connect_seconds))}
    for name, value in (ENVIRONMENT | limit).items():
        # Threads of other groups read these variables, so each is written only once.
        if os.environ.get(name) != value:
            os.environ[name] = value
    if dist.get_debug_level() == dist.DebugLevel.DETAIL:
        # The DETAIL level implies TORCH_NCCL_DESYNC_DEBUG.
        dist.set_debug_level(dist.DebugLevel.INFO)
