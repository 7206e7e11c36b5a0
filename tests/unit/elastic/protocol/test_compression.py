"""What a node writes to the store for a step: its size, and what the controller reads from it."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from benchmarks.lib.loopback.nodes import SyntheticNode
from everstep.elastic.agent.progress import PendingProgress
from everstep.elastic.protocol.gpu_memory import MemoryReading
from everstep.elastic.protocol.keys import decode, encode, key_of
from everstep.elastic.protocol.messages import ConnectionLost
from everstep.health.events import DeviceId

PLAN = SimpleNamespace(generation=3, resume_step=70_000, whole_placement=range(16_384))
NOW = 1798441234.123456


@pytest.fixture
def node():
    node = SyntheticNode([DeviceId(1000, index) for index in range(8)])
    node.ranks = [(member, 8000 + n, 125) for n, member in enumerate(node.members)]
    list(node.start(PLAN, NOW))
    return node


def stored(message):
    return decode("job", key_of("job", message), encode(message))


def test_a_step_takes_a_fifth_of_its_plain_size(node):
    for step in range(70_000, 70_004):
        (progress,) = node.step(PLAN, step, NOW)
        assert stored(progress) == progress
        assert len(encode(progress)) <= node.plain_bytes / 5


@pytest.mark.parametrize("seconds", [0.0, 3.3e-11, 0.0123, 77.7])
def test_each_rank_keeps_its_own_time_and_the_node_its_highest_peak(node, seconds):
    (template,), pending = node.step(PLAN, 70_000, NOW), PendingProgress(1000)
    times = [seconds * (1 + n / 100) for n in range(8)]
    for n, report in enumerate(template.reports):
        own = replace(report, own_seconds=times[n], at=NOW, peak_memory_bytes=9 - n, awaited=n == 7)
        pending.add_report(report.member, own)
    reports = stored(pending.flush()).reports
    assert [it.own_seconds for it in reports] == pytest.approx(times, rel=2.5e-4, abs=0)
    assert all(abs(it.at - NOW) < 0.001 for it in reports)
    assert max(it.peak_memory_bytes for it in reports) == 9
    assert reports[-1] == own


@pytest.mark.parametrize("length", [0, 300, 5000, 50_000])
def test_reports_of_any_length_and_order_are_read_back(node, length):
    (progress,) = node.step(PLAN, 70_001, NOW)
    other = ConnectionLost(3, node.members[0], "\0" * length)
    for reports in (other, *progress.reports), (*progress.reports, other), (other,), ():
        for statuses in progress.statuses, progress.statuses[:1], ():
            message = replace(progress, reports=reports, statuses=statuses)
            assert stored(message) == message


def test_a_node_reports_the_memory_of_its_fullest_gpu_under_the_newest_plan(node):
    (template,), pending = node.step(PLAN, 70_000, NOW), PendingProgress(1000)
    peaks = (2, 79), (3, 60), (3, 70), (3, 65)
    readings = [MemoryReading(generation, 8, 80, 1, 30, peak) for generation, peak in peaks]
    for report, reading in zip(template.reports, readings, strict=False):
        pending.add_report(report.member, replace(report, memory=reading))
    progress = pending.flush()
    for rows in progress.reports, progress.statuses:
        assert [row.memory for row in rows] == [None, None, readings[2], None]

    pending.remove_worker(template.reports[2].member)
    pending.add_report(template.reports[1].member, template.reports[1])
    assert [status.memory for status in pending.flush().statuses] == [None, None, readings[3]]
