"""Planted bugs in what is concluded from hardware: a trace of `tests/unit/health` finds each."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from everstep.health.events import DeviceId, Severity
from everstep.health.hardware import HardwareHealth
from everstep.health.kernel_lines import KernelLines
from everstep.health.probes.device_names import Accelerator, DeviceNames
from everstep.health.signals import Message
from tests.unit.health import trace_replay

TRACES = Path(trace_replay.__file__).parent / "traces"


def check_finds(trace: str) -> None:
    """The failures of this trace are not what they should be."""
    path = TRACES / f"{trace}.jsonl"
    assert trace_replay.failures_of(path) != path.with_suffix(".txt").read_text()


def always(answer: object) -> Callable[..., object]:
    return lambda *_: answer


def test_failures_that_are_reported_again_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HardwareHealth, "_is_news", always(True))
    check_finds("less_after_more")


def test_devices_that_are_blamed_one_by_one_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HardwareHealth, "_are_most", always(False))
    check_finds("node_dies")


def test_a_device_that_a_lesser_error_brings_back_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def is_news(health: HardwareHealth, device: DeviceId, sign: object, now: float) -> bool:
        trouble = health._devices[device].trouble
        severity: Severity = sign.severity  # type: ignore[attr-defined]
        return trouble is None or severity is not trouble.severity

    monkeypatch.setattr(HardwareHealth, "_is_news", is_news)
    check_finds("less_after_more")


def test_a_storm_without_bounds_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HardwareHealth, "_may_report", always(True))
    check_finds("errors_all_day")


def test_errors_of_the_past_that_count_again_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def hear(health: HardwareHealth, message: Message, now: float) -> Iterator[object]:
        return heard(health, replace(message, is_old=False), now)

    heard = HardwareHealth._hear
    monkeypatch.setattr(HardwareHealth, "_hear", hear)
    check_finds("before_the_start")


def test_a_device_that_is_known_by_its_index_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = DeviceId(0, 0), DeviceId(0, 1)

    def blamed() -> list[DeviceId | None]:
        """Whom an error of the second device is about, once the first has gone."""
        names = DeviceNames((first, second))
        both = Accelerator("0000:01:00", "GPU-1"), Accelerator("0000:02:00", "GPU-2")
        names.learn(both)
        names.assign(first, "GPU-1")
        names.assign(second, "GPU-2")
        names.learn(both[1:])
        lines = KernelLines(names.at)
        return [each.device for each in lines.read("NVRM: Xid (PCI:0000:02:00): 79, gone")]

    def by_index(names: DeviceNames, accelerators: Iterable[Accelerator]) -> None:
        names.listed = {f"GPU-{n + 1}": each.pci for n, each in enumerate(accelerators)}

    assert blamed() == [second]
    monkeypatch.setattr(DeviceNames, "learn", by_index)
    assert blamed() == [first]
