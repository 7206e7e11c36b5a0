"""Gives a job back what doubts have cost it, once `everstep update` has overruled them. Pure.

Each rule compares the present settings with those of the latest plan, so a new leader needs no
record of what was done.
"""

from __future__ import annotations

from everstep.elastic.controller.base.events import Effect
from everstep.elastic.controller.snapshots.recovery_checks import RecoveryChecks
from everstep.elastic.controller.snapshots.states import States
from everstep.elastic.controller.state.job import Job
from everstep.elastic.protocol.bans import Source, Subject


class Overruling:
    """The consequences of megatron.protection and megatron.stateless_saves for a running `job`."""

    def __init__(self, job: Job, states: States, checks: RecoveryChecks) -> None:
        self._job = job
        self._states = states
        self._checks = checks

    def lift_bans(self) -> list[Effect]:
        """Withdraw the findings of ranks that were not trusted yet. This works in any phase."""
        job = self._job
        if (plan := job.plan) is None or not job.operating.changed.requests:
            return []
        if plan.megatron.operating.trusts_saves:
            effects = self._states.own_files.overrule(plan.generation, plan.resume_step - 1)
        else:
            effects = []
        if job.operating.changed.is_trusted and not plan.megatron.operating.is_trusted:
            ban = self._job.bans.of(Subject.REDUCED_TP)
            if ban is not None and ban.source is Source.RANK:
                self._job.bans.lift(ban)
            effects += self._checks.overrule()
        return effects

    def restart_for_snapshots(self, now: float) -> list[Effect]:
        """Replace ranks that have given up their snapshots, since they never take them up again."""
        job = self._job
        if (plan := job.plan) is None or not self._states.why_no_snapshots:
            return []
        present = job.operating.changed
        before = plan.megatron.operating
        if (present.trusts_saves, present.is_trusted) <= (before.trusts_saves, before.is_trusted):
            return []
        is_busy = job.ending is not None or job.updates.is_on_trial(plan.generation)
        if is_busy or not (job.saves.is_on and job.may_pause):
            return []
        return job.stop_ranks("an update allows snapshots again", now, urgent=False)
