"""What a job does about a wrong result. This module is pure.

The ranks name the remedy: rerun the step, skip it, roll back, or halt. They ask for a rerun only
if they cannot settle a NaN, or what Megatron's checks reject, inside its step. It passes from plan
to plan until its step is committed or given up. `rollbacks` carries out skips and rollbacks, and
`suspects` bans the GPUs that a rerun has blamed.
"""

from __future__ import annotations

import dataclasses
import zlib

from everstep.elastic.controller.base.events import Effect
from everstep.elastic.controller.policy.policy import FailurePolicy
from everstep.elastic.controller.policy.restrictions import can_spare
from everstep.elastic.controller.results.rollbacks import Rollbacks
from everstep.elastic.controller.results.suspects import Suspects, groups_of
from everstep.elastic.controller.shutdown.shutdown import Shutdown
from everstep.elastic.controller.snapshots.states import States
from everstep.elastic.controller.state.job import Job
from everstep.elastic.controller.workers.bans import banned_gpus
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.anomalies import MAX_PARTS, AnomalyKind, Diagnosis, Remedy, WrongRun
from everstep.elastic.protocol.attempts import Error, ErrorKind
from everstep.elastic.protocol.bans import Ban
from everstep.elastic.protocol.messages import Anomaly
from everstep.elastic.protocol.plan import PendingRerun, Plan
from everstep.health.events import DeviceId

RERUN_PENDING = "a step with a suspect result is being rerun, and guests skip Megatron's checks"


class WrongResults:
    """The responses to the anomalies of `job`."""

    def __init__(
        self,
        job: Job,
        policy: FailurePolicy,
        states: States,
        end: Shutdown,
        rollbacks: Rollbacks,
        suspects: Suspects,
    ) -> None:
        self._job = job
        self._states = states
        self._end = end
        self._rollbacks = rollbacks
        self._policy = policy
        self._suspects = suspects
        self._is_rerunning = False
        self.outcome = "halted"
        """How the job ends if the failure policy halts it after the latest plan."""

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

        A NaN may linger in a process.
        """
        if (rerun := self._job.pending_reruns.open or self._rerun) is None:
            return ""
        is_spike = rerun.kind in (AnomalyKind.SPIKE, AnomalyKind.GRAD_NORM)
        return "" if is_spike else "a step with a suspect result is rerun"

    def remedy(self, anomaly: Anomaly, cause: str) -> list[Effect]:
        """Have the next plan rerun the step, skip it or roll back, or else begin to end the job."""
        is_corrupt = (
            anomaly.kind is AnomalyKind.WEIGHTS or anomaly.diagnosis is Diagnosis.PERSISTENT
        )
        match anomaly.remedy:
            case Remedy.REDO if not self._rollbacks.is_under_way:
                self._job.pending_reruns.order(self._next_rerun(anomaly))
            case Remedy.ROLLBACK if is_corrupt:
                return self._leave_corrupt_weights(anomaly, cause)
            case Remedy.SKIP | Remedy.ROLLBACK:
                self.give_up_rerun()
                self._rollbacks.record_bad_data(anomaly, cause)
            case Remedy.HALT:
                self._halt(anomaly, cause)
            case _:
                pass
        return []

    def _next_rerun(self, anomaly: Anomaly) -> PendingRerun:
        """Return the rerun that `anomaly` asks for, with what the step's runs have shown so far."""
        plan = self._job.plans[anomaly.generation]
        last = plan.pending_rerun
        is_proven = anomaly.diagnosis is Diagnosis.PERSISTENT
        rerun = PendingRerun(
            anomaly.step,
            anomaly.kind,
            suspects=(),
            has_moved=False,
            seen=self._seen(anomaly, plan),
            layout=_layout_of(plan),
            is_explained=not anomaly.is_open,
            proven=tuple(member.device for member in anomaly.suspects if is_proven),
        )
        suspects = {member.device for member in anomaly.suspects if anomaly.is_open}
        if last is None or last.step != anomaly.step:
            # The same GPUs come first, since a recovery alone may end the error. They also take the
            # snapshot just before the step, because others might reach it with other weights.
            # If it is the first step of another rerun, they have just run it from there.
            is_first = last is not None and anomaly.step == plan.resume_step
            is_sure = is_first and not self._policy.evidence.is_in_place
            return self._without(suspects, rerun, plan) if is_sure else rerun
        again = dataclasses.replace(
            last, failures=last.failures + 1, has_moved=False, is_control=False
        )
        if last.lacks_control and anomaly.is_open and not suspects:
            return dataclasses.replace(
                again, control=self._control_after(plan, last), is_control=True
            )
        if last.has_moved and (remaining := suspects.intersection(last.untested)):
            return self._without(remaining, again, plan)
        rerun = dataclasses.replace(rerun, failures=again.failures)
        if last.has_moved:
            # No earlier suspect explains this run, so GPUs on trial that stood in come first.
            suspects = suspects & banned_gpus(self._suspects.trials) or suspects
        shape = self._job.shape
        tested = {member.device for member in last.suspects}
        if last.is_control and tested < suspects and len(groups_of(plan, shape, suspects)) > 1:
            # Nothing names a replica, and any other part might leave yet another layout.
            untested = tuple(sorted(suspects - tested))
            return dataclasses.replace(rerun, suspects=last.suspects, untested=untested)
        rerun = self._without(suspects, rerun, plan)
        return dataclasses.replace(rerun, control=()) if last.is_control else rerun

    def _without(self, suspects: set[DeviceId], rerun: PendingRerun, plan: Plan) -> PendingRerun:
        """Let `rerun` leave out as many of the `suspects` as the job can spare."""
        if not suspects:
            return rerun
        groups = groups_of(plan, self._job.shape, suspects)
        part = [device for group in groups for device in group]
        # If Megatron's checks fail in several replicas, no single GPU is to be found.
        if len(groups) == 1 or not rerun.seen.is_rejected:
            half = [device for group in groups[: max(1, len(groups) // 2)] for device in group]
            spared = self._sparable(half)
            part = spared if len(spared) * MAX_PARTS >= len(part) else part
        members = {member.device: member for member in plan.members}
        return dataclasses.replace(
            rerun,
            suspects=tuple(members[device] for device in part),
            untested=tuple(sorted(suspects.difference(part))),
            control=self._control_for(set(part), plan, rerun),
        )

    def _sparable(self, devices: list[DeviceId]) -> list[DeviceId]:
        """Return `devices`, halved until the job can spare them."""
        situation = dataclasses.replace(self._job.situation(), guests_paused=RERUN_PENDING)
        while devices and not can_spare(self._job, situation, set(devices)):
            devices = devices[: len(devices) // 2]
        return devices

    def _control_for(
        self, part: set[DeviceId], plan: Plan, rerun: PendingRerun
    ) -> tuple[DeviceId, ...]:
        """Return the GPUs that may sit out instead of `part`, with its groups left as they are."""
        full = {member.device for _, member in plan.whole_placement}
        groups = groups_of(plan, self._job.shape, full)
        others = [device for group in groups if part.isdisjoint(group) for device in group]
        count = len(full) - len(others)
        # If the suspects take turns, those that `plan` lacks return for the run without `part`.
        most = max(len(groups[0]), len(others) + len(rerun.suspects))
        if not part <= full or count > most:
            return ()
        # Spares and the GPUs of guests come first, since any that is left might replace a suspect.
        return *sorted(set(self._job.members.devices) - full), *others[:count]

    def _control_after(self, plan: Plan, rerun: PendingRerun) -> tuple[DeviceId, ...]:
        """Return the GPUs to leave out so that the suspects are needed for the size of `plan`."""
        placed = {member.device for member in plan.members}
        idle_first = sorted(rerun.control, key=lambda device: device in placed)
        return tuple(idle_first[: len(self._job.members.devices) - len(placed)])

    def _seen(self, anomaly: Anomaly, plan: Plan) -> WrongRun:
        """Return the run that `anomaly` reports, with all GPUs that may have computed its error."""
        seen = anomaly.seen or WrongRun()
        if not seen.is_rejected:
            return seen
        # A NaN spreads to the whole TP group, but its source may be elsewhere in the replica.
        rejecting = {member.device for member in anomaly.suspects or (anomaly.member,)}
        groups = [it for it in groups_of(plan, self._job.shape) if not rejecting.isdisjoint(it)]
        return seen._replace(sources=tuple(groups[0]) if len(groups) == 1 else ())

    def give_up_rerun(self) -> None:
        """Keep the next plan from rerunning a step."""
        self._job.pending_reruns.order(None)
        self._is_rerunning = False

    def _halt(self, anomaly: Anomaly, cause: str) -> None:
        """End the job, unless torchrun would restart it and the user has chosen no policy."""
        job = self._job
        settings = self._job.anomalies.settings
        self._rollbacks.rule_out(anomaly.step, cause)
        # Other GPUs would not settle a spike that was too small to be replayed.
        is_undecided = anomaly.diagnosis is Diagnosis.UNDECIDED and anomaly.seen is not None
        self.outcome = "resume_to_disambiguate" if is_undecided else "failed_on_result_validation"
        if anomaly.seen and not (anomaly.seen.is_rejected or settings.has_policy):
            # Those two exit codes are Megatron's, whose reruns the script has turned off.
            self.outcome = "halted"
        if settings.has_policy or not job.limits.max_restarts:
            self._end.begin(self.outcome, cause)
            return
        self.give_up_rerun()
        self._policy.evidence.add(Error(ErrorKind.RESULT, cause, anomaly.at, step=anomaly.step))

    def record_blame(self, anomaly: Anomaly) -> list[Effect]:
        """Ban the GPUs that `anomaly` blames after a rerun without them."""
        return self._suspects.record(anomaly)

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

    @property
    def _tests_gpus(self) -> bool:
        rerun = self._job.pending_reruns.open or self._rerun
        return rerun is not None and rerun.tests_gpus

    def bans_in(self, situation: PlannerInput) -> tuple[Ban, ...]:
        """Return the job's bans, except of GPUs on trial that must stand in for other suspects."""
        bans = self._job.bans.active
        rerun = self._job.pending_reruns.open or self._rerun
        trials = self._suspects.trials
        if not (trials and rerun and rerun.tests_gpus):
            return bans
        if can_spare(self._job, situation, banned_gpus(trials) | rerun.sitting_out):
            return bans
        return tuple(ban for ban in bans if ban not in trials)

    def restricting(self, situation: PlannerInput) -> PlannerInput:
        """Keep guests and the suspected GPUs out of a rerun."""
        rerun = None if self._job.pending_reruns.open else self._rerun
        is_moved = rerun is not None and (rerun.has_moved or rerun.is_control)
        under_test = rerun.sitting_out if rerun and is_moved else frozenset()
        is_pending = self._tests_gpus
        was_rejected = any(
            attempt.error.kind is ErrorKind.RESULT and attempt.step > self._states.committed
            for attempt in self._policy.record.attempts
        )
        return dataclasses.replace(
            situation,
            leaving=situation.leaving | under_test,
            suspects=situation.suspects | (under_test - situation.leaving),
            degraded=situation.degraded - under_test,
            # A rerun proves nothing about a GPU if ranks also move for another reason.
            damaged_nodes=frozenset() if is_pending or was_rejected else situation.damaged_nodes,
            guests_paused=RERUN_PENDING if is_pending or was_rejected else "",
        )

    def carry_over(self, plan: Plan) -> None:
        """Leave an unfinished rerun to `plan`, which is about to be published."""
        pending = self._job.pending_reruns
        rerun = self._rerun
        if pending.open is None and rerun is not None and rerun.step >= plan.resume_step:
            pending.order(rerun)
        if (rerun := pending.open) is not None:
            has_same_layout = rerun.layout == _layout_of(plan)
            pending.order(dataclasses.replace(rerun, has_same_layout=has_same_layout))
        self._is_rerunning = pending.open is not None
        self.outcome = "halted"

    def readmit_suspects(self) -> None:
        """Once the step has been rerun, let the suspects that were not fenced rejoin the job."""
        if (rerun := self._rerun) and self._states.committed >= rerun.step:
            self._is_rerunning = False
            self._job.members.reconsider()

    def recall(self) -> None:
        """Find out whether a rerun is under way, once a new leader knows the committed step."""
        rerun = self._job.plan.pending_rerun if self._job.plan else None
        is_open = rerun is not None and self._states.committed < rerun.step
        self._is_rerunning = is_open and not self._rollbacks.is_under_way


def _layout_of(plan: Plan) -> int:
    return zlib.crc32(repr((len(plan.placement), plan.batch_split)).encode())
