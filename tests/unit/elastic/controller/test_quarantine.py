"""Devices that keep failing stay out for longer and longer, others do not."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.controller.workers.bans import Bans
from everstep.elastic.controller.workers.membership import Membership
from everstep.elastic.controller.workers.quarantine import Quarantine
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.bans import Source
from everstep.health.events import DeviceId, FailureEvent, FaultKind, Severity

PROPERTY = settings(derandomize=True, deadline=None, max_examples=200)
DEVICE, OTHER = DeviceId(0, 1), DeviceId(0, 2)
SETTINGS = HealthConfig(
    flap_window_seconds=100.0, quarantine_seconds=10.0, quarantine_max_seconds=65.0
)


@dataclass(frozen=True)
class Failure:
    at: float
    severity: Severity


@dataclass(frozen=True)
class Return:
    at: float


def quarantine_end(past: list[Failure | Return]) -> float | None:
    """The slow oracle: when the newest quarantine after `past` ends, if there is one.

    It keeps no state, but reads the past backwards from each failure.
    """
    if not past:
        return None
    last = past[-1]
    if isinstance(last, Return):
        return quarantine_end(past[:-1])
    begin = first_of_flapping(past)
    if begin == len(past) - 1:
        return None
    flapping = [event for event in past[begin + 1 :] if isinstance(event, Failure)]
    free = next((f for f in flapping if f.severity is Severity.TRANSIENT), None)
    if last is free:
        return quarantine_end(past[:-1])
    length = 10.0 * 2.0 ** (len([f for f in flapping if f is not free]) - 1)
    return last.at + min(length, 65.0)


def first_of_flapping(past: list[Failure | Return]) -> int:
    """Index of the failure before which the device had a clean record; `past` ends with one."""
    before = past[:-1]
    failures = [i for i, event in enumerate(before) if isinstance(event, Failure)]
    if not failures:
        return len(past) - 1
    newest = failures[-1]
    returns = [event.at for event in before[newest + 1 :] if isinstance(event, Return)]
    if returns:
        end = quarantine_end(past[: newest + 1])
        well_since = max(returns[0], returns[0] if end is None else end)
        if past[-1].at - well_since >= 100.0:
            return len(past) - 1
    return first_of_flapping(past[: newest + 1])


stories = st.lists(
    st.tuples(
        st.sampled_from([1, 5, 20, 64, 65, 66, 99, 100, 101, 300]),
        st.sampled_from([None, *Severity]),
    ),
    max_size=8,
)


def failure(at, severity=Severity.FATAL, device=DEVICE, incarnation=1):
    kind = FaultKind.PROCESS_EXIT
    return FailureEvent(f"{device}@{at}", device, incarnation, kind, severity, at, "it ended")


class Leader:
    """The quarantines of one leader, which may continue those of an `earlier` one."""

    def __init__(self, earlier=None):
        record = FailureRecord(bans=earlier.bans.active) if earlier else FailureRecord()
        self.bans = Bans(record, Membership((), {}))
        self.quarantine = Quarantine(SETTINGS, self.bans)

    def fail(self, now, severity=Severity.FATAL, devices=(DEVICE,)):
        # The clock of the failing host decides nothing.
        failures = [failure(-5000.0, severity, device) for device in devices]
        return self.quarantine.record_failures(failures, now)

    def seconds_out(self, now):
        return max([0, *(ban.until - now for ban in self.bans.active)])


@PROPERTY
@given(stories)
def test_quarantines_are_those_of_the_whole_history(history):
    leader = Leader()
    past: list[Failure | Return] = []
    now = 0.0
    for gap, severity in history:
        now += gap
        if severity is None:
            leader.quarantine.record_return(DEVICE, now)
            past.append(Return(now))
        else:
            leader.fail(now, severity)
            past.append(Failure(now, severity))
        assert leader.seconds_out(now) == max(0, (quarantine_end(past) or 0) - now)
        assert OTHER not in leader.bans.gpus(Source.QUARANTINE)


def flap(severity, times):
    """The device fails `times` in a row, 1 s after each return; how long it is out each time."""
    leader, lengths, now = Leader(), [], 0.0
    for _ in range(times):
        leader.fail(now, severity)
        lengths.append(leader.seconds_out(now))
        leader.quarantine.record_return(DEVICE, now + lengths[-1])
        now += lengths[-1] + 1
    return lengths


def test_each_relapse_doubles_the_quarantine_up_to_its_maximum():
    assert flap(Severity.FATAL, 7) == [0, 10, 20, 40, 65, 65, 65]


def test_the_first_relapse_of_a_mere_process_is_free():
    assert flap(Severity.TRANSIENT, 7) == [0, 0, 10, 20, 40, 65, 65]


def test_an_endless_history_does_not_overflow():
    assert flap(Severity.FATAL, 2000)[-1] == 65


@pytest.mark.parametrize(("well_for", "length"), [(99.0, 20.0), (100.0, 0.0)])
def test_a_device_that_stays_well_after_its_quarantine_is_forgiven(well_for, length):
    leader = Leader()
    leader.fail(0.0)
    leader.fail(1.0)
    # Ready long before it is used again: that proves nothing.
    leader.quarantine.record_return(DEVICE, 2.0)
    again = 11.0 + well_for
    leader.fail(again)
    assert leader.seconds_out(again) == length


def test_gpus_that_fail_together_share_a_ban():
    leader = Leader()
    leader.fail(0.0, devices=(DEVICE, OTHER))
    entries = leader.fail(1.0, devices=(DEVICE, OTHER))
    assert [entry.device for entry in entries] == ["node0/1", "node0/2"]
    assert [ban.devices for ban in leader.bans.active] == [("node0/1", "node0/2")]


def test_the_reason_has_the_numbers():
    leader = Leader()
    assert not leader.fail(0.0) + leader.fail(2.0, Severity.TRANSIENT)
    (entry,) = leader.fail(4.0, Severity.TRANSIENT)
    assert entry.reason == (
        "node0/1 failed 3 times without staying healthy for 100 s in between, so it is "
        "quarantined for 10 s"
    )


@PROPERTY
@given(
    st.lists(st.tuples(st.integers(1, 250), st.integers(0, 120), st.sampled_from(Severity))),
    st.integers(0, 300),
)
def test_a_new_leader_quarantines_no_longer_than_the_former_one_would(story, later):
    former, stored, now = Leader(), [], 0.0
    for well_for, away_for, severity in story:
        now += well_for
        stored.append(failure(now, severity))
        former.fail(now, severity)
        now += away_for
        former.quarantine.record_return(DEVICE, now)
    now += later
    successor = Leader()
    successor.quarantine.take_over(stored, (), lambda _: True, now)
    assert successor.seconds_out(now) <= former.seconds_out(now)


def test_a_new_leader_keeps_a_stored_ban_and_announces_only_a_missing_one():
    former, stored = Leader(), [failure(10.0), failure(20.0)]
    assert former.quarantine.take_over(stored, (), lambda _: True, 21.0)
    successor = Leader(former)
    assert not successor.quarantine.take_over(stored, (), lambda _: True, 22.0)
    assert successor.seconds_out(22.0) == 8.0


def test_a_device_that_is_away_is_on_trial_only_once_it_is_back():
    leader = Leader()
    leader.quarantine.take_over([failure(10.0), failure(20.0)], (), lambda _: False, 50.0)
    leader.quarantine.record_return(DEVICE, 200.0)
    # Its trial began at 200 s, so this is a relapse, the second.
    (entry,) = leader.fail(250.0)
    assert entry.release_at == 270.0


def test_a_new_leader_takes_failures_in_order_though_a_host_booted_with_another_time():
    leader, stored = Leader(), [failure(20.0, incarnation=2), failure(600.0)]
    leader.quarantine.take_over(stored, (), lambda _: False, 25.0)
    assert leader.seconds_out(25.0) == 5.0
