"""Passes each report in a node's progress to the part of the job that it concerns. Pure."""

from __future__ import annotations

from everstep.elastic.controller.base import journal_entries
from everstep.elastic.controller.base.events import Effect, JobReport
from everstep.elastic.controller.failure_reports import record_failure, record_lost_connection
from everstep.elastic.controller.job_kinds import AnyJob
from everstep.elastic.controller.profiles import Profiles
from everstep.elastic.controller.state.saves_on_demand import SavesOnDemand
from everstep.elastic.controller.workers.failures import Incident
from everstep.elastic.protocol.journal.failures import (
    ConnectionLostEntry,
    ForkServerReadyEntry,
    ProbeEntry,
    SignsDroppedEntry,
)
from everstep.elastic.protocol.messages import (
    Anomaly,
    CheckpointRefused,
    ConnectionLost,
    DeviceNotice,
    FaultFired,
    Finalized,
    ForkServerLost,
    ForkServerReady,
    Hung,
    NodeProgress,
    PhaseDone,
    ProbeChanged,
    SaveFailed,
    SignsDropped,
    StepDone,
    StorageChecked,
    UserCodeSlow,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.profiles import ProfileProgress
from everstep.elastic.protocol.updates import UpdateChecked


class Reports:
    """The receiver of the steps, saves and findings that the agents of `job` report."""

    def __init__(self, job: AnyJob, saves: SavesOnDemand) -> None:
        self._job = job
        self._saves = saves
        self.profiles = Profiles(job.limits.progress_initial_seconds)

    def record(self, progress: NodeProgress, now: float) -> list[Effect]:
        """Record all that is new on one node."""
        job = self._job
        result: list[Effect] = []
        job.slow.record_throttling(progress.node, progress.throttle_reasons)
        plan = job.plan
        for note in progress.reports:
            if isinstance(note, StepDone):
                result += self._record_step(note, plan, now)
            else:
                result += self._record_report(note, now)
        job.stalls.record_stall(progress.node, progress.stall)
        return job.after_reports(result)

    def _record_step(self, done: StepDone, plan: Plan | None, now: float) -> list[Effect]:
        """Record that a rank has committed a step, unless the job has rolled back since."""
        job = self._job
        if done.generation < job.history_since:
            return []
        job.commits.record_commit(done.member, done.step)
        is_timed = not self.profiles.distorts(done)
        result = job.slow.add(done, plan, now) if plan and is_timed else []
        if done.is_of_guest(job.plans.get(done.generation)):
            return result
        job.record_step(done, is_timed)
        job.rates.record_step(done)
        job.saves.record_step(done)
        return result + job.slow_user_code.record_commit(done)

    def _record_report(self, note: object, now: float) -> list[Effect]:
        job = self._job
        if job.errors.may_be_garbage(note):
            return []
        if isinstance(note, Incident) and not job.failures.record_incident(note):
            return []
        match note:
            case DeviceNotice():
                return [record_failure(job, note)]
            case Hung(hang):
                return [journal_entries.hang_entry(hang, job.step_in_flight())]
            case ProbeChanged(node, probe, state, reason):
                return [ProbeEntry(node=node, probe=probe, state=state, reason=reason)]
            case SignsDropped():
                return [SignsDroppedEntry(node=note.node, count=note.count)]
            case FaultFired():
                job.errors.record_other_cause(job.step_in_flight())
                return [journal_entries.fault_entry(note)]
            case ForkServerLost():
                return [journal_entries.fork_server_entry(note)]
            case ForkServerReady():
                return [ForkServerReadyEntry(node=note.node)]
            case UserCodeSlow():
                # This worker cannot stop until its code returns, nor can ranks that await it.
                job.quiescence.extend(now, job.quiescence.timeout_seconds)
                return job.slow_user_code.record(note)
            case StorageChecked():
                job.storage.record(note, now)
                return []
            case ProfileProgress():
                self.profiles.record(note, now)
                return [journal_entries.profile_entry(note)]
            case Finalized():
                return job.saves.record_complete(note) + self._saves.serve()
            case SaveFailed():
                return self._saves.record_failed(note, now)
            case CheckpointRefused():
                return job.refuse_checkpoint(note, now)
            case UpdateChecked():
                return job.updates.record_check(note)
            case Anomaly():
                return job.record_anomaly(note, now)
            case PhaseDone() if note.generation == job.generation:
                return job.record_phase(note)
            case ConnectionLost() if note.generation == job.generation:
                record_lost_connection(job, note, now)
                return [ConnectionLostEntry(member=str(note.member), detail=note.detail)]
            case _ if isinstance(note, JobReport):
                return job.record_report(note, now)
            case _:
                # A late report of an earlier generation.
                return []
