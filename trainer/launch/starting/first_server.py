"""Starts a launch's fork server, for which the launcher need not have made its own imports.

The server's imports are the longest part of a start, so the command line begins with this.
`head_start` takes the server over.
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from everstep.elastic.agent.spawn import ForkServer
from everstep.elastic.linux.spool import path_of
from everstep.elastic.linux.system_calls import memfd_create
from everstep.trainer.launch.gpu_count import count_accelerators

PRELOAD: Final = ("everstep.trainer.worker.preload", "everstep.trainer.cli.main")
LATE_VARIABLES: Final = {
    "EVERSTEP_CODE",
    "EVERSTEP_HOST_PIPES",
    "EVERSTEP_STORE_PASSWORD",
    "GLOO_SOCKET_IFNAME",
    "NCCL_SOCKET_IFNAME",
    "SLURM_PTY_PORT",
}
"""The variables that the launcher changes later, and that no import reads."""


class FirstServer:
    """A server without a job, and what it has inherited. It dies with the thread that makes it."""

    def __init__(self, preload: tuple[str, ...] = PRELOAD) -> None:
        self.variables = _variables()
        self.variables.pop("EVERSTEP_CODE", None)
        self._folders = _import_folders()
        self.started_at = time.monotonic()
        with os.fdopen(memfd_create("fork_server"), "wb") as output:
            self.server = ForkServer(preload, path_of(output.fileno()), self.variables)

    def changes(self) -> dict[str, str | None]:
        """Return the variables that the launcher has changed since, with None for a removed one."""
        now = _variables()
        return {name: now.get(name) for name, _ in self.variables.items() ^ now.items()}

    def is_current(self) -> bool:
        """Return whether a server that started now would make its imports alike."""
        return self.changes().keys() <= LATE_VARIABLES and self._folders == _import_folders()


_started: list[FirstServer] = []


def start() -> None:
    """Start the server that `take` returns, if this machine has GPUs."""
    # The agent would meet the same problem, and report it.
    with suppress(OSError):
        if count_accelerators():
            _started.append(FirstServer())


def take() -> FirstServer | None:
    """Return the server of `start`, once."""
    return _started.pop() if _started else None


def _variables() -> dict[str, str]:
    # Every agent sets this default before it starts a fork server.
    return {"OMP_NUM_THREADS": "1", **os.environ}


def _import_folders() -> tuple[str, ...]:
    return str(Path.cwd()), *sys.path
