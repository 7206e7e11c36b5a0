"""The data types for the rules in health/rules.yaml, which give each hardware signal its effect.

This module is pure. The YAML file explains the fields. `elastic.config.device_rules` reads that
file, and replaces its rules with those of the user.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum

import msgspec

from everstep.health.events import FaultKind, Scope, Severity

REPEATS = 3
DAY_SECONDS = 86_400.0
"""The age after which a hardware signal is ignored when its repetitions are counted."""


class Section(StrEnum):
    """The sections of health/rules.yaml, one for each kind of hardware signal, such as XIDs."""

    XID = "xid"
    SXID = "sxid"
    RECOVERY_ACTION = "recovery_action"
    CONDITION = "conditions"
    READING = "readings"


class Ends(StrEnum):
    """The event that ends a hardware problem: a time without signals, a GPU reset, or a reboot."""

    QUIET = "quiet"
    RESET = "reset"
    REBOOT = "reboot"


class Rule(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The rule for one hardware signal. health/rules.yaml explains the fields."""

    name: str
    severity: Severity
    scope: Scope
    kind: FaultKind | None = None
    repeats: int = REPEATS
    repeated: Severity = Severity.DEGRADED
    ends: Ends = Ends.QUIET
    nvidia: str = ""
    by_message: bool = False
    follows: bool = False
    settled_by: tuple[int, ...] = ()


class ReadingRule(Rule, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The limits on a periodic hardware reading, such as a temperature or an error counter."""

    above: float | None = None
    below: float | None = None
    rises: float | None = None
    seconds: float = 0.0
    windows: int = 1


class Rules(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """All hardware rules, by section and by code or name."""

    xid: Mapping[int, Rule] = {}
    sxid: Mapping[str, Rule] = {}
    recovery_action: Mapping[int, Rule] = {}
    conditions: Mapping[str, Rule] = {}
    readings: Mapping[str, ReadingRule] = {}

    def find(self, section: Section, code: int | str) -> Rule:
        """Return the rule for a signal. An unknown code marks its device as degraded."""
        rows: Mapping[int | str, Rule] = getattr(self, section)
        if code in rows:
            return rows[code]
        name = f"unknown code {code}" if section is Section.XID else f"unknown {section} {code}"
        return Rule(name=name, severity=Severity.DEGRADED, scope=Scope.DEVICE)


NO_RULES = Rules()
"""An empty set of rules, under which every error message marks its device as degraded, and measured
values are ignored."""

KINDS: Mapping[Section, FaultKind] = {
    Section.XID: FaultKind.XID,
    Section.SXID: FaultKind.NVLINK,
    Section.RECOVERY_ACTION: FaultKind.XID,
    Section.CONDITION: FaultKind.HOST,
    Section.READING: FaultKind.HOST,
}
"""The default kind of failure in each section of rules.yaml, for rules that name no kind."""
