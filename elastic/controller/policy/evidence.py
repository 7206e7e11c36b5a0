"""Finds the first real error of a plan.

One failure causes others: a rank runs out of memory, its peers lose their connections, and NCCL's
watchdog aborts them. Their reports arrive in any order, so the kind of error decides before its
time does, and a plan is judged only once all its ranks have stopped.

A rank that is stuck outside a collective while it loads a snapshot looks like a slow load, so each
such attempt lasts health.progress_initial_seconds.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import replace

from everstep.elastic.controller.base.errors import (
    OF_SOFTWARE,
    is_victim,
    kind_of,
    may_be_software,
    without_numbers,
)
from everstep.elastic.controller.base.events import Effect
from everstep.elastic.controller.policy.history import FEW_STEPS, OUTAGES
from everstep.elastic.controller.state.job import Job
from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.elastic.protocol.attempts import Attempt, Error, ErrorKind
from everstep.elastic.protocol.bans import Subject
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.training import ScriptErrorEntry
from everstep.elastic.protocol.messages import (
    Anomaly,
    CheckpointRefused,
    ConnectionLost,
    Failed,
    GuestsRefused,
    RecoveryPhase,
    ScriptRaised,
    SnapshotInterval,
)
from everstep.health.error_causes import OF_PEER_MEMORY, OF_TIMEOUT, ErrorCause, cause_in
from everstep.health.events import DeviceId, FaultKind
from everstep.health.heartbeat import DEFAULT_TIMEOUT_SECONDS

MAX_SUSPECTS: Final = 256
"""An error on more GPUs than this points to none of them."""

_PRECEDENCE: Final = (
    OF_SOFTWARE,
    (ErrorKind.EXCEPTION, ErrorKind.STORAGE, ErrorKind.RESULT),
    (ErrorKind.KILL, ErrorKind.NODE, ErrorKind.HANDLED),
    (ErrorKind.IN_PLACE,),
    (ErrorKind.CRASH,),
    (ErrorKind.HANG,),
    (ErrorKind.CONNECTION,),
)
"""The errors of each row can cause those of the later rows on other ranks."""
_ROW: Final = {kind: row for row, kinds in enumerate(_PRECEDENCE) for kind in kinds}
_OF_LOADS: Final = (
    *OF_SOFTWARE,
    *(ErrorKind.EXCEPTION, ErrorKind.CRASH),
    *(ErrorKind.HANG, ErrorKind.CONNECTION),
)
"""The errors that the contents of a snapshot can cause."""


def outage_in(cause: ErrorCause, *, has_run: bool) -> ErrorKind | None:
    """Return whether a cause points to the network or to storage, or None for neither.

    At the job's start, a missing file or an unspecific OSError is a typo. Once the job `has_run`, a
    mount may have vanished.
    """
    if cause.is_of_network:
        return ErrorKind.CONNECTION
    if cause is ErrorCause.STORAGE or (has_run and cause is ErrorCause.MISSING_FILE):
        return ErrorKind.STORAGE
    return None


class FailureEvidence:
    """What has gone wrong under the latest plan of `job`. `earlier` returns the failed plans."""

    def __init__(self, job: Job, earlier: Callable[[], Sequence[Attempt]]) -> None:
        self._job = job
        self._earlier = earlier
        self._journaled: set[tuple[int, str]] = set()
        self.why_hooks: str | None = None
        """What the script would get wrong without hooks, or None until a rank has said."""
        self.begin()

    def begin(self) -> None:
        """Start over, because a new plan was published."""
        self.first: Error | None = None
        self._devices: defaultdict[ErrorKind, set[DeviceId]] = defaultdict(set)
        self._crashed: defaultdict[str, set[DeviceId]] = defaultdict(set)
        self._fault_step: int | None = None
        self._has_aborted = False
        self._overtaken: Failed | None = None
        """The failure whose victims were reported before it."""
        self._timeout = 0.0

    def recall(self, journaled: Journaled) -> None:
        """Restore which exceptions the journal already has since the job's latest start."""
        for entry in journaled.of(ScriptErrorEntry):
            self._journaled.add((entry.step, without_numbers(entry.error)))

    @property
    def is_in_place(self) -> bool:
        """Whether the plan uses kept processes, and has yet to commit a step."""
        plan = self._job.plan
        return plan is not None and plan.is_in_place and not self._job.has_trained

    @property
    def _is_stopping(self) -> bool:
        return self._job.generation not in self._job.plans

    def add(self, error: Error) -> None:
        """Record an error."""
        ends_plan = error.kind is ErrorKind.CONNECTION and not self._job.stops_at_once
        if ends_plan and (timeout := self._timeout_for_storage(error.text)):
            self._timeout = timeout
            text = f"a collective timed out while ranks waited for storage: {error.text}"
            error = Error(ErrorKind.STORAGE, text, error.at, error.member)
        is_symptom = _ROW[error.kind] > _ROW[ErrorKind.KILL]
        # Reports of commits may arrive after that of the fault.
        fault_step = self._fault_step
        if is_symptom and fault_step is not None and self._job.step_in_flight() <= fault_step + 2:
            error = replace(error, kind=ErrorKind.KILL)
        elif self.is_in_place and (is_symptom or error.kind in OF_SOFTWARE or error.is_bug):
            error = replace(error, kind=ErrorKind.IN_PLACE)
        self._devices[error.kind].update(error.devices)
        # NCCL's watchdog aborts the peers of any rank that dies.
        if error.kind is ErrorKind.CRASH and "SIGABRT" not in error.text:
            self._crashed[without_numbers(error.text)].update(error.devices)
        if self.first is None or _order(error) < _order(self.first):
            self.first = error
            if self._is_in_load(error):
                # Code that trips over an unfit snapshot may work well with the next one.
                self.first = replace(error, is_in_load=True, bug_in=None)

    def _timeout_for_storage(self, text: str) -> float:
        """Return the timeout that a collective has exceeded while ranks awaited storage, or 0."""
        found = OF_TIMEOUT.search(text)
        if not found or not self._job.storage.held_among(self._job.placed):
            return 0.0
        return int(found[found.lastindex]) / 1000 if found.lastindex else DEFAULT_TIMEOUT_SECONDS

    def take_timeout(self) -> float:
        """Return, once, the seconds after which a collective gave up waiting for storage, or 0."""
        timeout = self._timeout
        self._timeout = 0.0
        return timeout

    def _is_in_load(self, error: Error) -> bool:
        """Return whether the ranks' progress shows that loading a snapshot has led to `error`."""
        job = self._job
        plan = job.plan
        if plan is None or plan.megatron.restore is None:
            return False
        if job.has_trained or error.kind not in _OF_LOADS or error.member in plan.guest_members:
            return False
        if error.bug_in not in (None, Subject.SNAPSHOTS):
            return False
        if error.is_bug and Subject.SNAPSHOTS in plan.megatron.banned_features:
            # These ranks take no snapshots, so it is in what they restore before the first step.
            return True
        building = job.adoption.awaited_in(RecoveryPhase.REBUILD)
        unloaded = job.adoption.awaited_in(RecoveryPhase.RESHARD)
        if error.kind is ErrorKind.CRASH and plan.megatron.restore.generation in job.plans:
            # The ranks complete and verify the state after they have built their data loaders,
            # which has worked before in this launch.
            unloaded = job.adoption.awaited_in(RecoveryPhase.RESUME)
        if error.member is not None and error.kind not in OUTAGES:
            return error.member in unloaded and error.member not in building
        # A rank also waits in its load for one that is stuck in building the model.
        return building <= plan.guest_members and not unloaded <= plan.guest_members

    def error(self) -> Error | None:
        """Return the first real error, with all GPUs that had its kind."""
        if self.first is None:
            return None
        devices = self._devices[self.first.kind]
        suspects = sorted(devices) if len(devices) <= MAX_SUSPECTS else []
        crashes = len(self._crashed[without_numbers(self.first.text)])
        return replace(self.first, devices=tuple(suspects), same_crashes=crashes)

    # Reports.

    def record_failure(self, failed: Failed) -> None:
        """Record the failure of a worker that the plan needs."""
        failure = failed.failure
        kind = kind_of(failed)
        if is_victim(failed):
            # After the order to stop, everstep's own kills and aborts cause that too.
            if not self._is_stopping:
                self.add(Error(ErrorKind.CONNECTION, failure.crash, failure.at, failed.member))
            return
        if self._has_only_victims_near(failure.device):
            self._overtaken = failed
        if self._follows_abort(failed):
            return
        # A worker that was killed for not stopping did not cause the stop.
        is_late = kind is None and may_be_software(failed) and self._is_stopping
        is_of_nccl = False
        if not may_be_software(failed):
            kind = ErrorKind.NODE if failure.kind is FaultKind.NODE_LOST else ErrorKind.KILL
        elif kind is ErrorKind.CRASH:
            cause = cause_in(failure.crash)
            is_of_nccl = cause is ErrorCause.NCCL
            kind = outage_in(cause, has_run=False) or kind
        text = failure.crash or failure.evidence
        devices = (failure.device,)
        error = Error(kind or ErrorKind.HANG, text, failure.at, failed.member, devices)
        self.add(replace(error, is_late=is_late, is_of_nccl=is_of_nccl))

    def _has_only_victims_near(self, device: DeviceId) -> bool:
        """Return whether the best evidence so far is error 226 in this GPU's NVLink domain."""
        first = self.first
        if first is None or first.member is None or not OF_PEER_MEMORY.search(first.text):
            return False
        nodes = {device.node, first.member.device.node}
        agents = map(self._job.members.agents.get, nodes)
        fabrics = {agent.fabric if agent else "" for agent in agents}
        return len(nodes) == 1 or (len(fabrics) == 1 and all(fabrics))

    def record_exception(self, raised: ScriptRaised, now: float, *, has_run: bool) -> list[Effect]:
        """Record a rank's exception. The journal gets each error once, with its traceback."""
        job = self._job
        member = raised.member
        if raised.generation == job.planned:
            cause = raised.cause or cause_in(raised.error)
            kind = outage_in(cause, has_run=has_run) or ErrorKind.EXCEPTION
            # A command without hooks also exits with an error of its own when a peer dies.
            is_late = self._is_stopping or job.shape.megatron.only_restarts
            devices = (member.device,) if raised.bug_in is None else ()
            error = Error(kind, raised.error, now, member, devices, raised.step, is_late)
            error = replace(error, bug_in=raised.bug_in, why_hooks=raised.why_hooks)
            is_refusal = cause is ErrorCause.REFUSAL
            self.add(replace(error, is_refusal=is_refusal, is_in_read=raised.is_in_read))
            if raised.why_hooks or raised.has_seen_load_flags:
                self.record_corrections(raised.why_hooks)
        key = raised.step, without_numbers(raised.error)
        if key in self._journaled:
            return []
        self._journaled.add(key)
        entry = ScriptErrorEntry(
            step=raised.step,
            generation=raised.generation,
            member=str(member),
            error=raised.error,
            traceback=raised.traceback,
            is_everstep_bug=raised.bug_in is not None,
        )
        return [entry]

    def record_corrections(self, why_hooks: str | None) -> None:
        """Record what a rank has had to correct in the script's flags, if it says."""
        if why_hooks is not None:
            self.why_hooks = self.why_hooks or why_hooks

    def record_lost_connection(self, lost: ConnectionLost, now: float) -> None:
        """Record an error of NCCL or gloo, which points to neither end of the connection."""
        is_of_nccl = lost.cause is ErrorCause.NCCL
        self.add(Error(ErrorKind.CONNECTION, lost.detail, now, lost.member, is_of_nccl=is_of_nccl))

    def record_other_cause(self, step: int) -> None:
        """Record an injected fault, which explains the crashes and hangs of the next steps."""
        self._fault_step = step
        if self.first is not None:
            self.add(self.first)

    def record_abort(self) -> None:
        """Record that the ranks were told to abort in place.

        One that has not heard of that yet may receive garbage, so what it finds alone is no error.
        """
        self._has_aborted = True

    # What does not count.

    def _follows_abort(self, failed: Failed) -> bool:
        if failed == self._overtaken:
            return False
        return self._has_aborted and kind_of(failed) not in (None, ErrorKind.HANG)

    def may_be_garbage(self, report: object) -> bool:
        """Return whether a rank may have made this report only because another rank aborted."""
        if not self._has_aborted:
            return False
        if isinstance(report, Anomaly):
            # No vote of the full replicas precedes these two.
            plan = self._job.plans.get(report.generation)
            is_guests = plan is not None and report.member in plan.guest_members
            return is_guests or report.kind is AnomalyKind.WEIGHTS
        if isinstance(report, SnapshotInterval):
            return bool(report.why_none)
        return isinstance(report, CheckpointRefused | GuestsRefused | ScriptRaised)

    def is_excused(self, failed: Failed, generation: int, step: int) -> bool:
        """Return whether a failure causes no quarantine, because it is for the table to judge."""
        if not may_be_software(failed) or not generation:
            return False
        if kind_of(failed) in OF_SOFTWARE or is_victim(failed) or self._follows_abort(failed):
            return True
        if self._timeout_for_storage(failed.failure.crash or ""):
            return True
        plan = self._job.plans.get(generation)
        if plan is None or step <= plan.resume_step:
            return True
        return any(
            attempt.generation < generation and abs(attempt.step - step) <= FEW_STEPS
            for attempt in self._earlier()
        )


def _order(error: Error) -> tuple[bool, int, bool, float]:
    # In a recovery in place or after an injected fault, victims have their culprit's kind.
    is_of_victim = error.kind is not ErrorKind.CONNECTION and OF_PEER_MEMORY.search(error.text)
    is_of_network = error.kind is ErrorKind.IN_PLACE and cause_in(error.text).is_of_network
    return error.is_late, _ROW[error.kind], bool(is_of_victim or is_of_network), error.at
