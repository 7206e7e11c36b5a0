"""The detection of a crash that follows a step from GPU to GPU, and so is a bug in the job.

This module is pure. It covers errors that end a worker process, such as an exception in a layer, a
device-side assert or a segmentation fault. Workers survive an exception in a data set, a loss
function or a callback (`trainer.rerun.user_errors`). Errors that differ only in numbers, such as
GPU indices, count as the same error.
"""

from __future__ import annotations

import re
from collections import defaultdict

from everstep.health.events import DeviceId, FailureEvent, Severity

ATTEMPTS = 3
"""The number of attempts at one step that must crash with the same error to halt the job. Two GPUs
can plausibly fail in a row, for example in a rack that overheats."""

_OF_HARDWARE = re.compile(r"\b(ECC|NVLink|Xid)\b", re.IGNORECASE)
"""The words by which exceptions of CUDA and NCCL name a hardware fault."""


class SameError:
    """A detector of crashes that repeat at one step, given the job's worker and node counts."""

    def __init__(self, workers: int, nodes: int) -> None:
        self._workers, self._nodes = workers, nodes
        # By step and error, the devices that crashed in each generation.
        self._crashes: defaultdict[tuple[int, str], dict[int, set[DeviceId]]] = defaultdict(dict)

    def is_hopeless(self, failure: FailureEvent, step: int, generation: int) -> bool:
        """Record a crash, and return whether retrying the step is pointless.

        It is pointless once the same error has ended `ATTEMPTS` attempts of the step. But if one
        node crashed in every attempt, its hardware may be the cause, so the result is False unless
        all other workers crashed too. In a single-node job, this exception applies to one GPU.
        """
        error = re.sub(r"\d+", "", failure.crash)
        if not error or failure.severity is Severity.FATAL or _OF_HARDWARE.search(error):
            return False
        attempts = self._crashes[step, error]
        attempts.setdefault(generation, set()).add(failure.device)
        if len(attempts) < ATTEMPTS:
            return False
        suspects = (
            {device.node if self._nodes > 1 else device.index for device in devices}
            for devices in attempts.values()
        )
        return (
            not set.intersection(*suspects) or len(set.union(*attempts.values())) >= self._workers
        )
