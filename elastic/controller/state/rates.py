"""A job's step time and failure rate, which say how often to store its state. This module is pure.

The failure rate is the job's own, combined with a prior of one failure in `DEVICE_SECONDS` for each
GPU. So there is an estimate before the first failure, and one early failure does not outweigh what
is known about such hardware.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from statistics import median

from everstep.elastic.protocol.messages import StepDone

LONGEST_SECONDS = 1800.0
"""The time between two checkpoints if checkpoint.every_seconds is `auto`."""
DEVICE_SECONDS = 50_000 * 3600.0
"""Time between two failures of a device: 419 unexpected interruptions in 54 days on 16,384 GPUs
("The Llama 3 Herd of Models", 2024, table 5)."""
RECENT_STEPS = 64


class Rates:
    """The time of a job's recent steps, and the time between its failures.

    `workers` is the number of GPUs in the job. Failures are counted from the time `now` on.
    """

    def __init__(self, workers: int, now: float) -> None:
        self._prior = DEVICE_SECONDS / max(1, workers)
        self._since = now
        self._failures = 0
        self._steps: deque[tuple[int, float]] = deque(maxlen=RECENT_STEPS)

    @property
    def step_seconds(self) -> float:
        """The median time of the recent steps, or 0 before the first step."""
        return median(seconds for _, seconds in self._steps) if self._steps else 0.0

    def take_over(self, failed_at: Collection[float]) -> None:
        """Restore the job's failure count after a change of leader, from the failures' times."""
        self._failures = len(failed_at)
        self._since = min((self._since, *failed_at))

    def record_failure(self) -> None:
        """Count a failure that interrupted the job."""
        self._failures += 1

    def record_step(self, report: StepDone) -> None:
        """Record the time of a committed step, from the first rank that reports it."""
        if not self._steps or report.step > self._steps[-1][0]:
            self._steps.append((report.step, report.at - report.started_at))

    def between_failures(self, now: float) -> float:
        """Return the expected seconds between two failures."""
        return (now - self._since + self._prior) / (self._failures + 1)
