"""The clock of a GPU, with events that stand in for CUDA's."""

import torch

from everstep.ntp.uneven.comm.work_clock import CudaWorkClock


def test_waits_are_left_out_and_nothing_is_read_before_it_is_complete(monkeypatch):
    times, reached = iter([0, 10, 500, 520]), [0]

    class Event:
        def __init__(self, enable_timing):
            assert enable_timing

        def record(self):
            self.at = next(times)

        def query(self):
            return self.at <= reached[0]

        def elapsed_time(self, later):
            assert later.query()
            return later.at - self.at

    monkeypatch.setattr(torch.cuda, "Event", Event)
    clock = CudaWorkClock()
    for act in (clock.begin, clock.pause, clock.resume, clock.end, clock.pause, clock.resume):
        act()
    assert clock.seconds() == 0.0
    reached[0] = 520
    assert clock.seconds() == 0.03
