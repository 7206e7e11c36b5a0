"""What a job does with too few GPUs to train. This module is pure.

The agents write the snapshot to disk. The job waits for GPUs for `Job.return_seconds`, and then
ends. It can resume from that snapshot.
"""

from __future__ import annotations

from everstep.elastic.controller.base.events import Effect
from everstep.elastic.controller.changes.draining import let_go
from everstep.elastic.controller.shutdown.shutdown import Shutdown
from everstep.elastic.controller.snapshots.states import States
from everstep.elastic.controller.snapshots.terminations import Terminations
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.restore_points import RestorePoint
from everstep.elastic.protocol.journal.recovery import WaitingForDevicesEntry
from everstep.health.formatting import duration


class Shortage:
    """The wait for GPUs, while `job` has too few."""

    def __init__(
        self,
        job: Job,
        states: States,
        terminations: Terminations,
        end: Shutdown,
    ) -> None:
        self._job = job
        self._states = states
        self._terminations = terminations
        self._end = end
        self._since: float | None = None

    def record_plan(self) -> None:
        """End the wait, because a plan was possible."""
        self._since = None

    def delays_start(self, now: float) -> bool:
        """Return whether a job with too few workers for its first plan should wait for more.

        Right after a worker fails, its node may not yet have reported whether it is starting a
        replacement. The job waits up to health.corroboration_seconds for that report.
        """
        job = self._job
        if not job.saves.is_on or job.members.complete:
            return False
        if self._since is None:
            self._since = now
        waits = job.return_seconds if job.members.may_grow else job.limits.corroboration_seconds
        return now < self._since + waits

    def wait(self, state: RestorePoint, reason: str, now: float) -> list[Effect]:
        """Write the snapshot to disk and wait for more GPUs, because too few are left to train."""
        job = self._job
        leaving = self._terminations
        if leaving.nodes and job.shape.return_seconds is None:
            self._end.begin("interrupted", f"{leaving.reason}: {reason}", leaving.deadline(now))
            return self._end.store(now)
        seconds = job.return_seconds
        result: list[Effect] = []
        if self._since is None:
            self._since = now
            result.append(WaitingForDevicesEntry(step=state.step, reason=reason, seconds=seconds))
        result += self._states.write(state, now)
        if self._states.is_unsaved(state):
            if self._states.writes.is_under_way or self._states.writes.will_retry(state, now):
                return result
        elif leaving.nodes:
            # Their successors, such as the pods of a StatefulSet, start only once they are gone.
            for agent in job.members.draining:
                result += let_go(job, agent)
        if now < self._since + seconds:
            return result
        reason = job.failures.with_first_failure(
            f"{reason}, and no GPUs arrived within {duration(seconds)}"
        )
        # After a rollback to the start, another allocation needs nothing from this one.
        starts_over = self._states.rollback is not None and not state.holders
        is_saved = self._states.is_saved(state) or starts_over
        self._end.begin("interrupted" if is_saved else "halted", reason)
        return result + self._end.finish(state, self._states.writes.problem if not is_saved else "")
