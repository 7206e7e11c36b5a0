"""Carries out the failure policy's decision before the next plan. This module is pure."""

from __future__ import annotations

import dataclasses

from everstep.elastic.controller.base.events import Effect
from everstep.elastic.controller.policy.policy import FailurePolicy
from everstep.elastic.controller.snapshots.states import States
from everstep.elastic.controller.state.job import Job
from everstep.elastic.controller.workers.bans import banned_gpus
from everstep.elastic.planning.restore_points import RestorePoint


class Retries:
    """Holds up the next plan of `job` while its state is written to disk, and during a pause.

    A write that fails is tried again before the next attempt, and one that hangs gets as long as a
    save.
    """

    def __init__(self, job: Job, policy: FailurePolicy, states: States) -> None:
        self._job = job
        self._policy = policy
        self._states = states
        self._written_after = 0
        """The latest plan after whose failure the agents were told to write."""

    def wait(self, state: RestorePoint, now: float) -> list[Effect] | None:
        """Return None once ranks may load `state` and try again."""
        job = self._job
        decision = self._policy.decision
        if decision is None or job.ending is not None:
            return None
        if decision.sets_snapshot_aside:
            # The next plan frees its memory, although the checkpoint may not load either.
            is_due = self._states.is_unsaved(state) and self._states.writes.will_retry(state, now)
            return self._states.write(state, now) if is_due else None
        # The storage may be what fails, so each attempt is preceded by only one try.
        is_due = decision.save_step >= 0 and self._written_after != max(job.plans)
        # A write that hangs holds up the job for the whole timeout, so none follows after that.
        is_due = is_due and bool(state.holders) and self._states.writes.will_retry(state, now)
        if is_due and not self._states.is_saved(RestorePoint(decision.save_step)):
            self._written_after = max(job.plans)
            if order := self._states.write(self._off_banned_nodes(state), now):
                return order
        # Nodes that are leaving cannot wait.
        is_leaving = any(agent.node in job.nodes_in_use() for agent in job.members.draining)
        return [] if now < decision.retry_at and not is_leaving else None

    def _off_banned_nodes(self, state: RestorePoint) -> RestorePoint:
        """Leave the writing to other copies' nodes, because a suspect's mount may be stale."""
        banned = {gpu.node for gpu in banned_gpus(self._job.bans.active)}
        holders = (tuple(n for n in nodes if n not in banned) or nodes for nodes in state.holders)
        return dataclasses.replace(state, holders=tuple(holders))
