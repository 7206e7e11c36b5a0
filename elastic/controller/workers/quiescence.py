"""The wait for the workers to stop (quiesce) before a new plan is made. This module is pure.

Every live worker of the current plan reports that it has stopped. A worker that does not report in
time is killed (fenced), and its failure is awaited instead.

If no failure explains why the workers must stop, an agent may have vanished unnoticed. Every agent
is then asked to answer at once. The job continues without a node that stays silent, and the node
may rejoin. If most nodes are silent, the cause is more likely the leader, the store or the file
system, so they all get much more time.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from msgspec.structs import replace

from everstep.elastic.protocol.journal.job import AgentsSilentEntry
from everstep.elastic.protocol.messages import NodeReport, Origin, Quiesced
from everstep.elastic.protocol.snapshots import HeldSnapshot, SnapshotId
from everstep.elastic.protocol.topology import Member

MAJORITY_PATIENCE = 20
"""The multiple of health.agent_timeout_seconds for which a silent majority is awaited."""


class Quiescence:
    """The controller's wait for all workers to stop training before a reconfiguration.

    The `awaited` workers must report that they stopped within `timeout_seconds` from `now`. The
    `lost` workers have failed and cannot report.
    """

    def __init__(
        self,
        awaited: Iterable[Member],
        now: float,
        timeout_seconds: float,
        lost: Iterable[Member] = (),
    ) -> None:
        self.awaited = set(awaited)
        """The workers that have not yet reported that they stopped."""
        self.lost = set(lost)
        self.answers: dict[Member, Quiesced] = {}
        self.snapshots: dict[int, tuple[HeldSnapshot, ...]] = {}
        """The snapshots in the memory of each node that has reported."""
        self.resting: dict[Member, Origin] = {}
        """The workers, even idle ones, whose process has run the script."""
        self._began_at = now
        self.timeout_seconds = timeout_seconds
        self._deadline = now + timeout_seconds
        self._silent_nodes: set[int] = set()
        self._agent_deadline = self._majority_deadline = math.inf
        self.agents_asked = 0
        self.has_fenced = False
        """Whether the agents were told to kill the workers that did not stop in time."""

    def expect_agents(self, nodes: Iterable[int], deadline: float) -> None:
        """Require the agents of `nodes` to show that they are alive by `deadline`."""
        self._silent_nodes = set(nodes)
        self._agent_deadline = deadline
        self.agents_asked = len(self._silent_nodes)

    def add_report(self, report: NodeReport) -> None:
        """Add a node's report that its workers have stopped. Ignore those that are not awaited."""
        for answer in report.workers:
            if answer.origin is not Origin.NEW:
                self.resting[answer.member] = answer.origin
            if answer.member in self.awaited:
                self.awaited.remove(answer.member)
                self.answers.setdefault(answer.member, answer)
        self.snapshots[report.node] = report.snapshots
        self.record_agent_alive(report.node)

    def forget_memory(self, node: int) -> None:
        """Forget a node's in-memory snapshots, which were lost when its agent restarted."""
        self.snapshots.pop(node, None)

    def forget_shard(self, node: int, snapshot: SnapshotId, rank: int) -> None:
        """Forget a node's copy of one rank's snapshot shard, which the node has dropped."""
        if node in self.snapshots:
            self.snapshots[node] = tuple(
                replace(held, ranks=tuple(other for other in held.ranks if other != rank))
                if held.snapshot == snapshot
                else held
                for held in self.snapshots[node]
            )

    def record_agent_alive(self, node: int) -> None:
        """Record that the agent of `node` has answered the liveness check."""
        self._silent_nodes.discard(node)

    def await_failure(self, member: Member) -> None:
        """Wait again for a worker that has answered, because it is being killed."""
        self.awaited.add(member)

    def excuse(self, member: Member) -> None:
        """Stop waiting for a worker that lives, but may never be able to answer."""
        self.awaited.discard(member)

    def record_lost(self, member: Member) -> None:
        """Stop waiting for the worker `member`, which has failed."""
        if member in self.awaited:
            self.awaited.remove(member)
            self.lost.add(member)

    def postpone(self, seconds: float) -> None:
        """Extend all deadlines by a time in which nobody could report, or nobody listened."""
        self._began_at += seconds
        self._deadline += seconds
        self._agent_deadline += seconds
        self._majority_deadline += seconds

    def waited(self, now: float) -> float:
        """Return the seconds since the workers were told to stop, excluding store outages."""
        return now - self._began_at

    def is_late(self, now: float) -> bool:
        """Return whether the deadline for the workers to stop has passed."""
        return now >= self._deadline

    def extend(self, now: float, timeout_seconds: float) -> None:
        """Give the workers that have not stopped yet another `timeout_seconds` from `now`."""
        self.timeout_seconds = timeout_seconds
        self._deadline = now + timeout_seconds

    def record_fences(self, now: float, timeout_seconds: float) -> None:
        """Give the agents `timeout_seconds` to kill the workers that did not stop."""
        self.has_fenced = True
        self.extend(now, timeout_seconds)

    def excuse_majority(self, now: float, timeout_seconds: float) -> list[AgentsSilentEntry]:
        """Give the agents more time for as long as most of them are silent, up to a limit."""
        silent = len(self._silent_nodes)
        entries = []
        if 2 * silent <= self.agents_asked:
            return []
        if now >= self._agent_deadline and self._majority_deadline == math.inf:
            seconds = MAJORITY_PATIENCE * timeout_seconds
            self._majority_deadline = now + seconds
            entries = [AgentsSilentEntry(silent=silent, asked=self.agents_asked, seconds=seconds)]
        if now < self._majority_deadline < math.inf:
            # When the common cause ends, the last agents get as long as they would have had.
            self._agent_deadline = now + timeout_seconds
            self.extend(now, self.timeout_seconds)
        return entries

    def silent_nodes(self, now: float) -> list[int]:
        """Return the nodes whose agents did not answer the liveness check in time."""
        return sorted(self._silent_nodes) if now >= self._agent_deadline else []
