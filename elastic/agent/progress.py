"""What an agent reports of its workers' progress, collected between two reports.

Pure. Each report of a node replaces the one before it in the store, so it also holds a status of
each worker, which sums up all earlier reports for a controller that did not read them. A stall of
the node is part of every report while it lasts, and a reason to report when it begins and when it
ends.
"""

from __future__ import annotations

from typing import TypeAlias

from msgspec.structs import replace

from everstep.elastic.protocol.messages import (
    Anomaly,
    CheckpointRefused,
    ConnectionLost,
    FaultFired,
    Finalized,
    GuestsRefused,
    NodeNotice,
    NodeProgress,
    PhaseDone,
    RecoveryPhase,
    SaveReport,
    ScriptEnded,
    ScriptRaised,
    ScriptReport,
    ShardWritten,
    StepDone,
    UserCodeSlow,
    WorkerStatus,
)
from everstep.elastic.protocol.profiles import ProfileProgress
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
    """What `node` has to report since its last NodeProgress."""

    def __init__(self, node: int) -> None:
        self._node = node
        self.throttle_reasons = ThrottleReasons()
        self._reports: list[WorkerReport | NodeNotice] = []
        self._statuses: dict[Member, WorkerStatus] = {}
        self._stall: Stalled | None = None
        self._stall_is_reported = True

    @property
    def committed(self) -> int:
        """The last step that one of the workers committed; -1 if none did."""
        return max((status.committed for status in self._statuses.values()), default=-1)

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to report."""
        return not self._reports and self._stall_is_reported

    def add_report(self, member: Member, report: WorkerReport) -> None:
        """Add a message of a worker."""
        self._reports.append(report)
        known = self._statuses.get(member, fresh_status(member))
        self._statuses[member] = updated_status(known, report)

    def add_notice(self, notice: NodeNotice) -> None:
        """Add what no worker reports."""
        self._reports.append(notice)

    def remove_worker(self, member: Member) -> None:
        """Drop the status of a worker that ended."""
        self._statuses.pop(member, None)

    def record_stall(self, stall: Stalled | None) -> bool:
        """Record whether the node is stalled; returns whether that is to be reported at once."""
        if _generation(stall) != _generation(self._stall):
            self._stall_is_reported = False
        self._stall = stall
        return not self._stall_is_reported

    def flush(self) -> NodeProgress | None:
        """Everything that was not reported yet, as one report; None if there is nothing."""
        if self.is_empty:
            return None
        reports, self._reports, self._stall_is_reported = tuple(self._reports), [], True
        statuses = tuple(self._statuses.values())
        return NodeProgress(
            self._node, reports, statuses, self._stall, self.throttle_reasons.by_device()
        )


def _generation(stall: Stalled | None) -> int:
    return stall.generation if stall is not None else 0


def fresh_status(member: Member) -> WorkerStatus:
    """The status of a worker that sent no report yet."""
    return WorkerStatus(member, 0, (), False, -1)


def updated_status(status: WorkerStatus, report: WorkerReport) -> WorkerStatus:
    """The status after one more report of the worker."""
    match report:
        case PhaseDone():
            phases = (*_phases(status, report.generation), report.phase)
            return replace(status, generation=report.generation, phases=phases, broken=False)
        case ConnectionLost():
            phases = _phases(status, report.generation)
            return replace(status, generation=report.generation, phases=phases, broken=True)
        case StepDone():
            status = replace(status, committed=report.step, committed_in=report.generation)
            return replace(status, finalized=report.finalized) if report.finalized else status
        case ShardWritten(tier=tier):
            others = (each for each in status.written if each.tier is not tier)
            return replace(status, written=(*others, report))
        case CheckpointRefused():
            return replace(status, refused=report)
        case ScriptEnded() | ScriptRaised():
            return replace(status, script=report)
        case GuestsRefused():
            return replace(status, guests_refused=report)
        case Finalized():
            return replace(status, finalized=report)
        case Anomaly(needs_controller=True):
            return replace(status, anomaly=report)
        case _:
            return status


def is_awaited(report: WorkerReport) -> bool:
    """Whether the report is to be written at once, and not together with later ones.

    A worker marks a step as awaited if it is the first or the last rank, whose reports stand for
    all (see `elastic.run_files.steps`), if the step is the job's last, or if its weights were
    digested. A controller reads what others committed in the reports that come with the answers to
    its next announcement; of a worker that died, these steps may be missing.
    """
    return report.awaited if isinstance(report, StepDone) else not isinstance(report, UserCodeSlow)


def _phases(status: WorkerStatus, generation: int) -> tuple[RecoveryPhase, ...]:
    return status.phases if status.generation == generation else ()
