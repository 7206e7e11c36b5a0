"""The signals that hardware probes report: messages with a code, and periodic readings.

This module is pure. A probe only reads, and `health.rules` decides the effect. Signals name a
device by its `DeviceId`. Probes identify a GPU by its UUID and PCI address, because its index may
change.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from enum import StrEnum

from everstep.health.events import DeviceId, Scope, Severity
from everstep.health.rules import Section


@dataclass(frozen=True, slots=True)
class Message:
    """A hardware event or condition that a probe reports, such as an XID error.

    `section` and `code` select the rule in health/rules.yaml that says how to respond.
    """

    section: Section
    code: int | str
    device: DeviceId | None
    """The affected device, or None if the message is not about a single device."""
    source: str
    """The probe that reported the message. The same report from another probe is not a new event.
    """
    text: str = ""
    part: str = ""
    """The affected link, port, switch or disk."""
    is_fatal: bool = False
    """Whether the message's own text calls the error fatal."""
    is_old: bool = False
    """Whether the event happened before monitoring started."""
    scope: Scope | None = None
    """The reach of an injected fault, if it is not that of the rule."""

    @property
    def label(self) -> str:
        """The signal's name in reports, such as "XID 79"."""
        names = {Section.XID: "XID ", Section.SXID: "SXid ", Section.RECOVERY_ACTION: "action "}
        return f"{names.get(self.section, '')}{self.code}".replace("_", " ")


@dataclass(frozen=True, slots=True)
class Reading:
    """The current `value` of a quantity that is read periodically."""

    name: str
    device: DeviceId | None
    value: float
    part: str = ""
    seconds: float | None = None
    """The time after which an injected fault counts, if it is not that of the rule."""

    @property
    def label(self) -> str:
        """The reading's name in reports, such as "nvlink down"."""
        return self.name.replace("_", " ")


HardwareSignal = Message | Reading


def is_bad_access(signal: HardwareSignal) -> bool:
    """Return whether a signal is one of the XIDs that a kernel causes with a wrong index."""
    return (
        isinstance(signal, Message)
        and signal.section is Section.XID
        and signal.code in (13, 31, 43)
    )


def may_be_from_neighbor(labels: Collection[str], severity: str) -> bool:
    """Return whether a failure has only signals that a dying rank causes on healthy hardware."""
    harmless = {"XID 45", "XID 94", "XID 137", "XID 145", "SXid nonfatal"}
    return severity == Severity.TRANSIENT and bool(labels) and harmless.issuperset(labels)


class ProbeState(StrEnum):
    """The working state of a probe. `ABSENT` means that this host lacks the probe's source."""

    HEALTHY = "well"
    FAILING = "failing"
    ABSENT = "absent"


@dataclass(frozen=True, slots=True)
class ProbeChange:
    """The notice that a probe has entered a new `state`, with the `reason`."""

    probe: str
    state: ProbeState
    reason: str


def without_memory_pressure(signal: HardwareSignal) -> HardwareSignal:
    """Zero that reading, since Linux counts a wait for hung storage as memory pressure too."""
    match signal:
        case Reading("memory_pressure" as name):
            return Reading(name, None, 0.0)
        case _:
            return signal
