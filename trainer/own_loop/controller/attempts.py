"""Finds why a plan on everstep's loop failed, and what to try when an error repeats. Pure.

One failure causes others: a rank runs out of memory, its peers lose their connections, and NCCL's
watchdog aborts them. So an attempt is judged only once all workers have stopped, by its first real
error. It does not count if a kill, an injected fault or a hardware error explains it.

If an error repeats at one step, the next plan avoids the GPUs that had it every time. They are
blamed only if the step then succeeds. If there are no such GPUs, or no plan without them, the job
halts. A new leader reads the failed attempts from the journal.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Set
from dataclasses import replace
from typing import NamedTuple

from everstep.elastic.controller.errors import OF_SOFTWARE, REMEDIES, kind_of, may_be_software
from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.job import Job
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.attempts import ErrorKind
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.journal.failures import AttemptFailedEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.messages import ConnectionLost, Failed
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.trainer.own_loop.controller.same_error import ATTEMPTS, MEMORY_STEPS, SameError


class _Error(NamedTuple):
    kind: ErrorKind
    text: str
    at: float
    member: Member | None
    devices: Collection[DeviceId]


class Attempts:
    """The errors of the latest plan of `job`, and the GPUs that the next should avoid."""

    def __init__(self, job: Job[OwnLoopPlan], workers: int) -> None:
        self._job, self._plans = job, job.plans
        self._history = SameError(workers, job.scaling.nodes_at_start)
        self._errors: list[_Error] = []
        self._other_cause: int | None = None
        """The step in which the latest plan last met a kill, a fault or a hardware error."""
        self._repeated: list[AttemptFailedEntry] = []
        """The attempts with the same error, until the job gets past their step."""
        self._suspects: frozenset[DeviceId] = frozenset()

    def begin(self) -> None:
        """Record that a new plan was published."""
        self._errors, self._other_cause = [], None

    def record_failure(self, failed: Failed, step: int) -> None:
        """Record the failure of a worker that the latest plan needs."""
        failure = failed.failure
        if (kind := kind_of(failed)) is not None:
            self.record_error(kind, failure.crash, failure.at, failed.member, [failure.device])
        elif not may_be_software(failed):
            self.record_other_cause(step)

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

    def record_other_cause(self, step: int) -> None:
        """Record an event that explains the latest plan's crashes, hangs and lost connections."""
        self._other_cause = step

    def record_lost_connection(self, lost: ConnectionLost, now: float) -> None:
        """Do nothing, because this loop does not count lost connections as failed attempts."""

    def may_be_garbage(self, report: object) -> bool:
        """Return False, because this loop's workers vote before they report a result."""
        return False

    def is_excused(self, failed: Failed, generation: int, step: int) -> bool:
        """Return whether a failure says nothing new about its GPU, and so causes no quarantine."""
        if not may_be_software(failed):
            return False
        return kind_of(failed) in OF_SOFTWARE or any(
            earlier.generation < generation and earlier.step == step
            for earlier in self._history.failed
        )

    def recall(self, failures: Collection[Failed], journaled: Journaled) -> None:
        """Restore the failed attempts for a new leader."""
        if not self._plans:
            return
        # The journal also has earlier starts of the job. The store has only the recent plans of
        # this start, but all of its failures.
        stored = {(failed.failure.id, failed.failure.at) for failed in failures}
        self._history.failed = [
            entry
            for entry in journaled.of(AttemptFailedEntry)
            if entry.generation in self._plans or (entry.member, entry.detected_at) in stored
        ]
        if self._history.failed and self._job.commits.newest < self._history.failed[-1].step:
            self._compare()
            is_used = any(member.device in self._suspects for member in self._job.placed)
            if self.latest is None and is_used:
                self.acquit()

    def close(self, plan: OwnLoopPlan, step: int, full_gpus: int) -> list[Effect]:
        """Judge the latest `plan`, whose workers have stopped before they committed `step`."""
        if not self._errors or self.latest is not None:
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
            missing_gpus=full_gpus - len(plan.placement),
            had_guests=False,
        )
        self._history.failed.append(entry)
        self._compare()
        return [entry]

    def _compare(self) -> None:
        same = self._history.like(self._history.failed[-1], 0)
        if len(same) >= ATTEMPTS:
            plans = self._plans.values()
            devices = {member.device for plan in plans for member in plan.members}
            self._repeated, self._suspects = same, self._history.suspects(same, devices)

    @property
    def latest(self) -> AttemptFailedEntry | None:
        """The error of the latest plan, if it was judged to have one."""
        failed = self._history.failed
        return failed[-1] if failed and failed[-1].generation == max(self._plans) else None

    @property
    def repeated(self) -> list[AttemptFailedEntry]:
        """The attempts with the latest plan's error, if there were several at that step."""
        return self._repeated if self.latest in self._repeated else []

    def unfit(self) -> list[AttemptFailedEntry]:
        """Return the attempts which showed that a layout with missing GPUs does not fit."""
        history = self._history

        def is_unfit(attempt: AttemptFailedEntry) -> bool:
            # A step that also fails with all GPUs says nothing about the layout.
            if not all(other.missing_gpus for other in history.like(attempt, 0)):
                return False
            times = sum(
                other.gpus >= attempt.gpus and other.missing_gpus > 0
                for other in history.like(attempt, MEMORY_STEPS)
            )
            return times >= ATTEMPTS

        return [a for a in history.failed if a.kind == ErrorKind.MEMORY and is_unfit(a)]

    def acquit(self) -> None:
        """Suspect no GPU of the repeated error, because the next plan differs in another way."""
        self._repeated, self._suspects = [], frozenset()

    def avoiding(self, situation: PlannerInput, others: Iterable[DeviceId] = ()) -> PlannerInput:
        """Return a `situation` that uses the suspected GPUs and `others` only as a last resort."""
        avoided = self._suspects.union(others) - (situation.leaving - situation.degraded)
        return replace(
            situation,
            leaving=situation.leaving | avoided,
            asked=situation.asked | avoided,
            degraded=situation.degraded - avoided,
        )

    def is_hopeless(self, plan: OwnLoopPlan) -> bool:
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

    def is_overcome(self, committed: int) -> bool:
        """Return whether the job has got past the step of a repeated error."""
        return bool(self._repeated) and committed >= self._repeated[-1].step

    def culprits(self, placed: Set[Member]) -> list[DeviceId]:
        """Return the GPUs to blame for an error that the `placed` workers have overcome."""
        if self._repeated[-1].kind in OF_SOFTWARE:
            return []
        had_it = {name for attempt in self._repeated for name in attempt.devices}
        idle = self._suspects - {member.device for member in placed}
        return [device for device in sorted(idle) if str(device) in had_it]
