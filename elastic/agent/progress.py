"""The progress of a node's workers, which the agent collects between two writes to the store.

Each `NodeProgress` overwrites the previous one in the store. It therefore includes a status for
each worker, which summarizes all earlier reports for a controller that missed them. While the node
is stalled, every write includes the stall. The start and the end of a stall each cause a write.
"""

from __future__ import annotations

from typing import TypeAlias

from msgspec.structs import replace

from everstep.elastic.agent.thinning import thinned
from everstep.elastic.protocol.messages import (
    Anomaly,
    CheckpointRefused,
    CommandWatched,
    ConnectionLost,
    FaultFired,
    Finalized,
    GuestsRefused,
    InPlaceFailed,
    NodeNotice,
    NodeProgress,
    OwnFilesObserved,
    PhaseDone,
    RankStarted,
    RecoveryChecked,
    RecoveryPhase,
    SaveReport,
    ScriptEnded,
    ScriptRaised,
    ScriptReport,
    StepDone,
    StepTrained,
    UserCodeSlow,
    WorkerStatus,
)
from everstep.elastic.protocol.profiles import ProfileProgress
from everstep.elastic.protocol.proofs import ProofsFound
from everstep.elastic.protocol.topology import Member
from everstep.health.liveness import Stalled
from everstep.health.throttle_reasons import ThrottleReasons

WorkerReport: TypeAlias = (
    PhaseDone
    | ConnectionLost
    | StepDone
    | FaultFired
    | SaveReport
    | Anomaly
    | UserCodeSlow
    | ProfileProgress
    | ScriptReport
)
"""A worker's message that the controller or the journal needs."""


class PendingProgress:
    """The progress reports that an agent has collected since it last wrote them to the store."""

    def __init__(self, node: int) -> None:
        self._node = node
        self.throttle_reasons = ThrottleReasons()
        self._reports: list[WorkerReport | NodeNotice] = []
        self._statuses: dict[Member, WorkerStatus] = {}
        self._stall: Stalled | None = None
        self._stall_is_reported = True

    @property
    def committed(self) -> int:
        """The last step that any of the workers committed, or -1."""
        return max((status.committed for status in self._statuses.values()), default=-1)

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to report."""
        return not self._reports and self._stall_is_reported

    def add_report(self, member: Member, report: WorkerReport) -> None:
        """Add a worker's report, and update the worker's status."""
        self._reports.append(report)
        known = self._statuses.get(member, fresh_status(member))
        self._statuses[member] = updated_status(known, report)

    def add_notice(self, notice: NodeNotice) -> None:
        """Queue a report that comes from the agent itself and not from a worker."""
        self._reports.append(notice)

    def remove_worker(self, member: Member) -> None:
        """Drop the status of a worker that ended."""
        self._statuses.pop(member, None)

    def record_stall(self, stall: Stalled | None) -> bool:
        """Record whether the node's workers are all stuck, and return whether to report now."""
        if (stall and stall.gist) != (self._stall and self._stall.gist):
            self._stall_is_reported = False
        self._stall = stall
        return not self._stall_is_reported

    def flush(self, *, thins: bool = True) -> NodeProgress | None:
        """Remove and return all pending reports as one message, or None if there are none."""
        if self.is_empty:
            return None
        reports = tuple(self._reports)
        statuses = tuple(self._statuses.values())
        if thins:
            reports = thinned(reports)
            statuses = thinned(statuses)
        self._reports = []
        self._stall_is_reported = True
        return NodeProgress(
            self._node, reports, statuses, self._stall, self.throttle_reasons.by_device()
        )


def fresh_status(member: Member) -> WorkerStatus:
    """Return the status of a worker that has not sent a report yet."""
    return WorkerStatus(member, 0, (), False, -1)


def updated_status(status: WorkerStatus, report: WorkerReport) -> WorkerStatus:
    """Return a worker's status after one more report."""
    match report:
        case PhaseDone():
            phases = (*_phases(status, report.generation), report.phase)
            return replace(status, generation=report.generation, phases=phases, broken=False)
        case ConnectionLost():
            phases = _phases(status, report.generation)
            return replace(status, generation=report.generation, phases=phases, broken=True)
        case StepDone():
            status = replace(status, committed=report.step, committed_in=report.generation)
            status = replace(status, memory=report.memory) if report.memory else status
            return replace(status, finalized=report.finalized) if report.finalized else status
        case StepTrained():
            return replace(status, trained=report)
        case CheckpointRefused():
            return replace(status, refused=report)
        case ScriptEnded() | ScriptRaised():
            return replace(status, script=report)
        case CommandWatched():
            return replace(status, watched=report)
        case OwnFilesObserved():
            return replace(status, own_files=report)
        case ProofsFound():
            return replace(status, proofs=report)
        case GuestsRefused():
            return replace(status, guests_refused=report)
        case RecoveryChecked():
            return replace(status, checked=report)
        case InPlaceFailed():
            return replace(status, in_place_failed=report)
        case Finalized():
            return replace(status, finalized=report)
        case Anomaly(needs_controller=True):
            return replace(status, anomaly=report)
        case _:
            return status


def is_awaited(report: WorkerReport) -> bool:
    """Return whether a worker's report must go to the store at once instead of in a batch.

    The step reports of the first and the last rank are urgent, because the step log uses them for
    all ranks (`elastic.run_files.steps`). The other ranks' step reports reach the controller at the
    latest when it next stops the workers, and may be missing for a worker that died.
    """
    if isinstance(report, StepDone):
        return report.awaited
    return not isinstance(report, UserCodeSlow | RankStarted)


def _phases(status: WorkerStatus, generation: int) -> tuple[RecoveryPhase, ...]:
    return status.phases if status.generation == generation else ()
