"""Asks for a snapshot when the steps since the last one are in danger. This module is pure.

A warning about a GPU often precedes its failure, and a node that should drain may be taken away. If
the job pauses for either, it stores its step anyway. If it must train on, it takes a snapshot.

After SIGTERM, the ranks would be stopped at once, so that the agents can write the newest snapshot.
They first get a part of the notice period to finish their step and commit it. Most of the period
remains for the write, whose failure would cost all steps since the last checkpoint.
"""

from __future__ import annotations

from typing import NamedTuple

from everstep.elastic.controller.events import Effect, Send
from everstep.elastic.controller.job import Job
from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.journal.checkpoints import SnapshotRequestedEntry
from everstep.elastic.protocol.messages import SnapshotRequested, StepTrained
from everstep.health.events import DeviceId

NOTICE_SECONDS = 30.0
"""The notice period of a spot instance. Nobody says how long the real one is."""
NOTICE_FRACTION = 1 / 3
"""The part of the notice period that the ranks get for their last snapshot."""


class _Wait(NamedTuple):
    """The ranks are stopped once they have committed `step`, or else at the time `until`."""

    step: int
    until: float


class SnapshotRequests:
    """The snapshots that `job` takes before they are due."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self.record_plan()

    def record_plan(self) -> None:
        """Start over, because a new plan was published."""
        self._step_ends_at = 0.0
        self._warned: set[DeviceId] = set()
        self._leaving: frozenset[DeviceId] = frozenset()
        self._wait: _Wait | None = None

    def record_step(self, trained: StepTrained) -> None:
        """Record a step that the latest plan has finished between two snapshots."""
        self._job.commits.record_trained(trained.step)
        # The report is one step late, so the step under way is the second after it.
        self._step_ends_at = trained.at + 2 * (trained.at - trained.started_at)

    def record_warning(self, device: DeviceId) -> None:
        """Record a hardware problem that has killed no worker."""
        self._warned.add(device)

    @property
    def _has_steps_at_risk(self) -> bool:
        return self._job.commits.trained > self._job.commits.newest

    def check(self, now: float) -> list[Effect]:
        """Ask for a snapshot if a GPU that trains has had a warning, or has been asked to leave."""
        job = self._job
        leaving = job.members.asked_to_leave() | job.members.leaving()
        warned, drained = self._warned, leaving - self._leaving
        self._warned, self._leaving = set(), leaving
        if not (warned or drained) or not self._has_steps_at_risk or self._wait is not None:
            return []
        used = {member.device for member in job.placed}
        reasons = [f"{device} has a problem" for device in sorted(warned & used)]
        reasons += [f"node{node} drains" for node in sorted({it.node for it in drained & used})]
        return self._ask(", ".join(few(reasons))) if reasons else []

    def wait_before_stop(self, reason: str, now: float) -> list[Effect] | None:
        """Have the ranks commit their step if there is time. Returns None once they must stop."""
        job = self._job
        if job.stops_at_once:
            return None
        if self._wait is not None:
            return [] if job.commits.newest < self._wait.step and now < self._wait.until else None
        limits = job.limits.drain_timeout_seconds, job.checkpoint_settings.grace_seconds
        since = min((agent.drains_since or now for agent in job.members.draining), default=now)
        until = since + NOTICE_FRACTION * min(NOTICE_SECONDS, *limits)
        if not self._has_steps_at_risk or max(now, self._step_ends_at) >= until:
            return None
        self._wait = _Wait(job.commits.trained + 2, until)
        return self._ask(reason, is_urgent=True)

    def _ask(self, reason: str, *, is_urgent: bool = False) -> list[Effect]:
        generation, step = max(self._job.plans), self._job.commits.trained
        entry = SnapshotRequestedEntry(generation=generation, step=step, reason=reason)
        return [Send(SnapshotRequested(generation, is_urgent)), entry]
