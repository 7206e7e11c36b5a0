"""What the start of a snapshot counts as its delay."""

from types import SimpleNamespace

import pytest

from everstep.trainer.features.snapshots import snapshot_cost


@pytest.mark.parametrize(
    ("elapsed", "queued", "counted"),
    [(17, 15, 2), (17, 0, 17), (17, 20, 1)],
    ids=["a busy host", "a blocking call", "queued just after it"],
)
def test_waiting_counts_unless_it_is_for_a_cpu(monkeypatch, elapsed, queued, counted):
    def clock(seconds):
        return iter((0, seconds)).__next__

    clocks = SimpleNamespace(perf_counter=clock(elapsed), thread_time=clock(1))
    monkeypatch.setattr(snapshot_cost, "time", clocks)
    monkeypatch.setattr(snapshot_cost, "_seconds_queued", clock(queued))
    monkeypatch.setattr(snapshot_cost.SnapshotCost, "_is_warm", True)
    with (cost := snapshot_cost.SnapshotCost()).starting():
        pass
    assert cost._start_seconds == counted
