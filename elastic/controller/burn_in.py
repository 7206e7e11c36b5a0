"""Decides whether a failed burn-in is the fault of the GPU or of the test. This module is pure.

One GPU that passes proves the test. If all fail, the job trains without it. Agents hold back the
workers that have failed until they get the verdict, which is given once and lasts for the launch.

The test counts as hung after half of health.spawn_timeout_seconds, or of
cluster.start_timeout_seconds if that ends first.
"""

from __future__ import annotations

from collections.abc import Iterable

from everstep.elastic.controller.base.events import Effect, Send
from everstep.elastic.controller.state.job import Job
from everstep.elastic.protocol.journal.failures import BurnInIgnoredEntry
from everstep.elastic.protocol.messages import AgentRecord, BurnInVerdict
from everstep.health.events import FaultKind


class BurnInJudge:
    """Compares the burn-ins of a job's GPUs, unless an earlier leader has left its `verdict`."""

    def __init__(self, job: Job, verdict: BurnInVerdict | None) -> None:
        self._job = job
        self._verdict = verdict
        self._is_asked = False

    def record(self, agents: Iterable[AgentRecord]) -> None:
        """Note whether an agent waits for the verdict."""
        self._is_asked |= any(agent.failed_burn_ins for agent in agents)

    def judge(self, *, may_wait: bool = True) -> list[Effect]:
        """Give the verdict if it is needed, once no other GPU's result could change it."""
        if self._verdict is not None or not self._is_asked:
            return []
        job = self._job
        if job.plans or job.members.workers():
            return [self._decide(is_trusted=True)]
        if may_wait and self._awaits_results():
            return []
        failed = [it for agent in job.members.agents.values() for it in agent.failed_burn_ins]
        if not failed:
            return []
        has_wrong_result = any(it.defect_kind is FaultKind.SDC for it in failed)
        if has_wrong_result and (len(failed) == 1 or self._awaits_results()):
            # Only the failure of all other GPUs speaks against a wrong result.
            return [self._decide(is_trusted=True)]
        entry = BurnInIgnoredEntry(gpus=len(failed), reason=failed[0].defect)
        return [self._decide(is_trusted=False), entry]

    def _awaits_results(self) -> bool:
        members = self._job.members
        launched = self._job.shape.launched
        lacks_node = len(members.agents) < launched.count if launched else members.lacks_agent
        agents = members.agents.values()
        return lacks_node or any(it.starting and not it.failed_burn_ins for it in agents)

    def _decide(self, *, is_trusted: bool) -> Effect:
        self._verdict = BurnInVerdict(is_trusted)
        return Send(self._verdict)
