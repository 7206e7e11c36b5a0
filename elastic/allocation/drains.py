"""The rules for when a job leaves a node that Slurm is draining.

Slurm lets a running job finish on a draining node, and the node stays allocated to the job either
way. So the job leaves the node only if spares can take over all of its work, or if it is faulty.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence, Set

from everstep.elastic.protocol.topology import Member
from everstep.health.node_signals import NodeState

OF_OTHER_JOBS = ("kill task failed", "batch job complete failure", "prolog error", "epilog error")
"""The drain reasons that Slurm itself sets after it failed to start or clean up a job."""


class SlurmNode(NodeState, frozen=True):
    """A node as sinfo reports it. `is_failing` is set for the states FAIL and FAILING."""

    is_failing: bool = False

    def is_faulty(self, fault_words: Sequence[str]) -> bool:
        """Return whether the node is failing, or one of `fault_words` is in its drain reason.

        Only whole words match.
        """
        reason = self.reason.lower()
        if self.is_failing or reason.startswith(OF_OTHER_JOBS):
            return self.is_failing
        return any(
            re.search(rf"(?<![a-z]){re.escape(word.lower())}(?![a-z])", reason)
            for word in fault_words
        )


class Spares:
    """A check of which draining nodes can be replaced by spare GPUs.

    `needed` is the number of workers in the job at its full size.
    """

    def __init__(self, needed: int) -> None:
        self._needed = needed
        self._insufficient: Set[Member] | None = None

    def can_replace(
        self, draining: Collection[int], usable: Set[Member], working: Collection[Member]
    ) -> set[int]:
        """Return the `draining` nodes whose work spare GPUs can take over completely.

        `usable` are the ready workers that the job may use, including spares. `working` are the
        workers that currently train.
        """
        if len(working) < self._needed:
            # The planner may reject spares, such as quarantined or slow ones. Counting on the same
            # workers again would move the work away and back forever.
            self._insufficient = usable
        if usable == self._insufficient:
            return set()
        on_node = _by_node(usable)
        at_work = _by_node(working)
        surplus = len(usable) - self._needed
        replaced = set()
        # Idle nodes come first, so that no work moves from one draining node to another.
        for node in sorted(draining, key=lambda node: (at_work[node], node)):
            if on_node[node] <= surplus:
                surplus -= on_node[node]
                replaced.add(node)
        return replaced


def _by_node(workers: Iterable[Member]) -> Counter[int]:
    return Counter(worker.device.node for worker in workers)
