"""Tells a training thread that works on the host from one that sleeps or is deadlocked.

A Python stack shows neither a write that waits for storage nor a library that compiles a kernel,
but Linux does.
"""

from __future__ import annotations

import os
import platform
from contextlib import suppress
from pathlib import Path
from typing import Final

_SLEEPS: Final = {
    "x86_64": {"16", "35", "202", "230"},
    "aarch64": {"29", "101", "98", "115"},
}.get(platform.machine(), set())
"""The system calls ioctl (into the GPU's driver), nanosleep, futex and clock_nanosleep."""


class HostWork:
    """Samples the main thread of a process, and torch's backward threads."""

    def __init__(self, pid: int | None = None) -> None:
        self._pid = str(pid or os.getpid())
        self._ticks: dict[str, int] = {}

    def is_under_way(self) -> bool:
        """Return whether one has computed since the last call, or waits for I/O or a program."""
        before = self._ticks
        self._ticks = {}
        is_active = False
        for thread in Path("/proc", self._pid, "task").iterdir():
            # A thread may end, and a sandbox may hide its system call.
            with suppress(OSError):
                name, _, fields = (thread / "stat").read_text().rpartition(")")
                if thread.name == self._pid or "pt_autograd" in name:
                    ticks = self._ticks[thread.name] = sum(map(int, fields.split()[11:13]))
                    is_active |= ticks > before.get(thread.name, ticks)
                    is_active |= (thread / "syscall").read_text().split()[0] not in _SLEEPS
        return is_active
