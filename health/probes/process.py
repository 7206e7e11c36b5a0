"""The probe of worker processes, which finds out whether one is stopped and how one ended."""

from __future__ import annotations

import contextlib
import json
import os
import signal
from collections.abc import Callable, Iterable
from pathlib import Path

from everstep.health.classify import ProcessExited, Signal
from everstep.health.error_causes import REASON_LINES, headline
from everstep.health.events import DeviceId
from everstep.health.formatting import gist
from everstep.health.liveness import Liveness

PROC = Path("/proc")
TAIL_BYTES = 1 << 20
LOG_LINES = 4
ABORT_LINES = 200
"""The most log lines between the message of a C++ exception and the abort that it causes."""
STAT_BYTES = 512
"""A size that covers the first three fields of a process's ``stat`` file."""
STACKS_BEGIN = "everstep: Stacks of "
STACKS_END = "everstep: End of stacks."
HUNG_WORKER = "a worker that hangs"
"""Follows `STACKS_BEGIN` in the log of a worker that its agent kills."""


class ProcessProbe:
    """The probe that checks a node's worker processes for hangs.

    It tells the hang detector `liveness` which processes are stopped, as by SIGSTOP. `processes`
    yields the device and the process ID of each running worker.
    """

    def __init__(
        self, liveness: Liveness, processes: Callable[[], Iterable[tuple[DeviceId, int]]]
    ) -> None:
        self._liveness = liveness
        self._processes = processes

    def poll(self, now: float) -> list[Signal]:
        """Return a signal for each newly hung process at the monotonic time `now`."""
        stopped = [device for device, pid in self._processes() if is_stopped(pid)]
        return self._liveness.expired(now, stopped)


def read_exit(device: DeviceId, incarnation: int, status: int, log: Path) -> ProcessExited:
    """Return the signal for a process that ended with `status`, with details from its `log`.

    The log may be missing. An exception in the worker's `error_file` takes precedence over it.
    """
    lines: list[str] = []
    # The log may be gone, or never have been there.
    with contextlib.suppress(OSError), log.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - TAIL_BYTES))
        lines = file.read().decode(errors="replace").strip().splitlines()
    last_words = gist(lines[-1]) if lines and status >= 0 else ""
    telling = lines[-LOG_LINES:] if status >= 0 else _last_frames(lines)
    said = tuple(filter(None, map(gist, telling)))
    raised = _uncaught(lines) if status == -signal.SIGABRT else ""
    return ProcessExited(device, incarnation, status, last_words, raised, said)


def _last_frames(lines: list[str]) -> list[str]:
    """Return where faulthandler saw a process crash or hang, with the innermost frame first.

    The log may also have the stacks of earlier ranks, and those of other processes follow a rank's.
    """
    frames: list[str] = []
    is_relevant = False
    for number, line in enumerate(lines):
        if line.startswith(STACKS_BEGIN):
            is_relevant = line.startswith(STACKS_BEGIN + HUNG_WORKER)
        elif "Fatal Python error" in line:
            is_relevant = True
        elif is_relevant and line.startswith("Current thread"):
            frames = lines[number : number + LOG_LINES]
            is_relevant = False
    return frames


def _uncaught(lines: list[str]) -> str:
    """Return the C++ exception that aborted a process, such as a CUDA error in NCCL's watchdog."""
    aborts = (number for number, line in enumerate(lines) if line.startswith("Fatal Python error"))
    before = lines[: max(aborts, default=len(lines))][-ABORT_LINES:]
    _, found, message = "\n".join(before).rpartition("what():")
    return headline("\n".join(message.splitlines()[:REASON_LINES])) if found else ""


def error_file(log: Path) -> Path:
    """Return the file in which the worker that writes to `log` records its fatal exception.

    The record has torch elastic's format (`torch.distributed.elastic.multiprocessing.errors`),
    which is JSON with the message, the call stack and the time.
    """
    return log.with_suffix(".error.json")


def read_error(record: Path) -> str:
    try:
        message = json.loads(record.read_bytes())["message"]["message"]
    except (OSError, ValueError, LookupError, TypeError):
        # The worker was killed, or died while writing the record. The log and status must do.
        return ""
    return headline(str(message))


def is_stopped(pid: int, proc: Path = PROC) -> bool:
    """Return whether the process is stopped by a signal (state T) or by a debugger (state t).

    Returns False for a process that has ended, and on systems without /proc. A hang is still
    detected on those systems, but later.
    """
    # This runs several times a second per worker. A Path and a file object would double the cost.
    try:
        file = os.open(f"{proc}/{pid}/stat", os.O_RDONLY)
        try:
            stat = os.read(file, STAT_BYTES)
        finally:
            os.close(file)
    except OSError:
        return False
    # The second field, in parentheses, is the program's name and may itself contain anything.
    _, _, after_name = stat.rpartition(b")")
    return after_name.split()[:1] in ([b"T"], [b"t"])
