"""A rank asks the driver for its GPU's memory only rarely."""

import torch

from everstep.trainer.features.metrics.gpu_usage.gpu_metrics import MemoryGauge


def test_readings_become_rare_but_follow_a_growing_peak(monkeypatch):
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (100, 1000))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _: 850)
    monkeypatch.setattr(torch.cuda, "memory_allocated", lambda _: 200)
    monkeypatch.setattr(torch.cuda, "max_memory_reserved", lambda _: 850)
    gauge = MemoryGauge(1)
    # The script resets torch's statistics after each step.
    readings = {
        n: gauge.after_step(None, 700 if n == 11 else 500, 9 if n == 1 else 8) for n in range(1, 30)
    }
    free = {step: reading.free for step, reading in readings.items() if reading}
    assert free == {2: 450, 4: 450, 8: 450, 11: 250, 16: 250}
    assert readings[16].samples == 9
    assert (readings[2].cached, readings[16].cached) == (350, 150)
