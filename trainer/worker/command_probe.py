"""Reads from /proc what `health.command_watch` judges."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

import psutil

from everstep.health.command_watch import StoppedProcess
from everstep.health.probes.process import is_stopped


def stopped_processes(pid: int) -> Iterator[StoppedProcess]:
    """Yield those that are stopped among a child of this process and its descendants."""
    first = psutil.Process(pid)
    for process in first, *first.children(recursive=True):
        with suppress(psutil.Error):
            if is_stopped(process.pid):
                yield StoppedProcess(process.pid, sum(process.cpu_times()[:2]))
