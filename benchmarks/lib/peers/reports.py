"""Reports from the ranks of a peer's job to the benchmark, over a FIFO, one JSON line each.

A rank reports each step that it has done, with the *attempt* it belongs to: a number that is the
same for all ranks that work together and grows whenever a job goes on after a failure. A step is
complete when all ranks of one replica have reported it in one attempt. What an attempt still
completes after a strike was in flight and does not count as recovered; the first step of a later
attempt does.
"""

from __future__ import annotations

import json
import os
import select
import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

POLL_SECONDS = 0.5


@dataclass(frozen=True, slots=True)
class Report:
    """A rank has done `step`; `at` is by the monotonic clock, which all processes of a host share.

    With `raised`, it is about to raise in that step instead, as it was asked to.
    """

    replica: int
    slot: int
    attempt: int
    step: int
    at: float
    pid: int
    raised: bool = False


class Reporter:
    """In a rank: sends reports to the benchmark."""

    def __init__(self, fifo: Path, replica: int, slot: int) -> None:
        self._descriptor = os.open(fifo, os.O_WRONLY)
        self._replica = replica
        self._slot = slot

    def report(self, attempt: int, step: int, *, raised: bool = False) -> None:
        """Report that `step` is done, or that it raises."""
        at, pid = time.monotonic(), os.getpid()
        report = Report(self._replica, self._slot, attempt, step, at, pid, raised)
        # Short enough for a FIFO to take it whole, whoever else writes.
        os.write(self._descriptor, json.dumps(asdict(report)).encode() + b"\n")


def listen(descriptor: int, seconds: float) -> Iterator[Report | None]:
    """The reports of the next `seconds`; None now and then while there is none."""
    deadline, rest = time.monotonic() + seconds, b""
    while (left := deadline - time.monotonic()) > 0:
        readable, _, _ = select.select([descriptor], [], [], min(left, POLL_SECONDS))
        if not readable:
            yield None
            continue
        *lines, rest = (rest + os.read(descriptor, 1 << 16)).split(b"\n")
        yield from (Report(**json.loads(line)) for line in lines)


class Progress:
    """Which steps are complete; `pids` are the processes of the ranks, by replica and slot."""

    def __init__(self, degree: int) -> None:
        self.pids: dict[tuple[int, int], int] = {}
        self._degree = degree
        self._slots: defaultdict[tuple[int, int, int], set[int]] = defaultdict(set)
        self._replicas: defaultdict[tuple[int, int], set[int]] = defaultdict(set)

    def record(self, report: Report) -> bool:
        """Record a report; returns whether it completes the step in its replica."""
        self.pids[report.replica, report.slot] = report.pid
        slots = self._slots[report.attempt, report.step, report.replica]
        slots.add(report.slot)
        if len(slots) < self._degree:
            return False
        self._replicas[report.attempt, report.step].add(report.replica)
        return True

    def replicas_done(self, report: Report) -> int:
        """How many replicas have completed the step of `report` in its attempt."""
        return len(self._replicas[report.attempt, report.step])
