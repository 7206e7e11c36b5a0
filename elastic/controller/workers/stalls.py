"""The detection of a deadlock, in which all workers wait for each other. This module is pure.

When all workers of a node are waiting for other ranks, the node cannot tell for which rank. It only
reports that it is *stalled*, and under which plan (`health.liveness`). As long as some node is not
stalled, there is no deadlock: either a worker there is computing and has its own timeout, or the
node's agent is gone and its lease will expire. If all nodes are stalled, a message was lost
although no connection broke, and only the backend's timeout would end the wait. A tentative stall
counts only once a collective has timed out, on whichever node.

Workers that have committed the job's last step are ignored. The report that a stall is over arrives
with a delay, so all nodes must be stalled for longer than that delay.
"""

from __future__ import annotations

from collections.abc import Iterable

from everstep.elastic.protocol.topology import Member
from everstep.health.classify import COMPUTATION
from everstep.health.formatting import duration
from everstep.health.hangs import Hang, StackSnapshot, diagnose
from everstep.health.liveness import Stalled


class Stalls:
    """The nodes' reports that all their workers are waiting (stalls), which reveal a deadlock.

    Only stalls in the watched recovery generation count. `now` is a reading of one clock, in
    seconds.
    """

    def __init__(self) -> None:
        self._stalled: dict[int, Stalled] = {}
        self._watched = 0
        self.hang: Hang | None = None
        """The diagnosis of the hang, while all nodes are stalled."""
        self.workers: list[StackSnapshot] = []
        """Where each worker was in the latest deadlock."""
        self.is_in_step = False
        """Whether the latest deadlock was in the computation of a step, unlike one in a save."""
        self._all_stalled_at: float | None = None

    def watch(self, generation: int) -> None:
        """Start looking for deadlocks among the ranks of plan number `generation`, or stop if 0.

        Nodes that have already reported being stuck under that plan count too. Such a report can
        precede this call, because reports arrive in any order after a store outage.
        """
        self._watched = generation
        self._all_stalled_at = self.hang = None

    def record_stall(self, node: int, stall: Stalled | None) -> None:
        """Record that all workers of `node` are stuck waiting for other ranks.

        If `stall` is None, record that they are no longer stuck.
        """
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
        """Describe a deadlock of the `awaited` workers, naming the one that has waited longest.

        Returns None if any of these workers is not stuck, or if they have all been stuck for less
        than `grace_seconds`. With `names`, the description also names the ranks that caused the
        deadlock.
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
            self.workers = [worker for stall in stalls for worker in stall.workers]
            self.hang = diagnose(self.workers) if names else None
        if now - self._all_stalled_at < grace_seconds:
            return None
        self.is_in_step = longest.activity in COMPUTATION
        return (
            f"all workers wait for each other; {longest.device} has waited in {longest.activity} "
            f"for {duration(longest.waiting_seconds)}, more than "
            f"{duration(longest.deadline.seconds)} ({longest.deadline.basis})"
        ) + (f"; {self.hang}" if self.hang else "")

    def _longest(self, awaited: Iterable[Member]) -> Stalled | None:
        """Return the longest wait for other ranks among the `awaited` workers, if all are stuck."""
        if not self._watched or not self._stalled:
            return None
        stalls = []
        for member in awaited:
            stall = self._stalled.get(member.device.node)
            if stall is None or stall.generation != self._watched:
                return None
            # A guest that awaits a step is in no deadlock unless other ranks are.
            stalls += [] if stall.awaits_step else [stall]
        timed_out = [stall for stall in stalls if stall.has_timed_out]
        if not timed_out and any(stall.is_tentative for stall in stalls):
            return None
        return max(timed_out or stalls, key=lambda stall: stall.waiting_seconds, default=None)
