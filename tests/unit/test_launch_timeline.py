"""The launch benchmark's estimate of the time with a core for every process."""

import pytest

from benchmarks.launch.timeline import Sample, Seconds, Usage, seconds_until


def test_processes_that_share_a_core_count_once():
    shared = Usage(ran=1, waited=1, cpu=1)
    samples = [Sample(10, {}), Sample(12, {1: shared, 2: shared})]
    assert seconds_until(12, samples) == Seconds(with_cores=1, wall=2, cpu=2)


def test_serial_work_and_sleep_count_in_full():
    done = Usage(ran=1, cpu=1)
    both = {1: done, 2: done}
    samples = [Sample(0, {}), Sample(1, {1: done}), Sample(2, both), Sample(4, both)]
    assert seconds_until(3, samples) == pytest.approx(Seconds(with_cores=3, wall=3, cpu=2))
