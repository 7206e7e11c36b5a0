"""What the system knows of worker processes: whether one is stopped, and how one ended."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Callable, Iterable
from pathlib import Path

from everstep.health.classify import ProcessExited, Signal
from everstep.health.events import DeviceId
from everstep.health.formatting import gist
from everstep.health.liveness import Liveness

PROC = Path("/proc")
TAIL_BYTES, LOG_LINES = 1 << 20, 4
STAT_BYTES = 512
"""More than the first three fields of a process's ``stat`` have."""


class ProcessProbe:
    """The probe of a node's worker processes: it looks which are stopped, and `liveness` judges.

    `processes` yields the device and the process id of each that runs.
    """

    def __init__(
        self, liveness: Liveness, processes: Callable[[], Iterable[tuple[DeviceId, int]]]
    ) -> None:
        self._liveness = liveness
        self._processes = processes

    def poll(self, now: float) -> list[Signal]:
        """The processes that hang, each once; `now` in seconds of a monotonic clock."""
        stopped = [device for device, pid in self._processes() if is_stopped(pid)]
        return self._liveness.expired(now, stopped)


def read_exit(device: DeviceId, incarnation: int, status: int, log: Path) -> ProcessExited:
    """The signal for a process that ended with `status` and wrote to `log`, if it wrote at all.

    Beside the log may be its error file; see `error_file`.
    """
    lines: list[str] = []
    # The log may be gone, or never have been there.
    with contextlib.suppress(OSError), log.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - TAIL_BYTES))
        lines = file.read().decode(errors="replace").strip().splitlines()
    last_words = gist(lines[-1]) if lines and status >= 0 else ""
    telling = lines[-LOG_LINES:] if status >= 0 else []
    # Behind a signal faulthandler lists the threads, each with its innermost frame first.
    for number, line in enumerate(lines if status < 0 else ()):
        if line.startswith("Current thread"):
            telling = lines[number : number + LOG_LINES]
    said = tuple(filter(None, map(gist, telling)))
    return ProcessExited(device, incarnation, status, last_words, _raised(error_file(log)), said)


def error_file(log: Path) -> Path:
    """Where the worker that writes to `log` leaves a record of the exception that ends it.

    The record has torch elastic's format (`torch.distributed.elastic.multiprocessing.errors`): JSON
    with the message, the call stack and the time.
    """
    return log.with_suffix(".error.json")


def _raised(record: Path) -> str:
    try:
        message = json.loads(record.read_bytes())["message"]["message"]
    except (OSError, ValueError, LookupError, TypeError):
        # It was killed, or died while it wrote the record: the log and the status have to do.
        return ""
    return gist(str(message))


def is_stopped(pid: int, proc: Path = PROC) -> bool:
    """Whether the process is stopped by a signal (state T) or by a debugger (state t).

    False for one that ended, and on systems without /proc, where a hang is still found, but later.
    """
    # Asked of every worker some times a second: a Path and a file object would cost twice as much.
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
