"""Finds out when a collective has outlasted its timeout, which would end a job under torchrun.

torch's watchdog times each operation by the timeout of its group, and marks that group even though
it may not end the process. But the mark is permanent, and the watchdog does not see a communicator
that connects, a replayed CUDA graph or the link to a guest. A wait that causes no new mark might be
in any group, so it gets the longest timeout of all.

A timeout ends the job's plan only once no rank has begun a phase or read a microbatch for
Megatron's timeout. It also waits for a rank that copies a snapshot, or has time left for its data
loader or with the GIL. After a recovery in place or beside a guest, it waits for one that starts or
compiles, because the others may have been ready long before.

torch itself may still raise meanwhile, for example in gloo. If all waiting ranks hold the GIL, only
the deadlines of `health.liveness` apply.
"""

from __future__ import annotations

from collections.abc import Collection

from everstep.trainer.features.in_place.communicators.status import GroupTimeout


class CollectiveTimer:
    """Times a rank's present wait from samples, so that it costs a healthy step nothing."""

    def __init__(self) -> None:
        self.longest_timeout = 0.0
        self._since: float | None = None
        self._marked_before: set[str] = set()

    def exceeded(self, groups: Collection[GroupTimeout], now: float, *, has_moved: bool) -> float:
        """Return the timeout that the wait has exceeded, or 0. If the rank moved, one begins."""
        self.longest_timeout = max((group.seconds for group in groups), default=0.0)
        marked = [group for group in groups if group.has_expired]
        if has_moved or self._since is None:
            self._since = now
            self._marked_before = {group.name for group in marked}
        if expired := [group.seconds for group in marked if group.name not in self._marked_before]:
            return min(expired)
        return self.longest_timeout if now - self._since > self.longest_timeout else 0.0
