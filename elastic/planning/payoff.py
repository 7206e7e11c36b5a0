"""Whether a faster layout is worth the pause that it takes to get there. Pure.

On 16,384 GPUs, with a failure every three hours and a pause of three minutes, a layout must add
1.7% of throughput. A drain, or a size that the user requests, never waits for this.
"""

from __future__ import annotations

RECENT_PAUSES = 5
"""The number of measured pauses whose median predicts the next one."""


def pays(before: float, after: float, pause_seconds: float, between_failures: float) -> bool:
    """Return whether the job should pause to raise its throughput from `before` to `after`.

    The next recovery would make the same change for free, so the gain lasts only until the next
    failure. Failures come at random, so that is always `between_failures` seconds away, however
    long the job has run without one.
    """
    return (after - before) * between_failures > before * pause_seconds
