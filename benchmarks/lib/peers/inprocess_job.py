"""A rank under nvidia-resiliency-ext's in-process restart.

The wrapper calls the training function again in as many surviving processes as form full replicas.
The ``default`` settings are the wrapper's own. The ``tuned`` settings shorten its intervals, and
add an abort for gloo, which the wrapper lacks: shutting down the groups' connections wakes all
ranks that wait on them.

The wrapper inspects the annotations of the function that it calls, so they must not become strings.
"""

import contextlib
import os
import socket
from datetime import timedelta
from typing import Any

import psutil
import torch.distributed as dist
from nvidia_resiliency_ext import inprocess
from nvidia_resiliency_ext.inprocess.abort import Abort
from nvidia_resiliency_ext.inprocess.rank_assignment import ActiveWorldSizeDivisibleBy, ShiftRanks

from benchmarks.lib.peers.training import Job, begin, train


class ShutConnections(Abort):  # type: ignore[misc]  # untyped, and optional
    """An abort that shuts down all connections of this process, except to the wrapper's store."""

    def __call__(self, state: Any) -> Any:
        """Shut down the connections, and return `state`. The wrapper's thread calls this method."""
        store = int(os.environ["MASTER_PORT"])
        for connection in psutil.Process().net_connections("tcp"):
            if connection.raddr and store not in (connection.laddr.port, connection.raddr.port):
                with (
                    contextlib.suppress(OSError),
                    socket.socket(fileno=os.dup(connection.fd)) as found,
                ):
                    found.shutdown(socket.SHUT_RDWR)
        return state


def main() -> None:
    """Train to the end, in as many calls as it takes."""
    job = begin()
    settings = {} if job.settings == "default" else _tuned()
    degree = job.config.parallel.tensor
    assignment = inprocess.Compose(ActiveWorldSizeDivisibleBy(degree), ShiftRanks())
    inprocess.Wrapper(rank_assignment=assignment, **settings)(run)(job)


def run(job: Job, call: inprocess.CallWrapper | None = None) -> None:
    """Train until the end or a failure. The wrapper fills in `call`."""
    assert call is not None
    if dist.is_initialized():
        # The previous call was interrupted while it destroyed its groups.
        dist.destroy_process_group()
    # The wrapper's own store: rank 0 serves it as long as it lives.
    address, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    store = dist.TCPStore(address, port, is_master=False, wait_for_workers=False)
    dist.init_process_group(
        "gloo",
        store=dist.PrefixStore(f"call{call.iteration}", store),
        rank=int(os.environ["RANK"]),
        world_size=int(os.environ["WORLD_SIZE"]),
        timeout=job.timeout,
    )
    try:
        train(job, after_step=call.ping)
    finally:
        # Closes this rank's connections, which wakes whoever waits for it.
        dist.destroy_process_group()


def _tuned() -> dict[str, Any]:
    interval = timedelta(milliseconds=100)
    return {
        "abort": ShutConnections(),
        "monitor_thread_interval": interval,
        "monitor_process_interval": interval,
        "progress_watchdog_interval": interval,
        "last_call_wait": interval,
        "heartbeat_interval": timedelta(milliseconds=200),
        "heartbeat_timeout": timedelta(seconds=2),
        # Shorter timeouts fire while ranks build the model, or wait for others that do.
        "soft_timeout": timedelta(seconds=8),
        "hard_timeout": timedelta(seconds=15),
        "termination_grace_time": timedelta(milliseconds=100),
    }


if __name__ == "__main__":
    main()
