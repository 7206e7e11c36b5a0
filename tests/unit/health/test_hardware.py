"""The diagnosis of hardware problems, with one test for each rule of `health.hardware`."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from itertools import permutations
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from everstep.elastic.config.device_rules import load_rules
from everstep.elastic.faults.hardware import signs_of
from everstep.elastic.faults.schema import FaultInjection
from everstep.health.events import DeviceId, FailureEvent, FaultKind, Scope, Severity
from everstep.health.hardware import (
    DEVICE_EVENTS,
    NODE_EVENTS,
    QUIET_SECONDS,
    RETURN_SECONDS,
    Cleared,
    Dropped,
    HardwareHealth,
    Outcome,
)
from everstep.health.rules import Section
from everstep.health.signals import HardwareSignal, Message, Reading, may_be_from_neighbor

RULES = load_rules()
DEVICES = tuple(DeviceId(0, index) for index in range(8))
FIRST, SECOND = DEVICES[:2]


def xid(code: int, device: DeviceId = FIRST, **kwargs: object) -> Message:
    message = Message(Section.XID, code, device, "kernel log")
    return replace(message, **kwargs)  # type: ignore[arg-type]


def node(devices: int = 8) -> HardwareHealth:
    return HardwareHealth(0, 1, DEVICES[:devices], RULES)


def failures(outcomes: Iterable[Outcome]) -> list[FailureEvent]:
    return [each for each in outcomes if isinstance(each, FailureEvent)]


def seen(health: HardwareHealth, *signals: HardwareSignal, at: float = 0.0) -> list[FailureEvent]:
    return failures(health.observe(signals, at))


@pytest.mark.parametrize("code", RULES.xid)
def test_every_xid_has_the_severity_of_its_row(code: int) -> None:
    rule, health = RULES.xid[code], node()
    events = [*seen(health, xid(code)), *seen(health, at=6.0)]
    (event,) = events
    assert (event.severity, event.kind) == (rule.severity, FaultKind.XID)
    assert event.device == FIRST or event.scope.has_all_devices
    assert rule.name in event.evidence
    assert f"XID {code}" in event.signals
    fatal = {FIRST} if rule.severity is Severity.FATAL else set()
    assert health.failed == (set(DEVICES) if event.scope.has_all_devices and fatal else fatal)


@pytest.mark.parametrize("action", RULES.recovery_action)
def test_every_recovery_action_is_followed(action: int) -> None:
    rule, health = RULES.recovery_action[action], node()
    signal = Message(Section.RECOVERY_ACTION, action, FIRST, "NVML")
    events = seen(health, signal) + seen(health, at=1.0)
    if action == 0:
        assert events == []
        return
    assert [event.severity for event in events] == [rule.severity]
    everything = rule.scope.has_all_devices
    hurt = health.failed | health.degraded
    assert hurt == (set(DEVICES) if everything else {FIRST})


@pytest.mark.parametrize("name", RULES.conditions)
def test_every_condition_is_reported(name: str) -> None:
    rule = RULES.conditions[name]
    device = None if rule.scope is Scope.NODE else FIRST
    health = node()
    signal = Message(Section.CONDITION, name, device, "test", "text")
    (event,) = seen(health, signal) + seen(health, at=1.0)
    assert (event.severity, event.kind, event.scope) == (rule.severity, rule.kind, rule.scope)
    assert rule.name in event.evidence


@pytest.mark.parametrize("name", RULES.readings)
def test_every_reading_is_wrong_beyond_its_bound_only(name: str) -> None:
    rule, health = RULES.readings[name], node()
    device = None if rule.scope is Scope.NODE else FIRST
    fine = 0.0 if rule.above is not None else 1e6
    events: list[FailureEvent] = []
    for poll in range(100):
        value = fine if rule.rises is None else 1e9 + poll * rule.rises / 100
        events += seen(health, Reading(name, device, value), at=5.0 * poll)
    assert events == []
    for poll in range(100, 200):
        beyond = rule.above + 1 if rule.above is not None else (rule.below or 0.0) - 1
        value = beyond if rule.rises is None else 2e9 + poll * rule.rises
        events += seen(health, Reading(name, device, value), at=5.0 * poll)
    event = events[0]
    assert (event.severity, event.kind) == (rule.severity, rule.kind)
    late = 5.0 * (99 + rule.windows) + rule.seconds + 5.0
    assert event.at <= late


def test_what_no_rule_knows_is_watched_with_its_text() -> None:
    health = node()
    (event,) = seen(health, xid(999, text="a new message"))
    assert event.severity is Severity.DEGRADED
    assert "a new message" in event.evidence
    assert health.degraded == {FIRST}


def test_a_device_fails_once_however_many_say_so() -> None:
    health = node()
    nvml = xid(79, source="NVML")
    lost = Message(Section.CONDITION, "device_lost", FIRST, "NVML")
    (event,) = seen(health, xid(79), nvml, lost, xid(46), at=0.0)
    assert event.severity is Severity.FATAL
    assert seen(health, nvml, xid(63), lost, at=30.0) == []


def test_two_sources_of_one_error_count_once() -> None:
    health = node()
    for second in (0.0, 100.0):
        reported = seen(health, xid(39), at=second) + seen(
            health, xid(39, source="NVML"), at=second + 0.5
        )
        reported += seen(health, at=second + 2)
        assert [event.severity for event in reported] == [Severity.TRANSIENT]
    # The third time it is the device's.
    seen(health, xid(39), at=200.0)
    (event,) = seen(health, at=202.0)
    assert event.severity is Severity.FATAL


def test_severity_rises_and_never_falls() -> None:
    health = node()
    (first,) = seen(health, xid(63))
    (second,) = seen(health, xid(64), at=1.0)
    assert (first.severity, second.severity) == (Severity.DEGRADED, Severity.FATAL)
    assert second.same_as == (first.id,)
    assert seen(health, xid(63), at=2.0) == []
    assert health.failed == {FIRST}


@pytest.mark.parametrize(
    ("code", "severity"),
    [(63, Severity.DEGRADED), (64, Severity.FATAL), (94, Severity.TRANSIENT)],
)
@pytest.mark.parametrize("is_at_once", [True, False])
def test_a_memory_error_is_as_bad_as_what_follows_it(
    code: int, severity: Severity, is_at_once: bool
) -> None:
    health = node()
    if is_at_once:
        events = seen(health, xid(code), xid(48))
    else:
        events = seen(health, xid(48)) + seen(health, xid(code), at=0.5)
    events += seen(health, at=3.0)
    assert [event.severity for event in events] == [severity]


def test_a_memory_error_that_nothing_follows_is_fatal() -> None:
    health = node()
    assert seen(health, xid(48)) == []
    (event,) = seen(health, at=1.1)
    assert event.severity is Severity.FATAL


def test_a_consequence_counts_only_without_a_cause() -> None:
    alone, with_cause = node(), node()
    assert seen(alone, xid(45)) == []
    (event,) = seen(alone, at=5.1)
    assert event.signals == ("XID 45",)
    events = seen(with_cause, xid(46)) + seen(with_cause, xid(45), at=1.0)
    events += seen(with_cause, at=10.0)
    assert [event.signals for event in events] == [("XID 46",)]
    before = node()
    events = seen(before, xid(45)) + seen(before, xid(46), at=1.0) + seen(before, at=10.0)
    assert [event.signals for event in events] == [("XID 46",)]


def test_a_process_and_its_device_fail_together_in_either_order() -> None:
    health = node()
    assert health.exited(FIRST, "process", 10.0) == ()
    (event,) = seen(health, xid(95), at=11.0)
    assert event.same_as == ("process",)
    seen(health, xid(13, SECOND), at=20.0)
    (error,) = seen(health, at=21.1)
    assert health.exited(SECOND, "other", 22.0) == (error.id,)
    assert health.exited(SECOND, "later", 60.0) == ()


def test_most_devices_at_once_are_the_node() -> None:
    health = node()
    (event,) = seen(health, *(xid(119, device) for device in DEVICES))
    assert (event.scope, event.subject) == (Scope.NODE, "node0")
    assert health.failed == set(DEVICES)


def test_devices_that_fail_one_by_one_become_the_node() -> None:
    health = node()
    events = [
        event
        for place, device in enumerate(DEVICES)
        for event in seen(health, xid(119, device), at=0.1 * place)
    ]
    *single, last = events
    assert [event.scope for event in single] == [Scope.DEVICE] * 4
    assert last.scope is Scope.NODE
    assert set(last.same_as) == {event.id for event in single}


def test_devices_that_fail_on_different_days_are_not_the_node() -> None:
    health = node()
    events = [
        event
        for day, device in enumerate(DEVICES)
        for event in seen(health, xid(119, device), at=86_400.0 * day)
    ]
    assert [event.scope for event in events] == [Scope.DEVICE] * 8


def test_links_of_most_devices_are_what_is_between_them() -> None:
    health = node()
    (event,) = seen(health, *(xid(74, device) for device in DEVICES[:5]))
    assert (event.scope, event.severity) == (Scope.DOMAIN, Severity.DEGRADED)


def test_a_program_error_on_most_devices_blames_none() -> None:
    health = node()
    assert seen(health, *(xid(13, device) for device in DEVICES)) == []
    (event,) = seen(health, at=1.1)
    assert (event.scope, event.subject) == (Scope.WORKLOAD, None)
    assert health.failed == health.degraded == frozenset()


def test_a_program_error_again_and_again_on_one_device_is_its_own() -> None:
    health = node()
    severities = []
    for hour in range(2):
        seen(health, xid(13), at=3600.0 * hour)
        severities += [event.severity for event in seen(health, at=3600.0 * hour + 1.1)]
    assert severities == [Severity.TRANSIENT, Severity.DEGRADED]


def test_a_storm_is_counted_and_not_reported() -> None:
    health = node()
    outcomes: list[Outcome] = []
    # Often enough to be many, and too seldom to be one failure.
    for number in range(500):
        outcomes += health.observe([xid(37, device) for device in DEVICES], 6.0 * number)
    outcomes += health.observe([xid(79)], 3001.0)
    events = failures(outcomes)
    assert len(events) == NODE_EVENTS + 1
    dropped = [each.count for each in outcomes if isinstance(each, Dropped)]
    assert dropped[:2] == [1, 10]
    assert events[-1].severity is Severity.FATAL


def test_of_the_past_only_counts_what_still_holds() -> None:
    health = node()
    old = [xid(79, SECOND, is_old=True), *(xid(code, is_old=True) for code in (13, 46, 64, 95))]
    (event,) = seen(health, *old)
    assert (event.device, event.signals) == (SECOND, ("XID 79",))


def test_a_degraded_device_is_well_after_a_quiet_hour() -> None:
    health = node()
    seen(health, xid(92))
    assert health.degraded == {FIRST}
    health.observe([], QUIET_SECONDS + 1)
    assert health.degraded == frozenset()
    seen(health, xid(63), at=QUIET_SECONDS + 2)
    health.observe([], 10 * QUIET_SECONDS)
    assert health.degraded == {FIRST}, "a reset is due"


def test_the_driver_says_when_a_device_may_return() -> None:
    health = node()
    well = Message(Section.RECOVERY_ACTION, 0, FIRST, "NVML")
    seen(health, xid(46))
    assert health.observe([well], 100.0) == [Cleared(FIRST)]
    assert health.failed == frozenset()
    seen(health, xid(79), at=200.0)
    assert health.observe([well], 300.0) == [], "only a reboot helps"


def test_a_port_that_is_up_again_brings_its_device_back() -> None:
    health = node()
    for second in range(40):
        seen(health, Reading("nic_down", FIRST, 1.0, "mlx5_0/1"), at=float(second))
    assert health.failed == {FIRST}
    assert health.observe([], 39.0 + RETURN_SECONDS) == []
    assert health.observe([], 40.0 + RETURN_SECONDS) == [Cleared(FIRST)]
    assert health.failed == frozenset()


def test_a_flap_that_nccl_survives_removes_nothing() -> None:
    health = node()
    for second in range(0, 60, 5):
        names = "nic_down", "nic_partly_down"
        readings = (Reading(name, FIRST, float(second < 30)) for name in names)
        assert seen(health, *readings, at=second) == []


@pytest.mark.parametrize("pause", [0.0, 0.2])
def test_xid_79_takes_the_node_and_is_named_whichever_report_comes_first(pause: float) -> None:
    lost = Message(Section.CONDITION, "device_lost", SECOND, "NVML")
    reboot = Message(Section.RECOVERY_ACTION, 2, FIRST, "NVML")
    for first, *others in permutations([xid(79, SECOND), lost, reboot]):
        health = node()
        (event,) = seen(health, first) + seen(health, *others, at=pause) + seen(health, at=9.0)
        assert event.evidence == "XID 79, GPU fell off the bus (node0/1)"
        assert (event.subject, event.first_gpu) == ("node0", SECOND)
        assert health.broken == set(DEVICES)


def test_a_gpu_that_had_failed_before_xid_79_also_waits_for_the_reboot() -> None:
    health = node()
    seen(health, xid(46))
    seen(health, xid(79, SECOND), at=10.0)
    assert health.observe([Message(Section.RECOVERY_ACTION, 0, FIRST, "NVML")], 20.0) == []


@pytest.mark.parametrize("kind", [FaultInjection.XID, FaultInjection.NIC_DOWN])
def test_an_injected_xid_79_or_dead_port_takes_one_gpu_within_3_s(kind: FaultInjection) -> None:
    health = node()
    fault = Mock(kind=kind, argument={"code": 79}.get)
    for second in range(4):
        seen(health, *signs_of(fault, SECOND), Reading("nic_down", SECOND, 0.0), at=second)
    assert health.failed == {SECOND}


def test_several_lines_of_one_error_are_one() -> None:
    health = node()
    events = [event for part in range(5) for event in seen(health, xid(74, part=f"link {part}"))]
    assert [event.severity for event in events] == [Severity.DEGRADED]


def test_what_lasts_is_no_news() -> None:
    health = node()
    pressure = Reading("memory_pressure", None, 50.0)
    events = [event for poll in range(5000) for event in seen(health, pressure, at=5.0 * poll)]
    assert [event.subject for event in events] == ["node0"]
    assert health.degraded == set(DEVICES)


def test_a_process_that_ends_long_after_an_error_failed_by_itself() -> None:
    health = node()
    for poll in range(100):
        seen(health, Reading("remap_pending", FIRST, 1.0), at=5.0 * poll)
    assert health.exited(FIRST, "process", 500.0) == ()


@pytest.mark.parametrize("code", range(144, 151))
def test_nvlink_5_xid_counts_only_if_fatal_or_with_a_recovery_action(code: int) -> None:
    health = node()
    for minute in range(10):
        seen(health, *(xid(code, device) for device in DEVICES), at=60.0 * minute)
        assert not health.degraded | health.failed
    reset = Message(Section.RECOVERY_ACTION, 1, SECOND, "NVML")
    seen(health, xid(code, is_fatal=True), reset, at=540.5)
    assert health.broken == {FIRST, SECOND}


@pytest.mark.parametrize("neighbors", [1, 3, 7])
@pytest.mark.parametrize("codes", [(94, 137), (137, 94), (145, 45)])
@pytest.mark.parametrize("delay", [0.0, 8.0])
def test_xids_of_a_dying_ranks_neighbors_never_add_up(
    neighbors: int, codes: tuple[int, int], delay: float
) -> None:
    health = node()
    switch = Message(Section.SXID, "nonfatal", None, "kernel log")
    for at in range(0, 1800, 180):
        for code, after in zip(codes, (0.0, delay), strict=True):
            seen(health, switch, *(xid(code, it) for it in DEVICES[:neighbors]), at=at + after)
        seen(health, at=at + 20.0)
        assert not health.degraded | health.failed


@pytest.mark.parametrize("codes", [(48, 94), (94, 48), (48, 171, 94), (137, 94, 172)])
def test_third_contained_double_bit_error_degrades_its_gpu(codes: tuple[int, ...]) -> None:
    health = node()
    for at in (0.0, 600.0, 1200.0):
        assert not health.degraded
        for code in codes:
            seen(health, xid(code), at=at)
        events = seen(health, at=at + 2.0)
        assert not any(may_be_from_neighbor(it.signals, it.severity) for it in events)
    assert (health.degraded, health.failed) == ({FIRST}, set())


def test_harmless_xids_do_not_silence_a_gpu_that_degrades() -> None:
    health = node()
    for number in range(NODE_EVENTS):
        seen(health, *(xid(145, device) for device in DEVICES[:4]), at=10.0 * number)
    (event,) = seen(health, xid(92), at=1000.0)
    assert event.severity is Severity.DEGRADED


SIGNALS = st.one_of(
    st.builds(
        Message,
        section=st.sampled_from([Section.XID, Section.RECOVERY_ACTION]),
        code=st.integers(0, 200),
        device=st.sampled_from([*DEVICES, None, DeviceId(3, 3)]),
        source=st.sampled_from(["NVML", "kernel log"]),
        text=st.text(max_size=5),
        is_fatal=st.booleans(),
        is_old=st.booleans(),
    ),
    st.builds(
        Message,
        section=st.sampled_from([Section.SXID, Section.CONDITION]),
        code=st.sampled_from(["fatal", "device_lost", "io_error", "what"]),
        device=st.sampled_from([*DEVICES, None]),
        source=st.just("test"),
    ),
    st.builds(
        Reading,
        name=st.sampled_from([*RULES.readings, "unknown"]),
        device=st.sampled_from([*DEVICES, None]),
        value=st.floats(-1e12, 1e12),
    ),
)
MOMENTS = st.lists(st.tuples(st.floats(0, 1000), st.lists(SIGNALS, max_size=6)), max_size=30)


@given(MOMENTS, st.randoms(use_true_random=False))
@settings(derandomize=True, deadline=None, max_examples=200)
def test_whatever_comes_is_judged_within_bounds(
    moments: list[tuple[float, list[HardwareSignal]]], shuffling: object
) -> None:
    health, other = node(), node()
    now, events = 0.0, 0
    for pause, signals in moments:
        now += pause
        shuffled = list(signals)
        shuffling.shuffle(shuffled)  # type: ignore[attr-defined]
        mine = health.observe(signals, now)
        theirs = other.observe(shuffled, now)
        assert [each.device for each in failures(mine)] == [e.device for e in failures(theirs)]
        assert (health.failed, health.degraded) == (other.failed, other.degraded)
        events += len(failures(mine))
    hours = now // 3600 + 2
    assert events <= hours * NODE_EVENTS + 2 * len(DEVICES) + 1
    assert not health.failed & health.degraded
    assert DEVICE_EVENTS < NODE_EVENTS
