"""Delays a restart until replacement workers are ready. This module is pure.

A job that does not train on meanwhile (`training_on`) waits up to health.spawn_timeout_seconds if
that avoids shrinking, and up to health.rebuild_timeout_seconds if it only avoids moving a rank to
another node. A warm spare on another node is better than that, so the job takes it at once.
"""

from __future__ import annotations

from collections.abc import Mapping

from everstep.elastic.controller.base.events import Effect
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.explain import few
from everstep.elastic.planning.planner import Restart, is_better, plan_restart
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.journal.recovery import ReplacementAwaitedEntry
from everstep.elastic.protocol.plan import NoPlan, Plan
from everstep.ntp.layout.coordinate import Coordinate


class Replacements:
    """Delays a restart until replacements are ready."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._since: float | None = None
        self._is_noted = False

    def wait(
        self,
        situation: PlannerInput,
        restart: Restart,
        plan: Plan | NoPlan,
        now: float,
        *,
        is_warm: bool = False,
    ) -> list[Effect] | None:
        """Delay the ranks' restart if workers that are still starting would allow a better layout.

        Returns None if the ranks should restart now. `is_warm` says that `plan` needs no new
        process.
        """
        job = self._job
        starting = job.members.starting() if job.plans else set()
        seconds = 0.0
        if starting:
            hoped = plan_restart(job.shape, situation.with_starting(starting), restart)
            seconds = self._worth_waiting(plan, hoped, is_warm)
        if not seconds:
            self._since = None
            return None
        # No other layout could start either while storage hangs on many nodes.
        if self._since is None or (job.storage.is_widespread and job.ending is None):
            self._since = now
        waited = now - self._since
        if waited >= seconds:
            return None
        if waited < job.limits.corroboration_seconds or self._is_noted:
            return []
        self._is_noted = True
        return [
            ReplacementAwaitedEntry(devices=list(few(map(str, sorted(starting)))), seconds=seconds)
        ]

    def _worth_waiting(self, plan: Plan | NoPlan, hoped: Plan | NoPlan, is_warm: bool) -> float:
        """Return how many seconds to delay the ranks' restart for workers that are still starting.

        `plan` assigns the ranks without those workers, and `hoped` assigns the ranks with them.
        """
        if isinstance(hoped, NoPlan):
            return 0.0
        job = self._job
        briefly = job.limits.rebuild_timeout_seconds
        if isinstance(plan, NoPlan) or is_better(hoped, plan):
            return briefly if job.ending else job.limits.spawn_timeout_seconds
        if is_warm:
            return 0.0
        # A rank that stays on its node finds its snapshot shard there, and keeps its fast links.
        nodes = {place: member.device.node for place, member in job.plans[max(job.plans)].placement}
        return briefly if _moved(nodes, hoped) < _moved(nodes, plan) else 0.0


def _moved(nodes: Mapping[Coordinate, int], plan: Plan) -> int:
    """Return the number of ranks that `plan` puts on another node than before."""
    return sum(nodes.get(place, m.device.node) != m.device.node for place, m in plan.placement)
