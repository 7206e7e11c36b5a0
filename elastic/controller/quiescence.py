"""Which workers still have to stop for an announced generation.

Pure. Every involved worker that is alive reports where it stopped. One that does not in time is
fenced, and its failure is awaited instead. If no failure explains why the generation was announced,
some agent may be gone without a sign. Then every agent is asked to answer at once, which takes no
longer than a message, and a node whose agent does not answer is lost.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Set

from msgspec.structs import replace

from everstep.elastic.planning.situation import Answers
from everstep.elastic.protocol.messages import NodeReport
from everstep.elastic.protocol.snapshots import HeldSnapshot, SnapshotId
from everstep.elastic.protocol.topology import Member


class Quiescence:
    """The answers to one announcement: `awaited` are to answer within `timeout_seconds` from `now`;
    `lost` cannot answer. Times are in seconds.

    What the `unsound` hold does not count, whatever they answer: the announcement may sever the
    collective that finds their state wrong before they have its result themselves.
    """

    def __init__(
        self,
        awaited: Iterable[Member],
        now: float,
        timeout_seconds: float,
        lost: Iterable[Member] = (),
        unsound: tuple[Member, ...] = (),
    ) -> None:
        # Answers are kept under the members of the plan, not under their equals in a report: that
        # makes it cheaper to compare tens of thousands of them with the plan, and to free them.
        self._awaited = {member: member for member in awaited}
        self.lost = set(lost)
        self._unsound = unsound
        self.answers = Answers()
        self.snapshots: dict[int, tuple[HeldSnapshot, ...]] = {}
        """What each node that has reported holds in its memory, under Megatron's own loop."""
        self._began_at = now
        self.timeout_seconds = timeout_seconds
        self._deadline = now + timeout_seconds
        self._silent_nodes: set[int] = set()
        self._agent_deadline = math.inf

    def expect_agents(self, nodes: Iterable[int], deadline: float) -> None:
        """The agents of `nodes` are to answer by `deadline`."""
        self._silent_nodes, self._agent_deadline = set(nodes), deadline

    @property
    def awaited(self) -> Set[Member]:
        """The workers that have not answered yet."""
        return self._awaited.keys()

    def add_report(self, report: NodeReport) -> None:
        """Add a node's answers, except those of workers that are not awaited, or no longer."""
        for answer in report.workers:
            if (member := self._awaited.pop(answer.member, None)) is not None:
                counted = (
                    replace(answer, step_progress=None, replica_groups_intact=False)
                    if member in self._unsound
                    else answer
                )
                self.answers.add_answer(counted, member)
        self.snapshots[report.node] = report.snapshots
        self.record_agent_alive(report.node)

    def forget_memory(self, node: int) -> None:
        """The node has a new agent, which holds none of the snapshots that were reported."""
        self.snapshots.pop(node, None)

    def forget_share(self, node: int, snapshot: SnapshotId, rank: int) -> None:
        """The node has dropped its copy of a rank's share."""
        if node in self.snapshots:
            self.snapshots[node] = tuple(
                replace(held, ranks=tuple(each for each in held.ranks if each != rank))
                if held.snapshot == snapshot
                else held
                for held in self.snapshots[node]
            )

    def record_agent_alive(self, node: int) -> None:
        """The agent of `node` answered."""
        self._silent_nodes.discard(node)

    def record_lost(self, member: Member) -> None:
        """`member` failed; if it was awaited, it will not answer."""
        if self._awaited.pop(member, None) is not None:
            self.lost.add(member)

    def postpone(self, seconds: float) -> None:
        """Extend all deadlines by a time in which no report could arrive."""
        self._began_at += seconds
        self._deadline += seconds
        self._agent_deadline += seconds

    def waited(self, now: float) -> float:
        """The seconds since the announcement in which reports could arrive."""
        return now - self._began_at

    def is_late(self, now: float) -> bool:
        """Whether the deadline of the workers has passed."""
        return now >= self._deadline

    def extend(self, now: float, timeout_seconds: float) -> None:
        """Give the workers that are late `timeout_seconds` more, from `now` on."""
        self.timeout_seconds = timeout_seconds
        self._deadline = now + timeout_seconds

    def silent_nodes(self, now: float) -> list[int]:
        """The nodes whose agents did not answer in time."""
        return sorted(self._silent_nodes) if now >= self._agent_deadline else []
