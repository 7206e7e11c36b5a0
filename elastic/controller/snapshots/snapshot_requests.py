"""Asks for a snapshot when the steps since the last one are in danger. This module is pure.

A warning about a GPU often precedes its failure, and a node that should drain may be taken away. If
the job pauses for either, it stores its step anyway. If it must train on, it takes a snapshot.

After SIGTERM, the request is urgent. The agents then write the snapshots that they have at once
(`elastic.snapshots.notice_period`), so the ranks risk nothing by finishing their step.
"""

from __future__ import annotations

import math

from everstep.elastic.controller.base.events import Effect, Send
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.journal.checkpoints import SnapshotRequestedEntry
from everstep.elastic.protocol.messages import SnapshotRequested, StepDone
from everstep.health.events import DeviceId

STEP_FRACTION = 0.75
"""The part of the job's time limits after SIGTERM that the running step may take. The rest is for
stopping the ranks and ending in order."""


class SnapshotRequests:
    """The snapshots that `job` takes before they are due."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self.record_plan()

    def record_plan(self) -> None:
        """Start over, because a new plan was published."""
        self._warned: set[DeviceId] = set()
        self._leaving: frozenset[DeviceId] = frozenset()
        self._hurried_at = math.inf
        self._step_deadline = -math.inf

    def record_commit(self, done: StepDone) -> None:
        """Record a committed step, which may be the one that was running at SIGTERM."""
        if done.at > self._hurried_at:
            self._step_deadline = -math.inf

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
        warned = self._warned
        drained = leaving - self._leaving
        self._warned = set()
        self._leaving = leaving
        if not (warned or drained) or not self._has_steps_at_risk or self._hurried_at < math.inf:
            return []
        used = {member.device for member in job.placed}
        reasons = [f"{device} has a problem" for device in sorted(warned & used)]
        reasons += [f"node{node} drains" for node in sorted({it.node for it in drained & used})]
        return self._ask(", ".join(few(reasons))) if reasons else []

    @property
    def may_hurry(self) -> bool:
        """Whether the ranks train, and have not yet been told to hurry."""
        job = self._job
        is_training = job.ran == max(job.plans) and not job.stops_at_once
        return is_training and self._hurried_at == math.inf

    def hurry(self, reason: str, now: float) -> list[Effect]:
        """Tell the agents and the training ranks, once, that they may be killed at any moment."""
        job = self._job
        if not self.may_hurry:
            return []
        seconds = min(job.limits.drain_timeout_seconds, job.checkpoint_settings.grace_seconds)
        since = min((agent.drains_since or now for agent in job.members.draining), default=now)
        self._hurried_at = now
        self._step_deadline = since + STEP_FRACTION * seconds
        return self._ask(reason, is_urgent=True)

    def awaits_step(self, now: float) -> bool:
        """Return whether the ranks may still commit the step in which they were told to hurry."""
        job = self._job
        if now >= self._step_deadline or job.stops_at_once:
            return False
        # They may have been about to pause.
        return not (job.is_announced and any(job.quiescence.snapshots.values()))

    def _ask(self, reason: str, *, is_urgent: bool = False) -> list[Effect]:
        generation = max(self._job.plans)
        step = max(self._job.commits.trained, self._job.commits.newest)
        entry = SnapshotRequestedEntry(generation=generation, step=step, reason=reason)
        return [Send(SnapshotRequested(generation, is_urgent)), entry]
