"""The classification of signals about worker processes as failure events. This module is pure."""

from __future__ import annotations

import signal as signals
from dataclasses import dataclass, field, replace

from everstep.health.events import DeviceId, FailureEvent, FaultKind, Scope, Severity
from everstep.health.formatting import duration
from everstep.health.heartbeat import Activity
from everstep.health.policy import Deadline

CRASH_SIGNALS = (signals.SIGABRT, signals.SIGSEGV, signals.SIGBUS, signals.SIGFPE, signals.SIGILL)
"""The signals that a process brings on itself."""
COMPUTATION = (
    Activity.COMPUTING,
    Activity.GRADIENT_SYNC,
    Activity.VOTE,
    Activity.OPTIMIZER,
    Activity.VALIDATION,
)
"""The activities in which slow storage does not explain a hang."""


@dataclass(frozen=True, slots=True)
class ProcessExited:
    """The signal that a worker process ended without being asked to."""

    device: DeviceId
    incarnation: int
    status: int
    """The exit code, or the negated number of the signal that killed the process."""
    last_words: str
    """The last line of the worker's log, or empty if there is none."""
    raised: str = ""
    """The exception that ended the worker, from its error file or, after an abort, its log."""
    log: tuple[str, ...] = field(default=(), compare=False)
    """The log lines that show where the worker failed."""
    cause: str = ""
    """What the agent has found on the host that explains `status`."""


@dataclass(frozen=True, slots=True)
class Fenced:
    """The signal that a worker was killed because of its behavior or a fault of its device.

    The fields have the same meaning as in `FailureEvent`.
    """

    device: DeviceId
    incarnation: int
    kind: FaultKind
    evidence: str
    scope: Scope = Scope.PROCESS
    signals: tuple[str, ...] = ()
    same_as: tuple[str, ...] = ()
    first_gpu: DeviceId | None = None


@dataclass(frozen=True, slots=True)
class NotReady:
    """The signal that a worker has sent no heartbeat in the `waited_seconds` since its start."""

    device: DeviceId
    incarnation: int
    waited_seconds: float


@dataclass(frozen=True, slots=True)
class HeartbeatLost:
    """The signal that a worker's heartbeats stopped, with its last `activity` and `step`."""

    device: DeviceId
    incarnation: int
    silent_seconds: float
    limit_seconds: float
    activity: Activity
    step: int


@dataclass(frozen=True, slots=True)
class Stopped:
    """The signal that SIGSTOP or a debugger has stopped a worker process for too long."""

    device: DeviceId
    incarnation: int
    stopped_seconds: float
    silent_seconds: float


@dataclass(frozen=True, slots=True)
class NoProgress:
    """The signal that a live worker has exceeded an activity's deadline without waiting for others.

    `own_seconds` is the time spent in the activity, excluding waits (see `health.heartbeat`).
    """

    device: DeviceId
    incarnation: int
    activity: Activity
    step: int
    own_seconds: float
    deadline: Deadline


@dataclass(frozen=True, slots=True)
class NodeGone:
    """The signal that a worker was lost together with its node's agent."""

    device: DeviceId
    incarnation: int
    evidence: str


Signal = ProcessExited | Fenced | NotReady | HeartbeatLost | Stopped | NoProgress | NodeGone


def classify(signal: Signal, *, device_healthy: bool, now: float) -> FailureEvent:
    """Return the failure event for `signal`, with `now` as its time.

    `device_healthy` means that no probe reports a problem with the device, so only the process
    failed.
    """
    kind, evidence = _kind_and_evidence(signal)
    failure = FailureEvent(
        id=f"{signal.device}#{signal.incarnation}",
        device=signal.device,
        incarnation=signal.incarnation,
        kind=kind,
        severity=Severity.TRANSIENT if device_healthy else Severity.FATAL,
        at=now,
        evidence=evidence,
    )
    if isinstance(signal, ProcessExited):
        is_crash = signal.status > 0 or -signal.status in CRASH_SIGNALS
        how = describe_exit(signal.status) if is_crash else ""
        return replace(failure, crash=signal.raised or how)
    if isinstance(signal, NoProgress) and signal.activity in COMPUTATION:
        return replace(failure, crash=evidence)
    if not isinstance(signal, Fenced):
        return failure
    return replace(
        failure,
        scope=signal.scope,
        signals=signal.signals,
        same_as=signal.same_as,
        first_gpu=signal.first_gpu,
    )


def _kind_and_evidence(signal: Signal) -> tuple[FaultKind, str]:
    match signal:
        case ProcessExited():
            evidence = describe_exit(signal.status)
            if signal.cause:
                evidence += f"; {signal.cause}"
            if signal.raised:
                evidence += f"; it raised {signal.raised}"
            elif signal.last_words:
                evidence += f"; its log ends: {signal.last_words}"
            return FaultKind.PROCESS_EXIT, evidence
        case Fenced(kind=kind, evidence=evidence):
            return kind, evidence
        case NotReady():
            return (
                FaultKind.HANG,
                f"no first heartbeat {duration(signal.waited_seconds)} after start",
            )
        case HeartbeatLost():
            return (
                FaultKind.HEARTBEAT_LOST,
                f"no heartbeat for {duration(signal.silent_seconds)} (limit "
                f"{duration(signal.limit_seconds)}); the last one reported {signal.activity}",
            )
        case Stopped():
            return (
                FaultKind.HANG,
                f"stopped (state T) for {duration(signal.stopped_seconds)}, no heartbeat for "
                f"{duration(signal.silent_seconds)}",
            )
        case NodeGone():
            return FaultKind.NODE_LOST, signal.evidence
        case NoProgress():
            return (
                FaultKind.HANG,
                f"{signal.activity} took {duration(signal.own_seconds)} "
                "without waiting for other ranks, over the deadline of "
                f"{duration(signal.deadline.seconds)} ({signal.deadline.basis})",
            )


def describe_exit(status: int) -> str:
    """Describe how a process ended. `status` is its exit code, or a negated signal number."""
    if status >= 0:
        return f"process exited with code {status}"
    try:
        name = signals.Signals(-status).name
    except ValueError:
        name = f"signal {-status}"
    return f"process killed by {name}"
