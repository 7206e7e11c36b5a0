"""When a rank lets its standby have a CUDA context, and when it wants the memory back."""

from unittest.mock import Mock

import pytest
import torch

from everstep.elastic.protocol.messages import PeakSettled
from everstep.trainer.hooks import cuda_variables
from everstep.trainer.rank.peaks import Peaks


@pytest.fixture
def link(monkeypatch):
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda: (300, 1000))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda: 600)
    monkeypatch.setattr(cuda_variables, "are_unchanged", lambda: True)
    return Mock()


def reported_after(peaks, link, values):
    """The indices of the peaks that were reported."""
    found = []
    for index, peak in enumerate(values):
        link.send.reset_mock()
        peaks.after_update(peak)
        found += [index] * link.send.call_count
    return found


def test_a_peak_is_reported_once_it_stops_growing_and_again_after_it_has_crept_up(link):
    values = [400, 500, 500, 500, 503, 506, 509]
    assert reported_after(Peaks(link, may_stay=True), link, values) == [2, 6]


@pytest.mark.parametrize(("peak", "free"), [(500, 300), (700, 200)])
def test_neither_the_cache_nor_a_peak_that_has_left_it_counts_as_free(link, peak, free):
    reported_after(Peaks(link, may_stay=True), link, [peak] * 2)
    link.send.assert_called_once_with(PeakSettled(1000, peak, free))


def test_nothing_is_reported_without_statistics_or_with_other_variables(link, monkeypatch):
    assert not reported_after(Peaks(link, may_stay=True), link, [0] * 4)
    assert not reported_after(Peaks(link, may_stay=False), link, [500] * 4)
    monkeypatch.setattr(cuda_variables, "are_unchanged", lambda: False)
    assert not reported_after(Peaks(link, may_stay=True), link, [500] * 4)


def test_only_the_first_work_of_each_kind_is_announced(link):
    peaks = Peaks(link, may_stay=True)
    for work in "a save", "an evaluation", "a save":
        peaks.before(work)
    assert link.announce_peak.call_count == 2


def test_only_a_step_that_is_larger_than_all_before_is_announced(link):
    peaks = Peaks(link, may_stay=True)
    counts = []
    for size in (8, 512), (8, 512), (16, 512), (8, 256), (8, 1024), (16, 1024):
        peaks.before_step(size)
        counts.append(link.announce_peak.call_count)
    assert counts == [0, 0, 1, 1, 2, 2]


def test_a_long_ramp_costs_only_a_few_standbys(link):
    peaks = Peaks(link, may_stay=True)
    contexts = 0
    for length in range(100):
        peaks.before_step((length,))
        contexts += len(reported_after(peaks, link, [500] * 10))
    assert contexts == 4
    assert reported_after(peaks, link, [500] * 10) == [6]
