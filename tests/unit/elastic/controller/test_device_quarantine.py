"""Quarantine as a leader keeps it, and as a new leader takes it over."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from journals import entry_of

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.controller.workers.device_quarantine import DeviceQuarantine
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.messages import Failed
from everstep.health.events import DeviceId, FailureEvent, FaultKind, Severity

SETTINGS = HealthConfig(
    flap_window_seconds=100.0, quarantine_seconds=20.0, quarantine_max_seconds=80.0
)
DEVICES = (DeviceId(0, 0), DeviceId(0, 1), DeviceId(1, 0))


def failure(device: DeviceId, at: float, severity: Severity = Severity.FATAL) -> FailureEvent:
    name = f"{device}@{at:g}"
    return FailureEvent(name, device, 1, FaultKind.PROCESS_EXIT, severity, at, "it ended")


@st.composite
def stories(draw: st.DrawFn) -> list[tuple[FailureEvent, float]]:
    """Failures, oldest first, each with the time at which its device was back."""
    free_at: defaultdict[DeviceId, float] = defaultdict(float)
    told: list[tuple[FailureEvent, float]] = []
    for device in draw(st.lists(st.sampled_from(DEVICES), max_size=12)):
        at = free_at[device] + draw(st.integers(1, 250))
        free_at[device] = at + draw(st.integers(0, 120))
        severity = draw(st.sampled_from((Severity.FATAL, Severity.TRANSIENT)))
        told.append((failure(device, at, severity), free_at[device]))
    return sorted(told, key=lambda each: each[0].at)


@given(stories(), st.integers(0, 300))
def test_a_new_leader_quarantines_no_device_that_the_former_one_would_not(
    story: list[tuple[FailureEvent, float]], later: int
) -> None:
    seen, successor = DeviceQuarantine(SETTINGS), DeviceQuarantine(SETTINGS)
    moments = [(event.at, 1, event) for event, _ in story]
    moments += [(back, 0, event) for event, back in story]
    # A device is back before it can fail again, and fails before it is back.
    for at, fails, event in sorted(moments, key=lambda each: (each[0], each[2].at, -each[1])):
        if fails:
            seen.record_failure(event, at)
        else:
            seen.record_return(event.device, at)
    now = max((back for _, back in story), default=0.0) + later
    successor.take_over(
        [Failed(event, None, None, None) for event, _ in story], lambda _: True, now
    )
    assert successor.held(now) <= seen.held(now)


def test_a_device_that_is_away_is_on_trial_only_once_it_is_back() -> None:
    first, second = failure(DEVICES[0], 10.0), failure(DEVICES[0], 20.0)
    found = [Failed(each, None, None, None) for each in (first, second)]
    away = DeviceQuarantine(SETTINGS)
    away.take_over(found, lambda _: False, 50.0)
    away.record_return(DEVICES[0], 200.0)
    # Its trial began at 200 s, so this is a relapse, the second.
    (entry,) = away.record_failure(failure(DEVICES[0], 250.0), 250.0)
    assert isinstance(entry, JournalEntry) and entry.release_at == 290.0


@pytest.mark.parametrize("ahead", [5000.0, -5000.0])
def test_the_clock_of_a_device_that_fails_decides_nothing(ahead: float) -> None:
    quarantine = DeviceQuarantine(SETTINGS)
    quarantine.record_failure(failure(DEVICES[0], 10.0 + ahead), 10.0)
    (entry,) = quarantine.record_failure(failure(DEVICES[0], 11.0 + ahead), 11.0)
    assert isinstance(entry, JournalEntry) and entry.release_at == 31.0


def test_a_new_leader_takes_failures_in_order_though_a_host_booted_with_another_time() -> None:
    before, after = failure(DEVICES[0], 600.0), failure(DEVICES[0], 20.0)
    found = [Failed(each, None, None, None) for each in (replace(after, incarnation=2), before)]
    quarantine = DeviceQuarantine(SETTINGS)
    quarantine.take_over(found, lambda _: False, 30.0)
    assert quarantine.held(30.0) == {DEVICES[0]} and quarantine.held(40.0) == set()


def test_the_end_of_a_quarantine_is_reported_once() -> None:
    quarantine = DeviceQuarantine(SETTINGS)
    for at in (1.0, 2.0):
        quarantine.record_failure(failure(DEVICES[0], at), at)
    assert quarantine.release(21.0) == []
    assert quarantine.release(22.0) == [entry_of("quarantine_over", {"device": "node0/0"})]
    assert quarantine.release(23.0) == []
