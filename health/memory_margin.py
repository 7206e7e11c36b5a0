"""Decides when a node that runs out of host memory kills its workers. This module is pure.

Where Linux would kill the agent along with a leaking process, the workers must die first. Nobody
can know whether they would have stopped growing, so this waits for the last few megabytes, and
for still fewer if new workers need the same memory at once.

That is so in a container on cgroup v2, unless the kubelet has `singleProcessOOMKill`. A sudden
allocation can be faster than the agent, and in a pod without a limit, so can the kubelet's
eviction. The job then needs another node's backup or a checkpoint. This is tested only on imitated
cgroup files.
"""

from __future__ import annotations

MARGIN_BYTES = 64 << 20
"""A job with less has no room to cache its own programs."""
LEAST_MARGIN_BYTES = 16 << 20
RELAPSE_STEPS = 10


class MemoryMargin:
    """The memory below which a node's workers are killed."""

    def __init__(self) -> None:
        self._bytes = MARGIN_BYTES
        self._killed_at: int | None = None

    def is_used_up(self, room: int, step: int) -> bool:
        """Return whether to kill the workers, which have less than `MARGIN_BYTES` of `room`."""
        if self._killed_at is not None and step > self._killed_at + RELAPSE_STEPS:
            # The last kill has helped, so that was a leak and not what the job needs.
            self._bytes = MARGIN_BYTES
        self._killed_at = None
        if room >= self._bytes:
            return False
        self._bytes = max(self._bytes // 2, LEAST_MARGIN_BYTES)
        self._killed_at = step
        return True
