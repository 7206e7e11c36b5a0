"""Tells the failures that prove bad hardware from those of software or of an injection. Pure."""

from __future__ import annotations

from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import (
    FailureEntry,
    FaultHealedEntry,
    FaultInjectedEntry,
    StragglerEntry,
)
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.training import AnomalyEntry
from everstep.health.events import FaultKind, Scope, Severity
from everstep.health.rules import Rules

MIN_SLOWNESS = 1.25
"""The slowdown from which a straggler counts. Uneven work may explain less."""


def is_hardware_fault(
    entry: FailureEntry | StragglerEntry, earlier: Journaled, rules: Rules
) -> bool:
    """Return whether a journal entry shows that a node is bad for other jobs too."""
    if entry.device is None or _has_injected_fault(entry.device, earlier):
        return False
    if isinstance(entry, StragglerEntry):
        return entry.slowness >= MIN_SLOWNESS
    if entry.fault is not None or entry.severity == Severity.TRANSIENT:
        return False
    if entry.signals:
        return not _software_signals(rules).issuperset(entry.signals)
    if entry.kind == FaultKind.SDC:
        # If a whole replica is removed, most of its GPUs are healthy.
        is_named = any(anomaly.device == entry.device for anomaly in earlier.of(AnomalyEntry))
        failed_burn_in = entry.scope == Scope.DEVICE
        return is_named or failed_burn_in
    return bool(entry.is_host_silent)


def follow_injected(injected: dict[str, int], entry: JournalEntry) -> None:
    """Update the `injected` fault that may still affect a live worker, by GPU."""
    match entry:
        case FaultInjectedEntry(member=str(member)):
            injected[member.partition("#")[0]] = entry.fault
        case FailureEntry(fault=None, device=str(device)) if entry.kind != FaultKind.STRAGGLER:
            injected.pop(device, None)
        case StragglerEntry() if entry.slowness <= 1.0:
            injected.pop(entry.device, None)
        case FaultHealedEntry() | FailureEntry(member=str()):
            for gpu in [gpu for gpu, fault in injected.items() if fault == entry.fault]:
                del injected[gpu]


def _has_injected_fault(device: str, earlier: Journaled) -> bool:
    node = device.partition("/")[0]
    return any((it.member or "").startswith(f"{node}/") for it in earlier.of(FaultInjectedEntry))


def _software_signals(rules: Rules) -> set[str]:
    """Return the signals that a program can cause on any node, however often they repeat."""
    xids = (f"XID {code}" for code, rule in rules.xid.items() if rule.scope is Scope.WORKLOAD)
    return {*xids, "memory pressure", "oom kills", "disk full"}
