"""Reads from /proc what `health.command_watch` judges."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil

from everstep.elastic.run_files.output import STDERR
from everstep.health.command_watch import StoppedProcess
from everstep.health.probes.process import is_stopped
from everstep.trainer.megatron_loop.worker.command_exits import end_of_output


def stopped_processes(pid: int) -> Iterator[StoppedProcess]:
    """Yield those that are stopped among a child of this process and its descendants."""
    first = psutil.Process(pid)
    for process in first, *first.children(recursive=True):
        with suppress(psutil.Error):
            if is_stopped(process.pid):
                yield StoppedProcess(process.pid, sum(process.cpu_times()[:2]))


def bytes_written() -> int:
    """Return the position in the worker's log, which its ranks share.

    Asking for the log's size would block the worker's heartbeats while the file server is away.
    """
    words = Path(f"/proc/self/fdinfo/{STDERR}").read_text().split()
    # Some sandboxes show no position.
    return int(words[1]) if words[:1] == ["pos:"] else end_of_output()
