"""Finds why each plan failed, and what to try when an error repeats. This module is pure.

One failure causes others: a rank runs out of memory, its peers lose their connections, and NCCL's
watchdog aborts them. So an attempt is judged only once all workers have stopped, by its first real
error. It does not count if a kill, an injected fault or a hardware error explains it.

If an error repeats at one step, the next plan avoids the GPUs that had it every time. They are
blamed only if the step then succeeds. If there are no such GPUs, or no plan without them, the job
halts. A new leader reads the failed attempts from the journal.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import replace
from typing import NamedTuple

from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.same_error import (
    ATTEMPTS,
    MEMORY_STEPS,
    OF_SOFTWARE,
    ErrorKind,
    SameError,
    kind_of,
)
from everstep.elastic.planning.situation import Situation
from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.elastic.protocol.journal.failures import AttemptFailedEntry, FailureEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.messages import (
    Anomaly,
    CheckpointRefused,
    Failed,
    GuestsRefused,
    ScriptRaised,
    SnapshotInterval,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId, FailureEvent, FaultKind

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
    """The errors of the latest of a job's `plans`, and the GPUs that the next should avoid.

    A step may be committed up to `commit_lag` steps late, and so before or after a later error.
    """

    def __init__(self, plans: Mapping[int, Plan], history: SameError, commit_lag: int) -> None:
        self._plans, self._history, self._lag = plans, history, commit_lag
        self._errors: list[_Error] = []
        self._other_cause: int | None = None
        """The step in which the latest plan last met a kill, a fault or a hardware error."""
        self._repeated: list[AttemptFailedEntry] = []
        """The attempts with the same error, until the job gets past their step."""
        self._suspects: frozenset[DeviceId] = frozenset()
        self.has_aborted = False
        """Whether the latest plan's ranks were told to abort in place. One that has not heard of
        that yet may receive garbage, so the errors that it finds alone mean nothing."""

    def begin(self) -> None:
        """Record that a new plan was published."""
        self._errors, self._other_cause, self.has_aborted = [], None, False

    def record_failure(self, failed: Failed, step: int) -> None:
        """Record the failure of a worker that the latest plan needs."""
        if self.follows_abort(failed):
            return
        failure = failed.failure
        if (kind := kind_of(failed)) is not None:
            self.record_error(kind, failure.crash, failure.at, failed.member, [failure.device])
        elif not _is_killed_for_hang(failed):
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

    def follows_abort(self, failed: Failed) -> bool:
        """Return whether a worker may have crashed only because another rank aborted."""
        return self.has_aborted and kind_of(failed) not in (None, ErrorKind.HANG)

    def may_be_garbage(self, report: object) -> bool:
        """Return whether a rank may have made this report only because another rank aborted."""
        if not self.has_aborted:
            return False
        if isinstance(report, Anomaly):
            # No vote of the full replicas precedes these two.
            plan = self._plans.get(report.generation)
            is_guests = plan is not None and report.member in plan.guest_members
            return is_guests or report.kind is AnomalyKind.WEIGHTS
        if isinstance(report, SnapshotInterval):
            return bool(report.why_none)
        return isinstance(report, CheckpointRefused | GuestsRefused | ScriptRaised)

    def is_excused(self, failed: Failed, generation: int, step: int) -> bool:
        """Return whether a failure says nothing new about its GPU, and so causes no quarantine."""
        if not may_be_software(failed):
            return False
        plan = self._plans.get(generation)
        is_attempt = plan is not None and plan.is_in_place and step <= plan.resume_step
        if is_attempt or self.follows_abort(failed):
            return True
        return kind_of(failed) in OF_SOFTWARE or any(
            earlier.generation < generation and abs(earlier.step - step) <= self._lag
            for earlier in self._history.failed
        )

    def recall(
        self,
        failures: Collection[Failed],
        journaled: Journaled,
        placed: Set[Member],
        committed: int,
    ) -> list[FailureEvent]:
        """Restore the failed attempts for a new leader, and return the excused `failures`.

        `placed` are the workers that train, and `committed` is their last committed step.
        """
        if not self._plans:
            return []
        # The journal also has earlier starts of the job. The store has only the recent plans of
        # this start, but all of its failures.
        stored = {(failed.failure.id, failed.failure.at): failed for failed in failures}
        self._history.failed = [
            entry
            for entry in journaled.of(AttemptFailedEntry)
            if entry.generation in self._plans or (entry.member, entry.detected_at) in stored
        ]
        when = {
            (e.id, e.detected_at): (e.generation, e.at_step) for e in journaled.of(FailureEntry)
        }
        present = max(self._plans), committed + 1
        if self._history.failed and not self._is_past(self._history.failed[-1], committed):
            self._compare()
            is_used = any(member.device in self._suspects for member in placed)
            if self.latest is None and (is_used or all(a.had_guests for a in self._repeated)):
                self.acquit()
        return [
            failed.failure
            for key, failed in stored.items()
            if self.is_excused(failed, *when.get(key, present))
        ]

    def close(self, plan: Plan, step: int, full_gpus: int) -> list[Effect]:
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
            had_guests=bool(plan.guests),
            microbatch_group=plan.snapshots.microbatch_group if plan.snapshots else 0,
        )
        self._history.failed.append(entry)
        self._compare()
        return [entry]

    def _compare(self) -> None:
        same = self._history.like(self._history.failed[-1], self._lag)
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

    @property
    def has_other_cause(self) -> bool:
        """Whether the latest plan has met a kill, an injected fault or a hardware error."""
        return self._other_cause is not None

    @property
    def expects_repeat(self) -> bool:
        """Whether the latest plan's error has already repeated, or is of a kind that does."""
        if (latest := self.latest) is None:
            return any(error.kind in OF_SOFTWARE for error in self._errors)
        return latest.kind in OF_SOFTWARE or len(self._history.like(latest, self._lag)) >= ATTEMPTS

    def unfit(self) -> list[AttemptFailedEntry]:
        """Return the attempts which showed that a layout with missing GPUs does not fit."""
        history = self._history

        def is_unfit(attempt: AttemptFailedEntry) -> bool:
            # A step that also fails with all GPUs says nothing about the layout.
            if not all(other.missing_gpus for other in history.like(attempt, self._lag)):
                return False
            times = sum(
                other.gpus >= attempt.gpus
                and other.missing_gpus > 0
                and not (other.had_guests or other.microbatch_group)
                for other in history.like(attempt, MEMORY_STEPS)
            )
            return times >= ATTEMPTS

        return [a for a in history.failed if a.kind == ErrorKind.MEMORY and is_unfit(a)]

    @property
    def has_unfit_group(self) -> bool:
        """Whether a plan ran out of memory with another microbatch group than the script's."""
        return any(a.kind == ErrorKind.MEMORY and a.microbatch_group for a in self._history.failed)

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

    def is_overcome(self, committed: int) -> bool:
        """Return whether the job has got past the step of a repeated error."""
        return bool(self._repeated) and self._is_past(self._repeated[-1], committed)

    def culprits(self, placed: Set[Member]) -> list[DeviceId]:
        """Return the GPUs to blame for an error that the `placed` workers have overcome."""
        if self._repeated[-1].kind in OF_SOFTWARE:
            return []
        had_it = {name for attempt in self._repeated for name in attempt.devices}
        idle = self._suspects - {member.device for member in placed}
        return [device for device in sorted(idle) if str(device) in had_it]

    def _is_past(self, attempt: AttemptFailedEntry, committed: int) -> bool:
        return committed >= attempt.step + self._lag


def may_be_software(failed: Failed) -> bool:
    """Return whether a worker crashed or hung, without an injected fault or a hardware error."""
    return kind_of(failed) is not None or _is_killed_for_hang(failed)


def _is_killed_for_hang(failed: Failed) -> bool:
    return failed.fault is None and failed.failure.kind is FaultKind.HANG
