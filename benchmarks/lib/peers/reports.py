"""Reports from the ranks of another system's job to the benchmark, as JSON lines over a FIFO.

A rank reports each finished step with its *attempt*. The attempt is a number that all cooperating
ranks share, and that grows whenever the job continues after a failure. A step is complete when all
ranks of one replica have reported it in one attempt. A step that the old attempt completes after a
fault was already in flight, so the recovery ends only with the first step of a later attempt.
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
    """A rank's report that it finished `step` at the monotonic time `at`.

    With `raised`, the rank is instead about to raise the requested exception in that step.
    """

    replica: int
    slot: int
    attempt: int
    step: int
    at: float
    pid: int
    raised: bool = False


class Reporter:
    """A rank's sender of reports to the benchmark."""

    def __init__(self, fifo: Path, replica: int, slot: int) -> None:
        self._descriptor = os.open(fifo, os.O_WRONLY)
        self._replica = replica
        self._slot = slot

    def report(self, attempt: int, step: int, *, raised: bool = False) -> None:
        """Report that `step` is done, or that it raises."""
        at, pid = time.monotonic(), os.getpid()
        report = Report(self._replica, self._slot, attempt, step, at, pid, raised)
        # The line is short enough for an atomic write to a FIFO.
        os.write(self._descriptor, json.dumps(asdict(report)).encode() + b"\n")


def listen(descriptor: int, seconds: float) -> Iterator[Report | None]:
    """Yield the reports of the next `seconds`, and None periodically while no report arrives."""
    deadline, rest = time.monotonic() + seconds, b""
    while (left := deadline - time.monotonic()) > 0:
        readable, _, _ = select.select([descriptor], [], [], min(left, POLL_SECONDS))
        if not readable:
            yield None
            continue
        *lines, rest = (rest + os.read(descriptor, 1 << 16)).split(b"\n")
        yield from (Report(**json.loads(line)) for line in lines)


class Progress:
    """A tracker of completed steps. `pids` has the ranks' process IDs, by replica and slot."""

    def __init__(self, degree: int) -> None:
        self.pids: dict[tuple[int, int], int] = {}
        self._degree = degree
        self._slots: defaultdict[tuple[int, int, int], set[int]] = defaultdict(set)
        self._replicas: defaultdict[tuple[int, int], set[int]] = defaultdict(set)

    def record(self, report: Report) -> bool:
        """Record a report, and return whether it completes the step in its replica."""
        self.pids[report.replica, report.slot] = report.pid
        slots = self._slots[report.attempt, report.step, report.replica]
        slots.add(report.slot)
        if len(slots) < self._degree:
            return False
        self._replicas[report.attempt, report.step].add(report.replica)
        return True

    def replicas_done(self, report: Report) -> int:
        """Return how many replicas have completed the step of `report` in its attempt."""
        return len(self._replicas[report.attempt, report.step])
