"""What a job on Megatron's loop does about a wrong result. This module is pure.

The ranks name the remedy: rerun the step, skip it, roll back, or halt. A rerun passes from plan to
plan until its step is committed or given up. `rollbacks` carries out skips and rollbacks.
"""

from __future__ import annotations

import dataclasses

from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.job import Job
from everstep.elastic.controller.megatron.ending import MegatronEnding
from everstep.elastic.controller.megatron.rollbacks import Rollbacks
from everstep.elastic.controller.megatron.states import MegatronStates
from everstep.elastic.planning.situation import Situation
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.messages import (
    Anomaly,
)
from everstep.elastic.protocol.plan import PendingRerun, Plan

RERUN_PENDING = "a step with a suspect result is being rerun, and guests skip Megatron's checks"


class WrongResults:
    """The responses to the anomalies of `job`."""

    def __init__(
        self, job: Job, states: MegatronStates, end: MegatronEnding, rollbacks: Rollbacks
    ) -> None:
        self._job, self._states, self._end, self._rollbacks = job, states, end, rollbacks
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

    @property
    def why_new_processes(self) -> str:
        """The reason why the next plan's rerun may use no process that has run the script, or "".

        A job that reruns every spike cannot afford a restart for each. But a NaN may linger in a
        process.
        """
        if (rerun := self._job.pending_reruns.open or self._rerun) is None:
            return ""
        is_spike = rerun.kind in (AnomalyKind.SPIKE, AnomalyKind.GRAD_NORM)
        may_stay = is_spike and self._job.anomalies.settings.has_policy
        return "" if may_stay else "a step with a suspect result is rerun"

    def remedy(self, anomaly: Anomaly, cause: str, *, is_attempt: bool) -> list[Effect]:
        """Have the next plan rerun the step, skip it or roll back, or else begin to end the job.

        `is_attempt` says that the ranks have kept their processes, and have yet to commit a step.
        """
        is_corrupt = (
            anomaly.kind is AnomalyKind.WEIGHTS or anomaly.diagnosis is Diagnosis.PERSISTENT
        )
        match anomaly.remedy:
            case Remedy.REDO if not self._rollbacks.is_under_way:
                # The same GPUs rerun a step after a transient error, or if a kept process may
                # have caused it.
                was_rerun = self._job.plans[anomaly.generation].pending_rerun is not None
                may_blame = anomaly.is_open and (was_rerun or not is_attempt)
                suspects = anomaly.suspects if may_blame else ()
                self._job.pending_reruns.open = PendingRerun(
                    anomaly.step, anomaly.kind, suspects, has_moved=False
                )
            case Remedy.ROLLBACK if is_corrupt:
                return self._leave_corrupt_weights(anomaly, cause)
            case Remedy.SKIP | Remedy.ROLLBACK:
                self._job.pending_reruns.open, self._is_rerunning = None, False
                self._rollbacks.record_bad_data(anomaly, cause)
            case Remedy.HALT:
                self._rollbacks.rule_out(anomaly.step, cause)
                is_undecided = anomaly.diagnosis is Diagnosis.UNDECIDED
                outcome = (
                    "resume_to_disambiguate" if is_undecided else "failed_on_result_validation"
                )
                self._end.begin(outcome, cause)
            case _:
                pass
        return []

    def _leave_corrupt_weights(self, anomaly: Anomaly, cause: str) -> list[Effect]:
        """Roll back without skipping any data, which is not to blame."""
        if not self._job.anomalies.may_roll_back(anomaly.step):
            settings = self._job.anomalies.settings
            self._end.begin(
                "halted",
                f"{cause}, after {settings.max_rollbacks} rollbacks within "
                f"{settings.rollback_window_steps} steps; the weights were last known to be "
                f"intact after iteration {anomaly.sound_before}, and the next start loads no "
                "later checkpoint; raise rerun.max_rollbacks to continue",
            )
        return self._rollbacks.abandon(anomaly.sound_before, anomaly.step, cause)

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
        is_open = rerun is not None and self._states.committed < rerun.step
        self._is_rerunning = is_open and not self._rollbacks.is_under_way
