"""The detection of a deadlock, in which all workers wait for each other. This module is pure.

A node whose workers all wait for others cannot know for which worker they wait. It reports that it
is stalled, and in which plan generation (`health.liveness`). If a node with an awaited worker is
not stalled, then either a worker there is computing under its own deadlines, or the agent is gone
and its lease will end. If all such nodes are stalled, a message was lost without a broken
connection, and only the backend's timeout would end the wait.

A node's report that its stall is over arrives with a delay, and a worker that has committed the
last step is not awaited. So all nodes must be stalled for longer than a report takes.
"""

from __future__ import annotations

from collections.abc import Iterable

from everstep.elastic.protocol.topology import Member
from everstep.health.formatting import duration
from everstep.health.hangs import Hang, diagnose
from everstep.health.liveness import Stalled


class Stalls:
    """The nodes' reports that all their workers are waiting (stalls), which reveal a deadlock.

    Only stalls in the watched plan generation count. `now` is a reading of one clock, in seconds.
    """

    def __init__(self) -> None:
        self._stalled: dict[int, Stalled] = {}
        self._watched = 0
        self.hang: Hang | None = None
        """The diagnosis of the hang, while all nodes are stalled."""
        self._all_stalled_at: float | None = None

    def watch(self, generation: int) -> None:
        """Count only stalls in plan `generation`, including those already reported. 0 is none.

        After an outage of the store, all reports arrive at once and in any order. A stall in a
        generation's first steps may then be reported before the creation of its process groups.
        """
        self._watched = generation
        self._all_stalled_at = self.hang = None

    def record_stall(self, node: int, stall: Stalled | None) -> None:
        """Record that all workers of `node` are waiting, or with None that they are not."""
        if stall is not None:
            self._stalled[node] = stall
        else:
            self._stalled.pop(node, None)

    def postpone(self, seconds: float) -> None:
        """Delay the detection of a deadlock by the length of a store outage."""
        if self._all_stalled_at is not None:
            self._all_stalled_at += seconds

    def cause(
        self, awaited: Iterable[Member], now: float, grace_seconds: float, names: bool = True
    ) -> str | None:
        """Describe the deadlock of the `awaited` workers by its longest wait.

        Returns None if one of them may continue, or if all have waited for less than
        `grace_seconds`. With `names`, the culprits are identified too.
        """
        longest = self._longest(awaited)
        if longest is None:
            self._all_stalled_at = self.hang = None
            return None
        if self._all_stalled_at is None:
            self._all_stalled_at = now
            stalls = (
                stall for stall in self._stalled.values() if stall.generation == self._watched
            )
            self.hang = diagnose([w for stall in stalls for w in stall.workers]) if names else None
        if now - self._all_stalled_at < grace_seconds:
            return None
        return (
            f"all workers wait for each other; {longest.device} has waited in {longest.activity} "
            f"of step {longest.step} for {duration(longest.waiting_seconds)}, more than "
            f"{duration(longest.deadline.seconds)} ({longest.deadline.basis})"
        ) + (f"; {self.hang}" if self.hang else "")

    def _longest(self, awaited: Iterable[Member]) -> Stalled | None:
        """Return the longest wait of the `awaited` workers, or None unless they are all stuck."""
        if not self._watched or not self._stalled:
            return None
        stalls = []
        for member in awaited:
            stall = self._stalled.get(member.device.node)
            if stall is None or stall.generation != self._watched:
                return None
            # A guest that awaits a step is in no deadlock unless other ranks are.
            stalls += [] if stall.awaits_step else [stall]
        return max(stalls, key=lambda stall: stall.waiting_seconds, default=None)
