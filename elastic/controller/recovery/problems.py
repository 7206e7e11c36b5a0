"""The problems that ranks report, and that end their plan. This module is pure.

A report becomes evidence for the failure policy, or reverts the update that is on trial. It also
gives the reason for which `stop_ranks_if_due` stops the ranks. The first reason is kept, and only
the next plan clears it.
"""

from __future__ import annotations

from everstep.elastic.controller.base.events import Effect
from everstep.elastic.controller.base.journal_entries import unreadable_entry
from everstep.elastic.controller.policy.evidence import outage_in
from everstep.elastic.controller.policy.policy import FailurePolicy
from everstep.elastic.controller.results.wrong_results import WrongResults
from everstep.elastic.controller.snapshots.recovery_checks import RecoveryChecks
from everstep.elastic.controller.snapshots.states import States
from everstep.elastic.controller.state.anomalies import describe
from everstep.elastic.controller.state.job import Job
from everstep.elastic.controller.workers.bans import DAY
from everstep.elastic.protocol.anomalies import Remedy
from everstep.elastic.protocol.attempts import Error, ErrorKind
from everstep.elastic.protocol.bans import Ban, Source, Subject
from everstep.elastic.protocol.journal.recovery import GuestsRefusedEntry
from everstep.elastic.protocol.messages import (
    Anomaly,
    CheckpointRefused,
    GuestsRefused,
    InPlaceFailed,
    RecoveryChecked,
    ScriptRaised,
)
from everstep.elastic.protocol.recovery_checks import RecoveryKind


class Problems:
    """What has gone wrong in the latest plan of `job`, other than the loss of a worker."""

    def __init__(
        self,
        job: Job,
        policy: FailurePolicy,
        states: States,
        checks: RecoveryChecks,
        results: WrongResults,
    ) -> None:
        self._job = job
        self._policy = policy
        self._evidence = policy.evidence
        self._states = states
        self._checks = checks
        self._results = results
        self._restart_for: str | None = None
        """The reason why the latest plan's ranks have stopped, if no worker failed."""

    def record_plan(self) -> None:
        """Start over, because a new plan was published."""
        self._restart_for = None

    @property
    def _has_guests(self) -> bool:
        return self._job.plan is not None and bool(self._job.plan.guests)

    # The reports.

    def record_exception(self, raised: ScriptRaised, now: float) -> list[Effect]:
        """Record an error of the script, or of everstep's code in a rank."""
        updates = self._job.updates
        device = raised.member.device
        if updates.was_reverted(raised.generation):
            return []
        if updates.is_on_trial(raised.generation):
            self._fail_trial(f"{device} raised {raised.error}", raised.traceback)
            return []
        if raised.generation == self._job.planned:
            verb = " raised" if raised.bug_in is None else ":"
            self._restart(f"{device}{verb} {raised.error}")
        has_run = self._states.committed >= self._states.first_step
        result = self._evidence.record_exception(raised, now, has_run=has_run)
        return result + self._cut_pause_short(now)

    def record_failed_start(self, failed: InPlaceFailed, now: float) -> list[Effect]:
        """Record an error of the latest plan that a kept process may have caused."""
        plan = self._job.plan
        self._evidence.add(Error(ErrorKind.IN_PLACE, failed.reason, now, failed.member))
        what = "recovery in place" if plan and plan.is_in_place else "start"
        self._restart(f"the {what} failed on {failed.member.device}, {failed.reason}")
        return self._cut_pause_short(now)

    def record_check(self, checked: RecoveryChecked, now: float) -> list[Effect]:
        """Record whether the latest plan's recovery has passed its check."""
        return self._record_verdict(checked, now) + self._cut_pause_short(now)

    def _record_verdict(self, checked: RecoveryChecked, now: float) -> list[Effect]:
        verdict = checked.verdicts[0]
        if verdict.stops_ranks and self._job.updates.is_on_trial(checked.generation):
            self._fail_trial(verdict.reason)
            return []
        is_of_snapshot = verdict.stops_ranks and verdict.kind is RecoveryKind.SAME_LAYOUT
        if is_of_snapshot and self._loads_from_earlier_start:
            # Another command may have taken it, so it says nothing about this job's snapshots.
            error = Error(ErrorKind.EXCEPTION, verdict.reason, now, checked.member, is_in_load=True)
            self._evidence.add(error)
            self._restart(verdict.reason)
            return []
        if verdict.stops_ranks and self._restart_for is None:
            self._stop_for(f"the recovery {verdict.kind.phrase} did not pass its check", now)
        entries = self._checks.record(checked)
        self._policy.collect()
        return entries

    @property
    def _loads_from_earlier_start(self) -> bool:
        job = self._job
        restore = job.plan.megatron.restore if job.plan else None
        return restore is not None and restore.generation not in job.plans and not job.has_trained

    def record_refused_guests(self, refused: GuestsRefused, now: float) -> list[Effect]:
        """Record that a rank has found reduced TP impossible, or that a guest could not start."""
        updates = self._job.updates
        member = refused.member
        if updates.was_reverted(refused.generation):
            return []
        if updates.is_on_trial(refused.generation) and self._has_guests:
            self._fail_trial(f"guests cannot run: {refused.reason}")
            return []
        if refused.generation != self._job.planned:
            return []
        kind = outage_in(refused.cause, has_run=False)
        if kind and self._has_guests:
            self._restart(refused.reason)
            self._evidence.add(Error(kind, refused.reason, now, member, (member.device,)))
            return []
        return self._ban_guests(refused, now)

    def _ban_guests(self, refused: GuestsRefused, now: float) -> list[Effect]:
        known = self._job.bans.of(Subject.REDUCED_TP)
        is_known = known is not None and known.source is not Source.FAILURES
        if is_known or self._job.shape.megatron.why_no_guests:
            return []
        ban = Ban(
            subject=Subject.REDUCED_TP,
            source=Source.RANK,
            reason=refused.reason,
            # What a rank finds without any guest is a property of the script.
            until=now + DAY if self._has_guests else None,
            generation=refused.generation,
        )
        self._job.bans.add(ban)
        entry = GuestsRefusedEntry(
            generation=refused.generation, member=str(refused.member), reason=refused.reason
        )
        return [*self._policy.store(), entry]

    def record_anomaly(self, anomaly: Anomaly, now: float) -> list[Effect]:
        """Record a wrong result that the ranks have found.

        The report is accepted even if an unrelated recovery has begun, because a recovery restarts
        all ranks and none would report the result again.
        """
        job = self._job
        cause = f"{describe(anomaly)}: {anomaly.reason}"
        if anomaly.needs_controller and job.updates.is_on_trial(anomaly.generation):
            self._fail_trial(cause)
            return []
        result = job.anomalies.record(anomaly)
        if not result:
            return []
        result += self._results.record_blame(anomaly)
        is_redone_in_place = anomaly.remedy is Remedy.REDO and not anomaly.needs_controller
        if is_redone_in_place or anomaly.generation != self._job.planned:
            return result
        if anomaly.remedy in (Remedy.REDO, Remedy.SKIP, Remedy.ROLLBACK, Remedy.HALT):
            # Without snapshots, errors in ever other steps could keep the job from advancing.
            advances = self._states.takes_snapshots or job.has_trained
            self._stop_for(cause, now, is_rerun=anomaly.remedy is Remedy.REDO and advances)
        result += self._results.remedy(anomaly, cause)
        return result + self._cut_pause_short(now)

    def record_refused_checkpoint(self, refused: CheckpointRefused, now: float) -> list[Effect]:
        """Stop the ranks, because one of them cannot load the plan's checkpoint."""
        job = self._job
        what = "is damaged, and cannot be loaded" if refused.is_damaged else "could not be read"
        cause = f"the checkpoint {what}"
        member = refused.member
        kind = ErrorKind.HANDLED if refused.is_damaged else ErrorKind.STORAGE
        error = Error(kind, f"{cause}: {refused.reason}", now, member, (member.device,))
        self._evidence.add(error)
        if job.stops_at_once:
            return []
        if refused.is_damaged:
            return job.stop_ranks(cause, now, urgent=True)
        entry = unreadable_entry(refused, self._policy.patience_left(now))
        return [entry, *job.stop_ranks(cause, now, urgent=True)]

    # Stopping the ranks.

    def stop_ranks_if_due(self, now: float) -> list[Effect]:
        """Stop ranks that have had no such order yet, if they cannot continue."""
        ban = self._job.bans.of(Subject.REDUCED_TP)
        if ban and self._has_guests:
            self._stop_for(f"guests cannot run: {ban.reason}", now)
        if self._restart_for is None:
            return []
        return self._job.stop_ranks(self._restart_for, now, urgent=True)

    def _cut_pause_short(self, now: float) -> list[Effect]:
        """Stop ranks at once that were to pause after a step that they have now abandoned."""
        job = self._job
        if self._restart_for is None or not job.is_announced or job.stops_at_once:
            return []
        return job.stop_ranks(self._restart_for, now, urgent=True)

    def _restart(self, reason: str) -> None:
        self._restart_for = self._restart_for or reason

    def _stop_for(self, finding: str, now: float, *, is_rerun: bool = False) -> None:
        """Restart the ranks over a finding that has its own remedy, and is no failed attempt."""
        self._restart(finding)
        self._evidence.add(Error(ErrorKind.HANDLED, finding, now, is_rerun=is_rerun))

    def _fail_trial(self, reason: str, traceback: str = "") -> None:
        """Record that the ranks failed with a new command from `everstep update`, which reverts it.

        The error is not counted against any GPU or against the previous training command.
        """
        self._job.updates.record_failure(reason, traceback)
        self._restart(reason)
