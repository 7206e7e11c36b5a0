"""What a job on Megatron's loop does about a wrong result. This module is pure.

The ranks name the remedy: rerun the step, roll back, or halt. A rerun passes from plan to plan
until its step is committed. A rollback only rules out steps, and `states` chooses among the rest.
"""

from __future__ import annotations

import dataclasses

from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.job import Job
from everstep.elastic.controller.megatron.ending import MegatronEnding
from everstep.elastic.controller.megatron.states import MegatronStates
from everstep.elastic.planning.situation import Situation
from everstep.elastic.protocol.anomalies import Diagnosis, Remedy
from everstep.elastic.protocol.journal.training import StepsCorruptEntry
from everstep.elastic.protocol.messages import (
    Anomaly,
)
from everstep.elastic.protocol.plan import PendingRerun, Plan

RERUN_PENDING = "a step with a suspect result is being rerun, and guests skip Megatron's checks"


class WrongResults:
    """The reruns and rollbacks of `job`."""

    def __init__(self, job: Job, states: MegatronStates, end: MegatronEnding) -> None:
        self._job, self._states, self._end = job, states, end
        self._is_rerunning = False

    @property
    def awaits_rerun(self) -> bool:
        """Whether the latest plan or the next one has yet to rerun a step."""
        return self._job.pending_reruns.open is not None or self._is_rerunning

    @property
    def _rerun(self) -> PendingRerun | None:
        """The latest plan's rerun, until its step is committed."""
        plan = self._job.plan
        return plan.pending_rerun if plan and self._is_rerunning else None

    def remedy(self, anomaly: Anomaly, cause: str) -> list[Effect]:
        """Have the next plan rerun the step or roll back, or else begin to end the job."""
        job = self._job
        result: list[Effect] = []
        if anomaly.remedy is Remedy.REDO:
            # After a transient error, the same GPUs rerun the step.
            suspects = anomaly.suspects if anomaly.is_open else ()
            job.pending_reruns.open = PendingRerun(
                anomaly.step, anomaly.kind, suspects, has_moved=False
            )
        elif anomaly.remedy is Remedy.ROLLBACK:
            self._states.rollback = anomaly.sound_before, cause
            # Megatron's tracker may name a checkpoint of these steps, which no start may load.
            result.append(
                StepsCorruptEntry(
                    generation=anomaly.generation, step=anomaly.sound_before, last_step=anomaly.step
                )
            )
            if not job.anomalies.may_roll_back(anomaly.step):
                settings = job.anomalies.settings
                self._end.begin(
                    "halted",
                    f"{cause}, after {settings.max_rollbacks} rollbacks within "
                    f"{settings.rollback_window_steps} steps; the weights were last known to be "
                    f"intact after iteration {anomaly.sound_before}, and the next start loads no "
                    "later checkpoint; raise rerun.max_rollbacks to continue",
                )
        elif anomaly.remedy is Remedy.HALT:
            self._states.rollback = anomaly.step, cause
            is_undecided = anomaly.diagnosis is Diagnosis.UNDECIDED
            outcome = "resume_to_disambiguate" if is_undecided else "failed_on_result_validation"
            self._end.begin(outcome, cause)
        return result

    def restricting(self, situation: Situation) -> Situation:
        """Keep guests and the suspected GPUs out of a rerun."""
        rerun = self._rerun
        under_test = {it.device for it in rerun.suspects} if rerun and rerun.has_moved else set()
        is_pending = self._job.pending_reruns.devices or (
            rerun and (rerun.suspects or rerun.has_moved)
        )
        return dataclasses.replace(
            situation,
            leaving=situation.leaving | under_test,
            degraded=situation.degraded - under_test,
            guests_paused=RERUN_PENDING if is_pending else "",
        )

    def carry_over(self, plan: Plan) -> None:
        """Leave an unfinished rerun to `plan`, which is about to be published."""
        pending, rerun = self._job.pending_reruns, self._rerun
        if pending.open is None and rerun is not None and rerun.step >= plan.resume_step:
            pending.open = rerun
        self._is_rerunning = pending.open is not None

    def readmit_suspects(self) -> None:
        """Once the step has been rerun, let the suspects that were not fenced rejoin the job."""
        if (rerun := self._rerun) and self._states.committed >= rerun.step:
            self._is_rerunning = False
            self._job.members.changes += 1

    def recall(self) -> None:
        """Find out whether a rerun is under way, once a new leader knows the committed step."""
        rerun = self._job.plan.pending_rerun if self._job.plan else None
        self._is_rerunning = rerun is not None and self._states.committed < rerun.step
