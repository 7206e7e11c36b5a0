"""Workers that hold the job up because they wait for data or run a callback.

Pure. Such a worker is slow, not hung. It reports that with every heartbeat, until it continues or
its own deadline passes. However many workers wait, the journal has one entry when the wait becomes
known, and one when it is over.
"""

from __future__ import annotations

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.controller.events import Effect
from everstep.elastic.protocol.journal.training import UserCodeReturnedEntry, UserCodeSlowEntry
from everstep.elastic.protocol.messages import StepDone, UserCodeSlow
from everstep.health.formatting import duration
from everstep.health.heartbeat import Activity
from everstep.health.policy import user_code_deadline


class SlowUserCode:
    """The wait that is under way, if any."""

    def __init__(self, limits: HealthConfig) -> None:
        self._limits = limits
        self._newest: UserCodeSlow | None = None
        self._journaled: set[tuple[Activity, int]] = set()

    @property
    def reason(self) -> str | None:
        """Who holds the job up, and with what."""
        return described(self._newest) if self._newest else None

    def record(self, slow: UserCodeSlow) -> list[Effect]:
        """A worker reports that it still waits."""
        if self._newest is None or slow.at > self._newest.at:
            self._newest = slow
        if (slow.activity, slow.step) in self._journaled:
            return []
        self._journaled.add((slow.activity, slow.step))
        limit = user_code_deadline(self._limits, slow.activity)
        return [
            UserCodeSlowEntry(
                step=slow.step,
                activity=slow.activity,
                began_at=slow.at - slow.seconds,
                limit_seconds=limit.seconds,
                reason=f"{described(slow)}; {limit.basis} allows {duration(limit.seconds)}",
            )
        ]

    def record_commit(self, done: StepDone) -> list[Effect]:
        """A step that is committed after the newest report shows that the wait is over."""
        slow = self._newest
        if slow is None or done.at < slow.at:
            return []
        self._newest, self._journaled = None, set()
        return [UserCodeReturnedEntry(step=slow.step, ended_at=slow.at)]


def described(slow: UserCodeSlow) -> str:
    """A report as a sentence."""
    doing = "waiting for the data" if slow.activity is Activity.DATA else "running the callback"
    return f"{slow.member.device} has been {doing} of step {slow.step} for {duration(slow.seconds)}"
