"""A launcher, and the workers of a fork server without torch, for test_head_start.py."""

import os
import resource
import signal
import sys
from multiprocessing.connection import Connection
from pathlib import Path
from types import SimpleNamespace

from everstep.trainer.megatron_loop.worker import early, standby


def describe(agent: Connection) -> None:
    """Pass on what the early standby has by the time that it would become a rank."""
    (first,) = early.standbys
    first.introduce("job", SimpleNamespace(member="node0", error_file=Path(os.devnull)))
    first.child.connection.send("a plan")
    agent.send(first.child.connection.recv())


def has_library(agent: Connection) -> None:
    agent.send("library" in sys.modules)


def _report(_standby: object, worker: Connection, *_: object, is_fit: bool) -> None:
    interface = os.environ.get("NCCL_SOCKET_IFNAME")
    open_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    worker.send(
        SimpleNamespace(
            standby=os.getpid(), interface=interface, open_files=open_files, is_fit=is_fit
        )
    )
    signal.pause()


if __name__ == "__main__":
    from everstep.trainer.launch.starting import head_start

    signal.signal(signal.SIGINT, signal.default_int_handler)
    head_start.count_accelerators = lambda: 1
    head_start.HeadStart.__init__.__defaults__ = ((),)
    with head_start.importing_ahead(lambda: Path(sys.argv[1]), 1):
        signal.pause()
elif "fork_server import main" in sys.orig_argv[-1]:
    standby.Standby._become_rank = _report
    sys.modules["everstep.trainer.model.megatron_import"] = SimpleNamespace(
        has_started_cuda=lambda: hasattr(sys.modules.get("library"), "STARTS_CUDA")
    )
