"""Runs Slurm's commands outside the container, in a shell that the batch script has started.

Slurm's client must match the cluster's version, so few images have it. The shell reads from one
named pipe and writes to another, and ends with this process (docs/slurm.md#containers).

That shell runs as the job's user. Without it, a job for a single node that is submitted with the
container's own commands inherits the container's variables.
"""

from __future__ import annotations

import logging
import os
import shlex
import subprocess
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import cache

PIPES = "EVERSTEP_HOST_PIPES"
"""The environment variable with the pipes' path, to which they add `.in` and `.out`."""
START_SECONDS = 30.0
"""The time for which a node waits for its shell, which is in a job step of its own."""

_log = logging.getLogger(__name__)


class HostShell:
    """The shell behind the pipes at `path`. Raises OSError unless that is waiting."""

    def __init__(self, path: str) -> None:
        pipes = f"{path}.in", f"{path}.out"
        if any(os.lstat(pipe).st_uid != os.geteuid() for pipe in pipes):
            raise PermissionError(f"{path}.in or .out belongs to another user")
        self._input = os.open(pipes[0], os.O_WRONLY | os.O_NONBLOCK)
        os.set_blocking(self._input, True)
        self._output = os.open(pipes[1], os.O_RDONLY)
        self._lock = threading.Lock()
        self._commands = 0
        # The job needs the shell most after a signal, and when the shared storage hangs.
        self._send(f"trap '' INT TERM USR1 USR2; cd /; rm {shlex.join(pipes)}")

    def run(self, command: Sequence[str], seconds: float) -> str:
        """Return a command's output. Raises OSError, or CalledProcessError if it has failed."""
        with self._lock:
            # A signal may have made the previous caller leave its answer in the pipe.
            self._commands += 1
            end = f"end of {self._commands}"
            limited = f"timeout -s KILL {seconds:g} {shlex.join(command)} < /dev/null"
            self._send(
                f"{{ errors=$({limited} 2>&1 >&3); }} 3>&1; "
                f"printf '\\0%s' $? \"$errors\" '{end}' ''"
            )
            answer = b""
            while not answer.endswith(f"\0{end}\0".encode()):
                if not (more := os.read(self._output, 1 << 16)):
                    raise BrokenPipeError("The shell outside the container has ended.")
                answer += more
        output, code, errors = answer.decode(errors="replace").split("\0")[-5:-2]
        if code != "0":
            raise subprocess.CalledProcessError(int(code), command, output, errors)
        return output

    def _send(self, line: str) -> None:
        with open(self._input, "wb", closefd=False) as pipe:
            pipe.write(os.fsencode(f"{line}\n"))


@cache
def host_shell() -> HostShell | None:
    """Return this node's shell, if the batch script starts one. The first call waits for it."""
    # Only one process can have it, so children must not wait for it too.
    path = os.environ.pop(PIPES, "")
    if not path:
        return None
    deadline = time.monotonic() + START_SECONDS
    while time.monotonic() < deadline:
        with suppress(OSError):
            return HostShell(path)
        time.sleep(0.1)
    _log.warning("No shell of yours reads %s.in. Does the container see the host's /dev/shm?", path)
    return None
