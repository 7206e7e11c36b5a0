"""An exception that every worker raises in the first step is one of the job, not of a device.

Pure. Numbers in its text, such as those of devices, do not make it another one.
"""

from __future__ import annotations

import re
from collections import Counter

from everstep.health.classify import RAISED
from everstep.health.events import DeviceId, FailureEvent


class SameError:
    """Counts the exceptions of a job with so many `workers`."""

    def __init__(self, workers: int) -> None:
        self._workers = workers
        self._times: Counter[tuple[str, DeviceId]] = Counter()
        self._twice: Counter[str] = Counter()

    def is_hopeless(self, failure: FailureEvent) -> bool:
        """Count a failure; returns whether its exception has now come from all workers twice."""
        error = re.sub(r"\d+", "", failure.evidence.partition(RAISED)[2])
        self._times[error, failure.device] += 1
        self._twice[error] += self._times[error, failure.device] == 2
        return bool(error) and self._twice[error] >= self._workers
