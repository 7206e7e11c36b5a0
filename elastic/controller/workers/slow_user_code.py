"""Workers that delay the job because they wait for data. This module is pure.

Such a worker is slow, not hung. It reports the wait with every heartbeat, until it continues or its
own deadline passes. However many workers wait, the journal gets one entry when the wait becomes
known and one when it ends.
"""

from __future__ import annotations

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.controller.base.events import Effect
from everstep.elastic.protocol.journal.training import UserCodeReturnedEntry, UserCodeSlowEntry
from everstep.elastic.protocol.messages import StepDone, UserCodeSlow
from everstep.health.formatting import duration, step_name
from everstep.health.heartbeat import Activity


class SlowUserCode:
    """The job's current wait for user code, if any."""

    def __init__(self, limits: HealthConfig) -> None:
        self._limits = limits
        self._newest: UserCodeSlow | None = None
        self._journaled: set[tuple[Activity, int]] = set()

    @property
    def reason(self) -> str | None:
        """A phrase for messages that says which worker delays the job and why, if any does."""
        return describe_wait(self._newest) if self._newest else None

    def record(self, slow: UserCodeSlow) -> list[Effect]:
        """Record that a worker is still waiting for data."""
        if self._newest is None or slow.at > self._newest.at:
            self._newest = slow
        if (slow.activity, slow.step) in self._journaled:
            return []
        self._journaled.add((slow.activity, slow.step))
        limit = self._limits.data_timeout_seconds
        wait = describe_wait(slow)
        return [
            UserCodeSlowEntry(
                step=slow.step,
                began_at=slow.at - slow.seconds,
                limit_seconds=limit,
                reason=f"{wait}; health.data_timeout_seconds allows {duration(limit)}",
            )
        ]

    def record_commit(self, done: StepDone) -> list[Effect]:
        """Mark a reported delay in data loading as over, once a step commits."""
        slow = self._newest
        if slow is None or done.at < slow.at:
            return []
        self._newest = None
        self._journaled = set()
        return [UserCodeReturnedEntry(step=slow.step, ended_at=slow.at)]


def describe_wait(slow: UserCodeSlow) -> str:
    """Describe a worker's wait for data, for use inside a message."""
    doing = f"waiting for the data of {step_name(slow.step)}"
    return f"{slow.member.device} has been {doing} for {duration(slow.seconds)}"
