"""Replays the recorded traces of failures through the health rules."""

from __future__ import annotations

import json
from itertools import groupby
from pathlib import Path
from typing import Any

from everstep.elastic.config.device_rules import load_rules
from everstep.health.events import DeviceId, FailureEvent
from everstep.health.hardware import HardwareHealth, Outcome
from everstep.health.kernel_lines import KernelLines
from everstep.health.rules import Section
from everstep.health.signals import HardwareSignal, Message, Reading

DEVICES = {f"0000:{index + 1:02x}:00": DeviceId(0, index) for index in range(8)}


def failures_of(trace: Path) -> str:
    """What is concluded from a trace, a line for each failure."""
    first, *written = map(json.loads, trace.read_text().splitlines())
    assert first["shows"].endswith(".")
    entries = [
        {**entry, "at": entry["at"] + number * entry.get("every", 0.0)}
        for number in range(max(entry.get("times", 1) for entry in written))
        for entry in written
        if number < entry.get("times", 1)
    ]
    return "".join(f"{line}\n" for line in replay(entries))


def replay(entries: list[dict[str, Any]]) -> list[str]:
    health = HardwareHealth(0, 1, tuple(DEVICES.values()), load_rules())
    lines = KernelLines(DEVICES.get)
    said: list[str] = []
    for at, moment in groupby(entries, key=lambda entry: entry["at"]):
        signals: list[HardwareSignal] = []
        for entry in moment:
            device = DeviceId(0, entry.get("device", 0))
            match entry:
                case {"line": line}:
                    signals += lines.read(line, is_old=entry.get("is_old", False))
                case {"condition": name}:
                    signals.append(Message(Section.CONDITION, name, device, "NVML"))
                case {"reading": name, "value": value}:
                    signals.append(Reading(name, device, value, entry.get("part", "")))
                case {"exited": index}:
                    same = health.exited(DeviceId(0, index), f"process{index}", at)
                    said.append(f"{at:g} s: process {index} ended{_as(same)}")
        said += (f"{at:g} s: {_shown(each)}" for each in health.observe(signals, at))
    return said


def _shown(outcome: Outcome) -> str:
    if not isinstance(outcome, FailureEvent):
        return str(outcome)
    subject = outcome.subject or "the program"
    severity, kind = outcome.severity, outcome.kind
    return f"{outcome.id} {subject} {severity} {kind}: {outcome.evidence}{_as(outcome.same_as)}"


def _as(same: tuple[str, ...]) -> str:
    return f" (same as {', '.join(same)})" if same else ""
