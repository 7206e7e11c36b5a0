"""Samples a job's processes, to estimate its time on a machine with a core for each of them.

A GPU node has about a hundred cores. On a small machine, the wall clock also counts the waits for
one, so each interval instead counts with the CPU time of its busiest process, plus the time in
which all processes slept. That can miss a sleep beside work which more cores would end sooner.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import accumulate, pairwise
from pathlib import Path
from typing import NamedTuple

import numpy as np
import psutil

from everstep.trainer.tools.selftest.commands import children_of

INTERVAL_SECONDS = 0.2
BUSY_SHARE = 0.7
"""A process that wanted a core for this share of an interval has not slept. The kernel reports a
wait only when it is over."""


class Usage(NamedTuple):
    """The seconds for which a process's main thread has run, and has waited for a core.

    `cpu` includes its other threads and its children that have exited.
    """

    ran: float = 0.0
    waited: float = 0.0
    cpu: float = 0.0
    command: str = ""


@dataclass(frozen=True, slots=True)
class Sample:
    """The usage of each process by its ID. Like a journal's, the time is since the epoch."""

    at: float
    processes: Mapping[int, Usage]


class Seconds(NamedTuple):
    """A duration with a core for every process, by the wall clock, and as a sum of CPU times."""

    with_cores: float
    wall: float
    cpu: float


def take_sample() -> Sample:
    """Sample all descendants of this process."""
    processes = {}
    for pid in _descendants(os.getpid()):
        with suppress(FileNotFoundError, ProcessLookupError, psutil.NoSuchProcess):
            ran, waited, _ = Path(f"/proc/{pid}/schedstat").read_text().split()
            command = Path(f"/proc/{pid}/cmdline").read_text()
            times = psutil.Process(pid).cpu_times()
            cpu = times.user + times.system + times.children_user + times.children_system
            processes[pid] = Usage(int(ran) / 1e9, int(waited) / 1e9, cpu, command)
    return Sample(time.time(), processes)  # noqa: TID251


def seconds_until(moment: float, samples: Sequence[Sample]) -> Seconds:
    """Return the time from the first sample until `moment`."""
    walls = [sample.at for sample in samples]
    with_cores = [0.0, *accumulate(_with_cores(old, new) for old, new in pairwise(samples))]
    cpus = [sum(usage.cpu for usage in sample.processes.values()) for sample in samples]
    return Seconds(
        with_cores=float(np.interp(moment, walls, with_cores)),
        wall=moment - walls[0],
        cpu=float(np.interp(moment, walls, cpus)) - cpus[0],
    )


def _with_cores(old: Sample, new: Sample) -> float:
    ran = wanted = 0.0
    for pid, usage in new.processes.items():
        before = old.processes.get(pid, Usage())
        ran = max(ran, usage.ran - before.ran)
        wanted = max(wanted, usage.ran - before.ran + usage.waited - before.waited)
    passed = new.at - old.at
    slept = passed - wanted if wanted < BUSY_SHARE * passed else 0.0
    return ran + slept


def _descendants(pid: int) -> Iterator[int]:
    for child in children_of(pid):
        yield child
        yield from _descendants(child)
