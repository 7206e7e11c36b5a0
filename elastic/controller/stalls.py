"""Whether all workers of a job wait for each other: a deadlock.

Pure. A node whose workers all wait for others cannot know for which worker they wait: it reports
that it is stalled, and in which generation (`health.liveness`). As long as a node with an awaited
worker is not stalled, some worker there computes, and its own deadlines are watched, or its agent
is gone, and its lease ends. If all such nodes are stalled, a message was lost without a broken
connection, and nothing but a timeout of the backend would end the wait.

A node goes on before its report of that arrives, and a worker that has committed the last step is
not awaited. So all nodes must be stalled for longer than a report takes.
"""

from __future__ import annotations

from collections.abc import Iterable

from everstep.elastic.protocol.topology import Member
from everstep.health.formatting import duration
from everstep.health.hangs import Hang, diagnose
from everstep.health.liveness import Stalled


class Stalls:
    """The stalls that nodes report, and whether all nodes are stalled in the watched generation.

    `now` is a reading of one clock, in seconds.
    """

    def __init__(self) -> None:
        self._stalled: dict[int, Stalled] = {}
        self._watched = 0
        self.hang: Hang | None = None
        """Who is to blame, while all are stalled."""
        self._all_stalled_at: float | None = None

    def watch(self, generation: int) -> None:
        """Count the stalls in `generation`, also those reported before; 0: count none.

        After an outage of the store all reports arrive at once, in any order: that of a stall in
        the first steps of a generation may precede one that its groups are built.
        """
        self._watched = generation
        self._all_stalled_at = self.hang = None

    def record_stall(self, node: int, stall: Stalled | None) -> None:
        """`node` is stalled now; None: it is not."""
        if stall is not None:
            self._stalled[node] = stall
        else:
            self._stalled.pop(node, None)

    def postpone(self, seconds: float) -> None:
        """No report could arrive for so many seconds."""
        if self._all_stalled_at is not None:
            self._all_stalled_at += seconds

    def cause(
        self, awaited: Iterable[Member], now: float, grace_seconds: float, names: bool = True
    ) -> str | None:
        """Why none of `awaited` can go on, naming the longest wait.

        None: one of them may go on, or all have been waiting for less than `grace_seconds`.
        `names`: it is found out who is to blame.
        """
        longest = self._longest(awaited)
        if longest is None:
            self._all_stalled_at = self.hang = None
            return None
        if self._all_stalled_at is None:
            self._all_stalled_at = now
            stalls = (each for each in self._stalled.values() if each.generation == self._watched)
            self.hang = diagnose([w for each in stalls for w in each.workers]) if names else None
        if now - self._all_stalled_at < grace_seconds:
            return None
        return (
            f"everybody waits for others, {longest.device} in {longest.activity} of step "
            f"{longest.step} for {duration(longest.waiting_seconds)}, more than "
            f"{duration(longest.deadline.seconds)} ({longest.deadline.basis})"
        ) + (f"; {self.hang}" if self.hang else "")

    def _longest(self, awaited: Iterable[Member]) -> Stalled | None:
        """The longest wait; None: one of `awaited` may go on, or `awaited` is empty."""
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
