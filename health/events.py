"""What can go wrong with hardware and processes, as data.

A probe reads one source and reports signals. `health.classify` turns those of processes into
FailureEvents, `health.hardware` those of hardware. An event names the device, what happened, how
bad it is, who is hurt, when it was seen, and the evidence, so that a decision made on it can be
explained afterwards.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple


class DeviceId(NamedTuple):
    """One accelerator, or one CPU worker of a local run: `index` counts within `node`.

    A named tuple, as tens of thousands are hashed and compared in every plan of a large job.
    """

    node: int
    index: int  # type: ignore[assignment]  # hides tuple.index

    def __str__(self) -> str:
        return f"node{self.node}/{self.index}"


class FaultKind(StrEnum):
    """Kinds of failure the runtime distinguishes."""

    PROCESS_EXIT = "process_exit"
    HEARTBEAT_LOST = "heartbeat_lost"
    HANG = "hang"
    STRAGGLER = "straggler"
    XID = "xid"
    ECC = "ecc"
    NVLINK = "nvlink"
    THERMAL = "thermal"
    NIC_DOWN = "nic_down"
    NODE_LOST = "node_lost"
    SDC = "sdc"
    LOSS_ANOMALY = "loss_anomaly"
    HOST = "host"


class Severity(StrEnum):
    """TRANSIENT: the process failed, the device may be used again at once. DEGRADED: usable but
    impaired. FATAL: the device is out until something declares it healthy."""

    TRANSIENT = "transient"
    DEGRADED = "degraded"
    FATAL = "fatal"


RANK = {severity: rank for rank, severity in enumerate(Severity)}
"""How bad a severity is, beside the others."""


class Scope(StrEnum):
    """Who is hurt by a failure: a process, a device, a link of it, the node, all devices behind a
    switch, or whoever runs the program, so that no device is to blame."""

    PROCESS = "process"
    DEVICE = "device"
    LINK = "link"
    NODE = "node"
    DOMAIN = "domain"
    WORKLOAD = "workload"

    @property
    def has_all_devices(self) -> bool:
        """Whether all devices of a node are hurt."""
        return self in (Scope.NODE, Scope.DOMAIN)


@dataclass(frozen=True, slots=True)
class FailureEvent:
    """One classified failure.

    `id` is unique within a run; `incarnation` is the worker process that failed, 0 if it is not
    about one; `at` is when it was seen, by the job's clock; `evidence` is what a person would want
    to read. With the scope of a node, `device` is one of its devices. `signals` are the names of
    the signs behind it. `same_as` are earlier failures that turned out to be the same one. `log`
    are the lines of the worker that say it.
    """

    id: str
    device: DeviceId
    incarnation: int
    kind: FaultKind
    severity: Severity
    at: float
    evidence: str
    scope: Scope = Scope.PROCESS
    signals: tuple[str, ...] = ()
    same_as: tuple[str, ...] = ()
    log: tuple[str, ...] = ()

    @property
    def subject(self) -> str | None:
        """What failed, as people name it; None if no device is to blame."""
        if self.scope is Scope.WORKLOAD:
            return None
        return f"node{self.device.node}" if self.scope.has_all_devices else str(self.device)
