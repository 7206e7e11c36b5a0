"""What a job on Megatron's loop gives up when it keeps failing. This module is pure.

- **Guests** are disabled after `GUEST_ATTEMPTS` plans in a row without a committed step, or before
  the job would halt for a repeated error. No GPU is blamed.
- **A layout** that runs out of memory is not used again until the job's next start, and neither is
  a smaller one.
- **A GPU** is replaced by a spare if the script fails only there.

Other errors that repeat halt the job. `attempts` and `script_errors` hold the evidence.
"""

from __future__ import annotations

import dataclasses

from everstep.elastic.controller.events import Effect, Send
from everstep.elastic.controller.job import Job
from everstep.elastic.controller.megatron.ending import MegatronEnding
from everstep.elastic.controller.megatron.guest_refusal import GuestRefusal
from everstep.elastic.controller.megatron.script_errors import ScriptErrors
from everstep.elastic.controller.megatron.states import MegatronStates
from everstep.elastic.controller.same_error import ErrorKind
from everstep.elastic.planning.megatron.full_replicas import rules_of
from everstep.elastic.planning.megatron.planner import State, plan_restart
from everstep.elastic.protocol.messages import (
    Fence,
)
from everstep.elastic.protocol.plan import NoPlan
from everstep.health.events import FaultKind
from everstep.health.formatting import counted

GUEST_ATTEMPTS = 3
"""The number of plans in a row with reduced-TP guests that may fail before committing a step."""


class RepeatedFailures:
    """Judges the failures of `job` before each plan."""

    def __init__(
        self,
        job: Job,
        states: MegatronStates,
        errors: ScriptErrors,
        refusal: GuestRefusal,
        end: MegatronEnding,
    ) -> None:
        self._job, self._states, self._errors = job, states, errors
        self._refusal, self._end = refusal, end
        self.has_loaded = any(plan.resume_step > states.first_step for plan in job.plans.values())
        """Whether the script has ever got as far as loading its state."""

    def judge_errors(self, state: State, now: float) -> list[Effect]:
        """Halt the job if the training script has raised the same error twice at one step.

        The job retries instead if a spare can replace the only GPU that had the error, if disabling
        reduced TP may help, or if the number of replicas has just changed.
        """
        job = self._job
        is_resized = job.plan is not None and job.plan.full_replicas != job.shape.full_replicas
        if job.ending is not None or is_resized:
            return []
        for error in self._errors.raised_in(max(job.plans, default=0)):
            if len(error.generations) < 2:
                break
            if self.has_loaded and len(error.devices) == 1:
                self._errors.suspect(error)
                plan = plan_restart(job.shape, job.situation(now), self._states.restart_from(state))
                # Without a plan the job waits for devices, and is judged again when they come.
                if isinstance(plan, NoPlan) or all(
                    member.device not in error.devices for member in plan.members
                ):
                    continue
            if all(job.plans[number].guests for number in error.generations & job.plans.keys()):
                return self._refuse_guests(f"while the job had guests, {error}")
            self._end.begin("halted", str(error))
            break
        return []

    def judge_recoveries(self) -> list[Effect]:
        """Disable reduced TP if several restarts in a row with it have committed no step.

        This happens, for example, if a reduced-TP replica always hangs.
        """
        job = self._job
        attempts = min(GUEST_ATTEMPTS, job.limits.max_fruitless_recoveries)
        newest = [job.plans[number] for number in sorted(job.plans)[-attempts:]]
        if job.recoveries.fruitless < attempts or not all(plan.guests for plan in newest):
            return []
        return self._refuse_guests(f"{attempts} generations in a row with guests committed no step")

    def judge_attempt(self, state: State) -> list[Effect]:
        """Rule out the latest plan's layout, if it may be the cause of an error that repeats."""
        job = self._job
        attempts = job.attempts
        result = job.close_attempt(max(state.step, self._states.committed) + 1)
        if attempts.repeated and all(attempt.had_guests for attempt in attempts.repeated):
            result += self._refuse_guests(f"while the job had guests, {attempts.describe()}")
            attempts.acquit()
        elif attempts.repeated and all(
            attempt.kind == ErrorKind.MEMORY and attempt.missing_gpus
            for attempt in attempts.repeated
        ):
            if job.plan is not None and job.plan.guests:
                result += self._refuse_guests(attempts.describe())
            attempts.acquit()
        self.require_memory()
        return result

    def require_memory(self) -> None:
        """Keep the job larger than every layout that ran out of memory.

        With fewer replicas still, each GPU would hold at least as much. A size is given up only
        once it has failed with the script's own microbatch group, which keeps fewer activations.
        """
        job = self._job
        if job.attempts.has_unfit_group:
            job.shape = job.shape.with_megatron(keeps_microbatch_group=True)
        shape, rules = job.shape, rules_of(job.shape)
        for unfit in job.attempts.unfit():
            replicas = unfit.gpus // (shape.tensor * shape.stages)
            if replicas >= rules.fewest_replicas:
                why = f"it ran out of memory on {counted(unfit.gpus, 'GPU')} ({unfit.error})"
                rules = dataclasses.replace(rules, fewest_replicas=replicas + 1, why_not_fewer=why)
                job.shape = dataclasses.replace(shape, megatron=rules)

    def fence_confirmed_suspects(self) -> list[Effect]:
        """Remove the GPUs on which the script failed in a step that others have now passed."""
        job = self._job
        result: list[Effect] = []
        for device, error in self._errors.take_confirmed_suspects(self._states.committed):
            member = job.members.workers().get(device)
            if member is not None and member not in job.placed:
                evidence = f"{error}; the step succeeded once its rank had moved to another GPU"
                result.append(Send(Fence(member, FaultKind.PROCESS_EXIT, evidence)))
        return result

    def _refuse_guests(self, reason: str) -> list[Effect]:
        self._job.recoveries.forget_fruitless()
        return self._refusal.refuse(max(self._job.plans), reason)
