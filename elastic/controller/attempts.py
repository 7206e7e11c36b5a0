"""Finds why each plan failed, and what to try when an error repeats. This module is pure.

One failure causes others: a rank runs out of memory, its peers lose their connections, and NCCL's
watchdog aborts them. So an attempt is judged only once all workers have stopped, by its first real
error. It does not count if a kill, an injected fault or a hardware error explains it.

If an error repeats at one step, the next plan avoids the GPUs that had it every time. They are
blamed only if the step then succeeds. If there are no such GPUs, or no plan without them, the job
halts. A new leader reads the failed attempts from the journal.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.same_error import (
    ATTEMPTS,
    MEMORY_STEPS,
    OF_SOFTWARE,
    ErrorKind,
    kind_of,
)
from everstep.elastic.planning.situation import Situation
from everstep.elastic.protocol.journal.failures import AttemptFailedEntry, FailureEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.messages import Failed
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId, FaultKind, Severity

if TYPE_CHECKING:
    from everstep.elastic.controller.generations import Job

REMEDIES: dict[str, str] = {
    ErrorKind.MEMORY: "use smaller microbatches, recomputation or more model parallelism",
    ErrorKind.ASSERT: "check that step's samples, and find the kernel with CUDA_LAUNCH_BLOCKING=1",
    ErrorKind.CRASH: "restarting does not help",
    ErrorKind.HANG: "the journal's hang events have the stacks",
    ErrorKind.CONNECTION: "check the network, and run with NCCL_DEBUG=WARN",
}


class _Error(NamedTuple):
    kind: ErrorKind
    text: str
    at: float
    member: Member | None
    devices: Collection[DeviceId]


class Attempts:
    """The errors of the latest plan of `job`, and the GPUs that its next plan should avoid."""

    def __init__(self, job: Job) -> None:
        self._job, self._history = job, job.same_error
        # On Megatron's loop, a step is committed during the next one, before or after its error.
        self._lag = int(job.shape.megatron is not None)
        self._errors: list[_Error] = []
        self._other_cause: int | None = None
        """The step in which the latest plan last met a kill, a fault or a hardware error."""
        self._repeated: list[AttemptFailedEntry] = []
        """The attempts with the same error, until the job gets past their step."""
        self._suspects: frozenset[DeviceId] = frozenset()

    def begin(self) -> None:
        """Record that a new plan was published."""
        self._errors, self._other_cause = [], None

    def record_failure(self, failed: Failed) -> None:
        """Record the failure of a worker that the latest plan needs."""
        failure = failed.failure
        if (kind := kind_of(failed)) is not None:
            self.record_error(kind, failure.crash, failure.at, failed.member, [failure.device])
        elif not _is_killed_for_hang(failed):
            self.record_other_cause()

    def record_error(
        self,
        kind: ErrorKind,
        text: str,
        at: float,
        member: Member | None = None,
        devices: Collection[DeviceId] = (),
    ) -> None:
        """Record an error that `member` reported, and that points to `devices`."""
        self._errors.append(_Error(kind, text, at, member, devices))

    def record_other_cause(self) -> None:
        """Record an event that explains the latest plan's crashes, hangs and lost connections."""
        self._other_cause = self._job.step_in_flight()

    def is_excused(self, failed: Failed, generation: int, step: int) -> bool:
        """Return whether a failure says nothing new about its GPU, and so causes no quarantine."""
        kind = kind_of(failed)
        if kind is None and not _is_killed_for_hang(failed):
            return False
        return kind in OF_SOFTWARE or any(
            earlier.generation < generation and abs(earlier.step - step) <= self._lag
            for earlier in self._history.failed
        )

    def recall(self, failures: Collection[Failed], journaled: Journaled) -> None:
        """Restore the failed attempts after a change of leader. `failures` are from the store."""
        job = self._job
        if not job.plans:
            return
        # The journal also has earlier starts of the job. The store has only the recent plans of
        # this start, but all of its failures.
        stored = {(failed.failure.id, failed.failure.at): failed for failed in failures}
        self._history.failed = [
            entry
            for entry in journaled.of(AttemptFailedEntry)
            if entry.generation in job.plans or (entry.member, entry.detected_at) in stored
        ]
        when = {
            (e.id, e.detected_at): (e.generation, e.at_step) for e in journaled.of(FailureEntry)
        }
        present = max(job.plans), job.step_in_flight()
        job.quarantine.excuse(
            failed.failure
            for key, failed in stored.items()
            if self.is_excused(failed, *when.get(key, present))
        )
        if self._history.failed and not self._is_past(self._history.failed[-1]):
            self._compare()
            is_used = any(member.device in self._suspects for member in job.placed)
            if self.latest is None and (is_used or all(a.had_guests for a in self._repeated)):
                self.acquit()

    def close(self, step: int) -> list[Effect]:
        """Judge the latest plan, whose workers have stopped before they committed `step`."""
        job, plan = self._job, self._job.plan
        if plan is None or not self._errors or self.latest is not None:
            return []
        if job.scaling.is_resized or job.updates.is_on_trial(plan.generation):
            # The job is about to run another size or command anyway.
            return []
        first = min(self._errors, key=lambda error: (list(ErrorKind).index(error.kind), error.at))
        # Reports of commits may arrive after that of the cause.
        is_explained = self._other_cause is not None and step <= self._other_cause + 2
        if is_explained and first.kind not in OF_SOFTWARE:
            return []
        devices = {d for error in self._errors if error.kind is first.kind for d in error.devices}
        entry = AttemptFailedEntry(
            generation=plan.generation,
            step=step,
            kind=first.kind,
            error=first.text,
            member=str(first.member) if first.member else None,
            log=f"logs/{first.member.log_name}" if first.member else None,
            detected_at=first.at,
            devices=[str(device) for device in sorted(devices)],
            gpus=len(plan.placement),
            missing_gpus=job.shape.workers - len(plan.placement),
            had_guests=bool(plan.guests),
        )
        self._history.failed.append(entry)
        self._compare()
        return [entry]

    def _compare(self) -> None:
        same = self._history.like(self._history.failed[-1], self._lag)
        if len(same) >= ATTEMPTS:
            plans = self._job.plans.values()
            devices = {member.device for plan in plans for member in plan.members}
            self._repeated, self._suspects = same, self._history.suspects(same, devices)

    @property
    def latest(self) -> AttemptFailedEntry | None:
        """The error of the latest plan, if it was judged to have one."""
        failed = self._history.failed
        return failed[-1] if failed and failed[-1].generation == max(self._job.plans) else None

    @property
    def repeated(self) -> list[AttemptFailedEntry]:
        """The attempts with the latest plan's error, if there were several at that step."""
        return self._repeated if self.latest in self._repeated else []

    def unfit(self) -> list[AttemptFailedEntry]:
        """Return the attempts which showed that a layout with missing GPUs does not fit."""
        history = self._history

        def is_unfit(attempt: AttemptFailedEntry) -> bool:
            # A step that also fails with all GPUs says nothing about the layout.
            if not all(other.missing_gpus for other in history.like(attempt, self._lag)):
                return False
            times = sum(
                other.gpus >= attempt.gpus and other.missing_gpus > 0 and not other.had_guests
                for other in history.like(attempt, MEMORY_STEPS)
            )
            return times >= ATTEMPTS

        return [a for a in history.failed if a.kind == ErrorKind.MEMORY and is_unfit(a)]

    def acquit(self) -> None:
        """Suspect no GPU of the repeated error, because the next plan differs in another way."""
        self._repeated, self._suspects = [], frozenset()

    def avoiding(self, situation: Situation, others: Iterable[DeviceId] = ()) -> Situation:
        """Return a `situation` that uses the suspected GPUs and `others` only as a last resort."""
        avoided = self._suspects.union(others) - (situation.leaving - situation.degraded)
        return replace(
            situation,
            leaving=situation.leaving | avoided,
            asked=situation.asked | avoided,
            degraded=situation.degraded - avoided,
        )

    def is_hopeless(self, plan: Plan) -> bool:
        """Return whether the next `plan` would only repeat the error of the latest one."""
        if not self.repeated:
            return False
        last = self.repeated[-1]
        if last.kind in OF_SOFTWARE and len(plan.placement) < last.gpus:
            return True
        return not self._suspects or any(m.device in self._suspects for _, m in plan.placement)

    def describe(self) -> str:
        """Describe the repeated error by its first occurrence."""
        first, times = self._repeated[0], len(self._repeated)
        where = f", first on {first.member} (see {first.log})" if first.member else ""
        step = max(attempt.step for attempt in self._repeated)
        return (
            f"{times} attempts to get past step {step} failed with the same error{where}: "
            f"{first.error.rstrip('.')}; {REMEDIES[first.kind]}"
        )

    def judge_suspects(self, now: float) -> list[Effect]:
        """Quarantine the GPUs whose error ended when other GPUs ran the step."""
        job = self._job
        if not self._repeated or not self._is_past(last := self._repeated[-1]):
            return []
        had_it = {name for attempt in self._repeated for name in attempt.devices}
        idle = self._suspects - {member.device for member in job.placed}
        result: list[Effect] = []
        for device in sorted(idle):
            if str(device) in had_it and last.kind not in OF_SOFTWARE:
                result += job.quarantine.blame(device, Severity.FATAL, now)
                if job.members.is_ready(device):
                    job.quarantine.record_return(device, now)
        self.acquit()
        job.members.changes += 1
        return result

    def _is_past(self, attempt: AttemptFailedEntry) -> bool:
        return self._job.commits.newest >= attempt.step + self._lag


def _is_killed_for_hang(failed: Failed) -> bool:
    return failed.fault is None and failed.failure.kind is FaultKind.HANG
