"""Reruns a step in a new plan when Megatron's rerun state machine would end the job.

The ranks report the anomaly, such as a NaN, to the controller and wait for its order. It
replaces the suspect GPUs if other GPUs are available, and starts new ranks from the in-memory
snapshot taken before the step. The new ranks learn from `Plan.pending_rerun` that the step is a
rerun. `verdict` then derives the diagnosis from Megatron's checks.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple, NoReturn

from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.messages import Anomaly
from everstep.elastic.protocol.plan import PendingRerun
from everstep.elastic.protocol.topology import Member
from everstep.elastic.worker.link import AgentLink
from everstep.trainer.megatron_loop.adapter import hooks
from everstep.trainer.megatron_loop.adapter.reruns.machine import Checked, Finding, RerunMachine
from everstep.trainer.megatron_loop.assignment import Assignment

if TYPE_CHECKING:
    from everstep.trainer.megatron_loop.steps import Steps
    from everstep.trainer.megatron_loop.watch import Watch

_NOT_FINITE: Final = (AnomalyKind.NAN, AnomalyKind.INF)
_KINDS: Final = (*_NOT_FINITE, AnomalyKind.SPIKE, AnomalyKind.GRAD_NORM)
MOST_RANKS_NAMED: Final = 8


class Verdict(NamedTuple):
    """The diagnosis and remedy for a NaN or spike that Megatron's rerun state machine detected.

    `reason` is a clause for the log message, where it follows the list of any ranks that rejected
    the step's result.
    """

    diagnosis: Diagnosis
    remedy: Remedy
    suspects: tuple[Member, ...]
    reason: str


def verdict(
    finding: Finding,
    rejecting: tuple[Member, ...],
    pending_rerun: PendingRerun | None,
    knows_history: bool,
) -> Verdict | None:
    """Diagnose a step from Megatron's NaN and spike checks, and choose a remedy.

    Returns None if there is nothing to report. `rejecting` are the workers whose checks failed.
    `pending_rerun` is set if this step is a rerun that the controller ordered to verify an earlier
    result. `knows_history` is true if Megatron's spike checks still have the values of earlier
    steps to compare with.
    """
    undecided, halt = Diagnosis.UNDECIDED, Remedy.HALT
    if finding is Finding.TOLERATED:
        return Verdict(undecided, Remedy.CONTINUE, (), "the check is not fatal")
    if finding is Finding.PASSED:
        if pending_rerun is None or not pending_rerun.suspects:
            return None
        if not knows_history and pending_rerun.kind not in _NOT_FINITE:
            reason = "the result cannot be checked again, because no snapshot had earlier values"
            return Verdict(undecided, Remedy.CONTINUE, (), reason)
        if pending_rerun.has_moved:
            reason = "the result was wrong twice on the same GPUs, and correct on other GPUs"
            return Verdict(Diagnosis.PERSISTENT, Remedy.FENCE, pending_rerun.suspects, reason)
        reason = "the result was wrong twice, and correct in new processes on the same GPUs"
        return Verdict(Diagnosis.TRANSIENT, Remedy.CONTINUE, pending_rerun.suspects, reason)
    if pending_rerun is not None and pending_rerun.has_moved:
        reason = "it was also rejected on other GPUs, so check the data and the learning rate"
        return Verdict(Diagnosis.CORRECT, halt, (), reason)
    if finding is Finding.TRANSIENT:
        if pending_rerun is not None:
            reason = "it was also rejected before the restart, with other values, so check the data"
            return Verdict(Diagnosis.CORRECT, halt, (), reason)
        reason = "the in-place rerun gave a different result, so the step is redone"
        return Verdict(Diagnosis.TRANSIENT, Remedy.REDO, rejecting, reason)
    if pending_rerun is not None and pending_rerun.suspects:
        reason = "the result repeats and no other GPU is available, so add a spare and restart"
        return Verdict(undecided, halt, rejecting, reason)
    reason = "the in-place rerun gave the same result, so the step is rerun on other GPUs"
    return Verdict(undecided, Remedy.REDO, rejecting, reason)


class Reruns:
    """Reports the anomalies that Megatron's rerun state machine detects to the controller.

    It implements `adapter.reruns.machine.Judge`. Create it before the script runs.
    """

    def __init__(self, assignment: Assignment, link: AgentLink, watch: Watch, steps: Steps) -> None:
        self._assignment, self._link, self._watch, self._steps = assignment, link, watch, steps
        plan = assignment.plan
        self._has_snapshot = assignment.snapshots.restore is not None
        is_recovery = self._has_snapshot or plan.checkpoint is not None
        repeated = plan.pending_rerun.step if plan.pending_rerun else None
        hooks.attach(RerunMachine(self, is_recovery, repeated))

    def step_checked(self, checked: Checked) -> None:
        """Report the anomaly of a step, if any. If Megatron would exit, this never returns."""
        assignment, (step, finding, _) = self._assignment, checked
        plan = assignment.plan
        pending_rerun = (
            plan.pending_rerun if plan.pending_rerun and plan.pending_rerun.step == step else None
        )
        if finding is Finding.PASSED and pending_rerun is None:
            return
        ends = finding in (Finding.TRANSIENT, Finding.REPEATED)
        if ends:
            self._steps.commit_pending()
        # Even a step that has passed needs the vote, which proves that no abort has spoiled it.
        kind, ranks = self._agree(checked)
        if pending_rerun is not None and finding is Finding.PASSED:
            kind = pending_rerun.kind
        found = verdict(finding, tuple(ranks.values()), pending_rerun, self._has_snapshot)
        if found is not None and assignment.reports_for_all:
            named = [f"rank {rank} ({member.device})" for rank, member in ranks.items()]
            more = [f"{len(named) - MOST_RANKS_NAMED} more"] * (len(named) > MOST_RANKS_NAMED)
            where = ", ".join([*named[:MOST_RANKS_NAMED], *more])
            begins = f"Megatron rejected a result of iteration {step + 1} on {where}; " * bool(
                where
            )
            self._report(step, 0, kind, found._replace(reason=begins + found.reason))
        if ends:
            self._watch.await_end()

    def weights_differ(self, step: int, sound_before: int) -> NoReturn:
        """Request a rollback because the weights differ between replicas.

        The ranks that saw no difference wait in Megatron's barrier.
        """
        assignment = self._assignment
        self._watch.interruption.check()
        if not self._has_snapshot:
            # Megatron also checked the state that it started from.
            sound_before = max(sound_before, assignment.plan.resume_step)
        reason = (
            f"Megatron found different weight hashes in the replicas of rank {assignment.rank} "
            f"after iteration {step + 1}; they were the same after iteration {sound_before}"
        )
        found = Verdict(Diagnosis.UNDECIDED, Remedy.ROLLBACK, (), reason)
        self._report(step, 1, AnomalyKind.WEIGHTS, found, sound_before)
        self._watch.await_end()

    def _agree(self, checked: Checked) -> tuple[AnomalyKind, dict[int, Member]]:
        """Poll all ranks, and return the worst kind of anomaly and the ranks that reported one."""
        assignment, plan = self._assignment, self._assignment.plan
        # Guests do not run Megatron's checks, and cast no votes.
        members = dict(
            sorted((plan.megatron_rank(at), worker) for at, worker in plan.whole_placement)
        )
        own = [checked.rejected.value, str(assignment.rank)] if checked.rejected else []
        words = self._steps.votes.cast(f"rerun {checked.step}", own).result().words
        kind = next((kind for kind in _KINDS if kind.value in words), AnomalyKind.SPIKE)
        return kind, {rank: member for rank, member in members.items() if str(rank) in words}

    def _report(
        self, step: int, number: int, kind: AnomalyKind, found: Verdict, sound_before: int = 0
    ) -> None:
        spec, generation = self._assignment.spec, self._assignment.plan.generation
        times = self._steps.step_began, spec.clock.now()
        rest = sound_before, found.remedy not in (Remedy.CONTINUE, Remedy.FENCE)
        self._link.send(Anomaly(generation, spec.member, step, number, kind, *found, *times, *rest))
