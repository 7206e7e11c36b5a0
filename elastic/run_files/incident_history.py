"""Derives a run's incidents from its journal, without I/O.

One fault leaves many entries: a probe reports an XID, the rank dies, and its peers raise errors.
Whatever stops the same plan is therefore one incident, which its most telling entry names. If the
next plan fails in the same way, the incident continues. The workers that try a GPU which an
incident has taken belong to it too, until the GPU has returned.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from everstep.elastic.controller.base.errors import without_numbers
from everstep.elastic.planning.protection import has_hooks
from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.elastic.protocol.attempts import ErrorKind
from everstep.elastic.protocol.journal.checkpoints import (
    CheckpointEntry,
    CheckpointGivenUpEntry,
    CheckpointUnreadableEntry,
)
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import (
    AttemptFailedEntry,
    FailureEntry,
    HangEntry,
    RetryEntry,
    StalledEntry,
)
from everstep.elastic.protocol.journal.job import (
    FinishEntry,
    RestartEntry,
    StartEntry,
    StillRunningEntry,
    TookOverEntry,
    WorkersReadyEntry,
)
from everstep.elastic.protocol.journal.recovery import (
    PhaseDoneEntry,
    PlanEntry,
    ResumedEntry,
    RunningEntry,
    TakenBackEntry,
    WaitingForDevicesEntry,
)
from everstep.elastic.protocol.journal.training import AnomalyEntry, ScriptErrorEntry
from everstep.elastic.protocol.plan import Action
from everstep.elastic.run_files.incident import CORRECTED, KILLED, SAVE, Incident
from everstep.elastic.run_files.kills import Launch
from everstep.health.error_causes import OF_PEER_MEMORY
from everstep.health.events import FaultKind, Severity
from everstep.health.formatting import gist, step_name
from everstep.health.signals import may_be_from_neighbor

Sign = (
    FailureEntry
    | HangEntry
    | StalledEntry
    | ScriptErrorEntry
    | AttemptFailedEntry
    | CheckpointUnreadableEntry
    | CheckpointGivenUpEntry
)
"""The journal entries that say that something went wrong."""
KEPT: Final = 64
TOGETHER_SECONDS: Final = 10.0
"""The time within which like warnings, as of all GPUs behind a switch, are one incident."""
RETURN_SECONDS: Final = 60.0
"""The time for which an idle worker must last before its GPU counts as returned."""
OF_PROCESSES: Final = (FaultKind.PROCESS_EXIT, FaultKind.HEARTBEAT_LOST, FaultKind.HANG)
"""The kinds of failure that do not prove a fault of the hardware."""
WAITED: Final = "had to wait for GPUs"
_RESPONSES: Final[dict[str, str]] = {
    Action.CONTINUE: "restarted on the same GPUs",
    Action.REDUCE_TP: "continued at reduced TP",
    Action.GROW_TP: "continued on more GPUs",
    Action.SWAP_SPARE: "moved the work to spare GPUs",
    Action.DROP_REPLICA: "continued with fewer replicas",
    Action.RESIZE: "continued at a new size",
    Action.RESTORE: "resumed from an earlier state",
}
_ENDINGS: Final = {
    "completed": "completed",
    "saved": "saved and exited",
    "interrupted": "was stopped",
}


class _Weight(IntEnum):
    """How much an entry says about an incident's cause. Of equal ones, the first counts."""

    SYMPTOM = 0
    EXCEPTION = 1
    PROCESS = 2
    FIRST_ERROR = 3
    """The controller has compared all ranks' errors."""
    HARDWARE = 4
    FATAL_HARDWARE = 5


@dataclass(slots=True)
class _Case:
    """An incident, with what is needed to assign further entries to it."""

    incident: Incident
    generation: int
    """The latest plan under which it happened."""
    weight: _Weight
    first_sign: str
    failure_ids: set[str] = field(default_factory=set)
    is_of_this_start: bool = True
    gpus: set[str] = field(default_factory=set)
    """The GPUs whose workers it has ended."""
    has_waited: bool = False
    """Whether the job has had too few GPUs for any plan."""


@dataclass(slots=True)
class _Outage:
    """A GPU whose worker `member` has failed, and the time at which another was ready, if any."""

    member: str
    host: str | None
    ready_at: float | None = None


@dataclass(slots=True)
class IncidentHistory:
    """The latest incidents of a run, or all of them with `keeps_all`."""

    sees_steps: bool = True
    keeps_all: bool = False
    hosts: dict[str, str] = field(default_factory=dict)
    """The host of each node."""
    launch: Launch = field(default_factory=Launch)
    _outages: dict[str, _Outage] = field(default_factory=dict)
    _cases: deque[_Case] = field(default_factory=lambda: deque(maxlen=KEPT))
    _older: list[Incident] = field(default_factory=list)
    _uuids: dict[str, dict[str, str]] = field(default_factory=dict)
    _generation: int = 0
    # When the ranks of each plan began to train, until they have committed a step.
    _began: dict[int, float] = field(default_factory=dict)

    @property
    def incidents(self) -> list[Incident]:
        """The incidents, oldest first."""
        return [*self._older, *(case.incident for case in self._cases)]

    def add(self, entry: JournalEntry) -> list[Incident]:
        """Add a journal entry, and return the incidents that it shows to be over."""
        if isinstance(entry, StillRunningEntry | FinishEntry | RestartEntry):
            for case in self._cases:
                case.incident.is_on_trial = False
        concluded = self._add(entry)
        self.launch.add(entry)
        return concluded

    def _add(self, entry: JournalEntry) -> list[Incident]:
        match entry:
            case StartEntry() | RestartEntry():
                cut_short = self._add_kill(entry) if isinstance(entry, RestartEntry) else []
                self.sees_steps = has_hooks(entry)
                for case in self._cases:
                    case.is_of_this_start = False
                return cut_short
            case WorkersReadyEntry():
                self._add_workers(entry)
            case TakenBackEntry() if kill := self._open_kill():
                self.launch.count_loss(kill, entry)
            case TookOverEntry() if not self._generation:
                # A new leader's output begins in the middle of the journal.
                self._generation = entry.generation
            case PlanEntry():
                self._add_plan(entry)
            case WaitingForDevicesEntry():
                for case in self._awaiting_response():
                    case.has_waited = True
                self._respond(WAITED)
            case RetryEntry():
                self._respond("kept trying")
            case PhaseDoneEntry(phase="resume"):
                self._began[self._generation] = entry.done_at
            case ResumedEntry() if self.sees_steps:
                return self._resume(entry)
            case RunningEntry() if not self.sees_steps:
                return self._resume(entry)
            case CheckpointEntry():
                for incident in (case.incident for case in self._cases):
                    if incident.kind == SAVE and not incident.response:
                        incident.response = f"later saved {step_name(entry.step)}"
            case FinishEntry():
                return self._respond(_ENDINGS.get(entry.outcome, "halted"))
            case _ if isinstance(entry, Sign):
                self._add_sign(entry)
        return []

    def alone(self, sign: Sign) -> Incident:
        """Return the incident as far as this one entry tells it."""
        found = self._read(sign)
        if found.device:
            found.host = found.host or self._host_of(found.device)
        if found.device and isinstance(sign, HangEntry):
            found.uuid = self._uuids.get(found.host or "", {}).get(found.device)
        if not self.sees_steps:
            found.step = None
        return found

    def add_corrected(self, error: AnomalyEntry, injected: Mapping[str, int]) -> None:
        """Add a wrong result that was computed again. `injected` has the GPUs' injected faults."""
        # A NaN spreads through its TP group, so often only the node is known.
        device = error.device or (f"node{error.node}" if isinstance(error.node, int) else None)
        what = "a NaN" if error.kind == AnomalyKind.NAN else "a wrong result"
        cause = f"{device} computed {what}"
        if error.device is None:
            cause = (
                f"a GPU{f' of {device}' if device else ''} computed {what}: {gist(error.reason)}"
            )
        host = self._host_of(device or "")
        suspects = (gpu for gpu in injected if device in (None, gpu, gpu.partition("/")[0]))
        found = Incident(
            at=error.diagnosed_at,
            kind=CORRECTED,
            cause=cause,
            step=error.step,
            device=device,
            host=host,
            uuid=self._uuids.get(host or "", {}).get(device or ""),
            stopped_training=False,
            response="computed the iteration again",
            fault=injected.get(next(suspects, "")),
        )
        self._append(_Case(found, error.generation, _Weight.PROCESS, cause))

    def _add_workers(self, entry: WorkersReadyEntry) -> None:
        if entry.host:
            self.hosts[f"node{entry.node}"] = entry.host
            self._uuids.setdefault(entry.host, {}).update(entry.gpus or {})
        for member in entry.ready if self._outages else ():
            outage = self._outages.get(member.partition("#")[0])
            # A late record of the agent may still list the worker that failed.
            if outage and outage.ready_at is None and outage.member != member:
                outage.ready_at = entry.at

    def _host_of(self, device: str) -> str | None:
        return self.hosts.get(device.partition("/")[0])

    def _read(self, sign: Sign) -> Incident:
        if isinstance(sign, FailureEntry):
            return _of_failure(sign)
        member = _member_of(sign)
        device = _device_of(member)
        at = sign.at
        program = "script" if self.sees_steps else "command"
        kind: str
        match sign:
            case HangEntry():
                kind = ErrorKind.HANG
                cause = f"training hung: {sign.reason}"
                device = next(iter(sign.devices), None)
            case StalledEntry():
                kind = ErrorKind.HANG
                cause = f"training hung: {sign.reason}"
            case ScriptErrorEntry():
                kind = ErrorKind.EXCEPTION
                culprit = "everstep itself" if sign.is_everstep_bug else f"the {program}"
                cause = f"{culprit} failed on {device}: {gist(sign.error)}"
            case AttemptFailedEntry():
                kind = sign.kind
                at = sign.detected_at
                verbs: dict[str, str] = {
                    ErrorKind.HANG: "hung",
                    ErrorKind.CONNECTION: "lost a connection",
                }
                verb = verbs.get(kind, "failed")
                on_device = f" on {device}" if device else ""
                cause = f"the {program} {verb}{on_device}: {gist(sign.error)}"
            case CheckpointUnreadableEntry():
                kind = ErrorKind.STORAGE
                cause = f"{device} cannot read the checkpoint: {gist(sign.reason)}"
            case CheckpointGivenUpEntry():
                kind = SAVE
                cause = f"the checkpoint was not saved: {gist(sign.reason)}"
        return Incident(
            at=at,
            kind=kind,
            cause=cause,
            step=getattr(sign, "step", None),
            device=device,
            log_file=_log_of(member),
            stopped_training=kind != SAVE,
        )

    # What went wrong.

    def _add_sign(self, sign: Sign) -> None:
        found = self.alone(sign)
        generation = getattr(sign, "generation", self._generation)
        new = _Case(found, generation, _weight_of(sign), without_numbers(found.cause))
        if isinstance(sign, FailureEntry):
            new.failure_ids = {sign.id, *(sign.same_as or ())}
        cases = [case for case in reversed(self._cases) if case.is_of_this_start]
        if found.kind == SAVE and any(_has_stopped(case, generation) for case in cases):
            return  # The failure that interrupted the save is the incident.
        taker = self._taker_of(sign, found) if isinstance(sign, FailureEntry) else None
        if taker and not found.stopped_training:
            case = taker
            _add_aftermath(case, new)
        elif same := [case for case in cases if _is_same(case, new)]:
            case = same.pop()
            for other in (*same, new):
                _merge(case, other)
            for other in same:
                self._cases.remove(other)
        elif earlier := next((case for case in cases if _repeats(case, new, sign)), None):
            case = earlier
            self._continue(case, new)
        elif taker and taker.is_of_this_start and _has_not_advanced(taker.incident, found):
            case = taker
            self._continue(case, new)
        else:
            case = new
            self._append(case)
        if isinstance(sign, FailureEntry) and sign.member and sign.device:
            gpu = sign.member.partition("#")[0]
            case.gpus.add(gpu)
            self._outages[gpu] = _Outage(sign.member, found.host)
        if isinstance(sign, AttemptFailedEntry | HangEntry):
            others = (device for device in sign.devices if device != case.incident.device)
            case.incident.others |= {device: self._host_of(device) for device in others}

    def _append(self, case: _Case) -> None:
        if self.keeps_all and len(self._cases) == KEPT:
            self._older.append(self._cases[0].incident)
        self._cases.append(case)

    def _taker_of(self, failure: FailureEntry, found: Incident) -> _Case | None:
        """Return the case that has taken the GPU of a failure, unless the GPU has returned."""
        gpu = _device_of(failure.member) or failure.device
        outage = self._outages.get(gpu or "")
        # Another host may have the node's number by now.
        if outage is None or failure.device is None or outage.host != found.host:
            return None
        case = next((case for case in reversed(self._cases) if gpu in case.gpus), None)
        if case is None or outage.ready_at is None:
            return case
        is_on_trial = case.incident.is_open or failure.at < outage.ready_at + RETURN_SECONDS
        return case if failure.member and is_on_trial else None

    def _add_kill(self, restart: RestartEntry) -> list[Incident]:
        """Note it if the last launch was killed, and return the incidents that this cut short."""
        earlier = self._open_kill()
        found = self.launch.kill_before(restart, is_again=earlier is not None)
        if found is None:
            return []
        if not self.sees_steps:
            found.step = None
        cases = [it for it in self._cases if it.incident.is_open and it.incident is not earlier]
        for incident in (cut_short := [case.incident for case in cases]):
            incident.seconds = round(max(0.0, found.at - incident.at), 4)
            incident.is_cut_short = True
        case = _Case(found, self._generation, _Weight.PROCESS, found.cause)
        if earlier is None:
            self._append(case)
        else:
            self._continue(next(it for it in self._cases if it.incident is earlier), case)
        return cut_short

    def _open_kill(self) -> Incident | None:
        incidents = (case.incident for case in reversed(self._cases))
        return next((it for it in incidents if it.kind == KILLED and it.is_open), None)

    def _continue(self, case: _Case, new: _Case) -> None:
        """Count another occurrence of an incident, which makes it the newest."""
        incident = case.incident
        incident.times += 1
        incident.fault = incident.fault and new.incident.fault
        incident.seconds = None
        incident.is_on_trial = False
        incident.response = new.incident.response
        incident.failed_at = new.incident.failed_at or incident.failed_at
        case.generation = new.generation
        case.failure_ids = new.failure_ids
        self._cases.remove(case)
        self._cases.append(case)

    # What the job did about it.

    def _awaiting_response(self) -> list[_Case]:
        """Return the cases since which the job has not trained. A failed plan was no response."""
        cases = (it for it in self._cases if it.is_of_this_start and it.incident.stopped_training)
        return [
            it for it in cases if it.incident.seconds is None or it.generation == self._generation
        ]

    def _respond(self, response: str) -> list[Incident]:
        cases = self._awaiting_response()
        for case in cases:
            is_later = case.has_waited and response != WAITED
            case.incident.response = f"{WAITED}, and then {response}" if is_later else response
        return [case.incident for case in cases]

    def _add_plan(self, plan: PlanEntry) -> None:
        if plan.saves_first:
            # The job only saves and ends, and its end is the response.
            for case in self._cases:
                if _has_stopped(case, self._generation):
                    case.generation = plan.generation
        else:
            self._respond(_RESPONSES.get(plan.action, "halted"))
            for case in self._awaiting_response():
                incident = case.incident
                if incident.times > 1 and plan.action == Action.CONTINUE and not case.has_waited:
                    incident.response = "kept trying"
                if case.has_waited and plan.action == Action.GROW_TP:
                    # It has more GPUs only than a plan that never trained.
                    incident.response = f"{WAITED}, and then continued"
                if self.sees_steps and case.generation == self._generation:
                    incident.repeated_steps += _repeated_steps(incident, plan)
        self._generation = plan.generation

    def _resume(self, entry: ResumedEntry | RunningEntry) -> list[Incident]:
        began = self._began.pop(entry.generation, entry.at)
        earlier = (case.incident for case in self._cases if case.generation < entry.generation)
        concluded = [
            incident for incident in earlier if incident.is_open and not incident.is_on_trial
        ]
        for incident in concluded:
            incident.seconds = round(max(0.0, began - incident.at), 4)
            incident.has_seen_step = self.sees_steps
            incident.is_on_trial = not self.sees_steps
        return concluded


def _of_failure(failure: FailureEntry) -> Incident:
    stops = failure.placed and failure.member is not None and failure.generation > 0
    verb = "failed" if failure.member else "has a problem"
    found = Incident(
        at=failure.fault_at or failure.detected_at,
        kind=failure.kind,
        cause=f"{failure.device or 'the program'} {verb}: {gist(failure.evidence)}",
        step=max(failure.at_step, failure.worker_step or 0) if failure.generation else None,
        device=failure.device or _device_of(failure.member),
        host=failure.host or None,
        uuid=failure.gpu or None,
        log_file=_log_of(failure.member),
        # Python's markers under a line of code mean nothing without their indentation.
        log=tuple(line for line in failure.log or () if line.strip("~^ ")),
        stopped_training=stops,
        response="" if stops else "was not interrupted",
        failed_at=failure.at,
        fault=failure.fault,
    )
    if failure.kind == FaultKind.NODE_LOST and found.device:
        # Each of the node's workers has an entry, but none of their GPUs is to blame.
        found.device = found.device.partition("/")[0]
        found.uuid = None
        found.log_file = None
        found.cause = f"{found.device} was lost with all its GPUs: {gist(failure.evidence)}"
    return found


def _member_of(sign: Sign) -> str | None:
    if isinstance(sign, CheckpointGivenUpEntry):
        # The reason begins with the worker whose save failed, if there is one.
        named = re.match(r"node\d+/\d+#\d+", sign.reason)
        return named[0] if named else None
    return getattr(sign, "member", None)


def _device_of(member: str | None) -> str | None:
    return member.partition("#")[0] if member else None


def _log_of(member: str | None) -> str | None:
    return f"logs/{member.replace('/', '-').replace('#', '.')}.log" if member else None


def _weight_of(sign: Sign) -> _Weight:
    match sign:
        case FailureEntry() if may_be_from_neighbor(sign.signals or (), sign.severity):
            return _Weight.SYMPTOM
        case FailureEntry() if OF_PEER_MEMORY.search(sign.evidence):
            return _Weight.SYMPTOM
        case FailureEntry() if sign.kind not in OF_PROCESSES:
            return _Weight.FATAL_HARDWARE if sign.severity == Severity.FATAL else _Weight.HARDWARE
        case AttemptFailedEntry(kind=ErrorKind.CRASH | ErrorKind.HANG) | StalledEntry():
            return _Weight.SYMPTOM
        case AttemptFailedEntry() | CheckpointUnreadableEntry() | HangEntry(cause="kernel"):
            return _Weight.FIRST_ERROR
        case ScriptErrorEntry():
            return _Weight.EXCEPTION
    return _Weight.PROCESS


def _has_stopped(case: _Case, generation: int) -> bool:
    return case.incident.stopped_training and case.generation == generation


def _is_same(case: _Case, new: _Case) -> bool:
    """Return whether a new entry is about the same occurrence as `case`."""
    if case.failure_ids & new.failure_ids:
        return True
    old = case.incident
    found = new.incident
    if found.stopped_training and _has_stopped(case, new.generation):
        return True
    if not (old.stopped_training or found.stopped_training or found.kind == SAVE):
        return found.kind == old.kind and abs(found.at - old.at) < TOGETHER_SECONDS
    warning, stop = (new, case) if old.stopped_training else (case, new)
    if warning.weight is _Weight.SYMPTOM and _has_stopped(stop, warning.generation):
        # The driver logs XIDs for the neighbors of a rank that dies.
        return abs(found.at - old.at) < TOGETHER_SECONDS
    # A lost node has an entry for each of its workers, including the idle ones.
    is_of_node = found.kind == old.kind == FaultKind.NODE_LOST and found.device == old.device
    return is_of_node and case.generation == new.generation


def _repeats(case: _Case, new: _Case, sign: Sign) -> bool:
    """Return whether a new entry shows that the problem of `case` persists."""
    old = case.incident
    found = new.incident
    if isinstance(sign, CheckpointGivenUpEntry):
        return old.kind == SAVE and sign.failures > 1
    is_alike = new.first_sign in (case.first_sign, without_numbers(old.cause))
    is_in_same_place = found.device == old.device or not isinstance(sign, FailureEntry)
    is_stuck = found.step == old.step if found.step is not None else old.is_open
    both_stop = old.stopped_training and found.stopped_training
    return both_stop and is_alike and is_in_same_place and is_stuck


def _has_not_advanced(old: Incident, found: Incident) -> bool:
    return old.is_open and (found.step or 0) <= (old.step or 0)


def _add_aftermath(case: _Case, new: _Case) -> None:
    """Add a failure of a GPU that is already out. It matters only if it shows why."""
    case.failure_ids |= new.failure_ids
    is_of_cause = case.incident.is_open or new.incident.device == case.incident.device
    if is_of_cause and new.weight >= _Weight.HARDWARE and new.weight > case.weight:
        _merge(case, new)


def _merge(case: _Case, new: _Case) -> None:
    """Add what another entry says about the same occurrence."""
    old = case.incident
    found = new.incident
    case.failure_ids |= new.failure_ids
    case.gpus |= new.gpus
    old.failed_at = found.failed_at or old.failed_at
    if found.stopped_training and not old.stopped_training:
        old.stopped_training = True
        old.response = ""
        case.generation = new.generation
        old.at = found.at
        old.step = found.step
    old.others |= {it.device: it.host for it in (old, found) if it.device} | found.others
    is_elsewhere = found.device not in (None, old.device)
    # An injected fault explains its GPU's symptoms, but no real error of the hardware.
    if new.weight > case.weight and found.failed_at is not None:
        old.fault = found.fault
    elif not is_elsewhere and case.weight < _Weight.HARDWARE:
        old.fault = old.fault or found.fault
    if new.weight > case.weight:
        case.weight = new.weight
        old.kind = found.kind
        # The controller's verdict only classifies an error that is already described.
        if is_elsewhere or new.weight is not _Weight.FIRST_ERROR:
            old.cause = found.cause
        if is_elsewhere:
            old.device = found.device
            old.host = found.host
            old.uuid = found.uuid
            old.log_file = found.log_file
            old.log = found.log
    if not is_elsewhere:
        old.log_file = old.log_file or found.log_file
        old.log = old.log or found.log
    if old.step is None:
        old.step = found.step
    if old.times == 1 and found.stopped_training:
        old.at = min(old.at, found.at)
    old.others.pop(old.device or "", None)


def _repeated_steps(incident: Incident, plan: PlanEntry) -> int:
    """Count the steps from the plan's first one to the one that was interrupted."""
    known = plan.lost_steps + plan.redone
    if incident.step is None or not plan.redone:
        return known
    # The plan does not count the steps that were trained, but not yet committed.
    return max(known, incident.step + 1 - plan.resume_step)
