"""The note on the snapshots' network at a job's start."""

from everstep.elastic.snapshots.channel import CopyRate
from everstep.trainer.features.snapshots.network_note import note


def test_only_a_network_that_cannot_keep_up_gets_a_warning():
    fast, slow = (note(0, CopyRate("127.0.0.1", 12 * 10**9, it), 4.8, 1) for it in (1.0, 12.0))
    assert "over lo at 96 Gbit/s" in fast and "up to 1 more" in fast and "WARNING" not in fast
    assert "WARNING" in slow and "up to 6 more" in slow and "needs 20 Gbit/s" in slow
