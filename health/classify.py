"""Signals -> failures.

Pure: a signal goes in, a FailureEvent comes out.
"""

from __future__ import annotations

import signal as signals
from dataclasses import dataclass, field, replace

from everstep.health.events import DeviceId, FailureEvent, FaultKind, Scope, Severity
from everstep.health.formatting import duration
from everstep.health.heartbeat import Activity
from everstep.health.policy import Deadline

RAISED = "; it raised "
"""In the evidence of a failure, before the exception that ended the worker."""


@dataclass(frozen=True, slots=True)
class ProcessExited:
    """A worker process ended without having been asked to.

    `status` is its exit code, or minus the number of the signal.
    `last_words` is the end of its log, empty where it left none; `raised` the exception that ended
    it, as its error file has it, and `log` the lines that say where.
    """

    device: DeviceId
    incarnation: int
    status: int
    last_words: str
    raised: str = ""
    log: tuple[str, ...] = field(default=(), compare=False)


@dataclass(frozen=True, slots=True)
class Fenced:
    """A worker was killed for what it did, or for what happened to its device: the `evidence` of a
    failure of this `kind`. For the rest see `FailureEvent`."""

    device: DeviceId
    incarnation: int
    kind: FaultKind
    evidence: str
    scope: Scope = Scope.PROCESS
    signals: tuple[str, ...] = ()
    same_as: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class NotReady:
    """A worker process sent no heartbeat at all in the `waited_seconds` since its start."""

    device: DeviceId
    incarnation: int
    waited_seconds: float


@dataclass(frozen=True, slots=True)
class HeartbeatLost:
    """A worker's heartbeats ceased for `silent_seconds`; the last reported `activity` in `step`."""

    device: DeviceId
    incarnation: int
    silent_seconds: float
    limit_seconds: float
    activity: Activity
    step: int


@dataclass(frozen=True, slots=True)
class Stopped:
    """A worker process is stopped, by SIGSTOP or a debugger, and has been for too long."""

    device: DeviceId
    incarnation: int
    stopped_seconds: float
    silent_seconds: float


@dataclass(frozen=True, slots=True)
class NoProgress:
    """A worker is alive and does not wait, but its activity takes longer than its deadline.

    `own_seconds` is the activity's own time (see `health.heartbeat`).
    """

    device: DeviceId
    incarnation: int
    activity: Activity
    step: int
    own_seconds: float
    deadline: Deadline


@dataclass(frozen=True, slots=True)
class NodeGone:
    """The agent of the worker's node is gone, and the worker with it."""

    device: DeviceId
    incarnation: int
    evidence: str


Signal = ProcessExited | Fenced | NotReady | HeartbeatLost | Stopped | NoProgress | NodeGone


def classify(signal: Signal, *, device_healthy: bool, now: float) -> FailureEvent:
    """The failure that `signal` means. `now` becomes its time.

    `device_healthy`: no probe holds anything against the device, so only the process failed.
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
    if not isinstance(signal, Fenced):
        return failure
    return replace(failure, scope=signal.scope, signals=signal.signals, same_as=signal.same_as)


def _kind_and_evidence(signal: Signal) -> tuple[FaultKind, str]:
    match signal:
        case ProcessExited():
            evidence = describe_exit(signal.status)
            if signal.raised:
                evidence += RAISED + signal.raised
            elif signal.last_words:
                evidence += f"; its log ends: {signal.last_words}"
            return FaultKind.PROCESS_EXIT, evidence
        case Fenced(kind=kind, evidence=evidence):
            return kind, evidence
        case NotReady():
            return FaultKind.HANG, f"not ready {duration(signal.waited_seconds)} after its start"
        case HeartbeatLost():
            return (
                FaultKind.HEARTBEAT_LOST,
                f"no heartbeat for {duration(signal.silent_seconds)} (limit "
                f"{duration(signal.limit_seconds)}); the last one reported {signal.activity} in "
                f"step {signal.step}",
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
                f"{signal.activity} in step {signal.step} took {duration(signal.own_seconds)} of "
                "its own time, without waiting for anybody; deadline "
                f"{duration(signal.deadline.seconds)} ({signal.deadline.basis})",
            )


def describe_exit(status: int) -> str:
    """How a process ended; `status` is its exit code, or minus the number of a signal."""
    if status >= 0:
        return f"process exited with code {status}"
    try:
        name = signals.Signals(-status).name
    except ValueError:
        name = f"signal {-status}"
    return f"process killed by {name}"
