"""The multi-node NVLink domain (fabric) of each node. This module is pure.

A node's workers report its domain. If they find none, its Kubernetes label counts. A lost node
keeps its domain, which is where its ranks belong, and a new leader finds that in the journal.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.protocol.journal.job import NvlinkDomainEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.messages import AgentRecord


class Fabrics:
    """The domains that are known so far. `labels` has those of Kubernetes nodes, by node name."""

    def __init__(self) -> None:
        self.labels: dict[str, str] = {}
        self._entries: dict[int, NvlinkDomainEntry] = {}
        self._listed: tuple[tuple[int, str], ...] | None = None

    def recall(self, journaled: Journaled) -> None:
        """Restore what earlier leaders knew, since a recovery cannot wait for the labels."""
        for entry in journaled.of(NvlinkDomainEntry):
            self._entries[entry.node] = entry
            self._listed = None
            if entry.label_of:
                self.labels[entry.label_of] = entry.domain

    def update(self, agents: Iterable[AgentRecord]) -> Iterator[NvlinkDomainEntry]:
        """Record the domains of these agents' nodes, and yield an entry for each that changed."""
        for agent in agents:
            known = self._entries.get(agent.node)
            domain = agent.fabric or self.labels.get(agent.kube_node, "")
            if agent.ready and domain != (known.domain if known else ""):
                self._entries[agent.node] = entry = NvlinkDomainEntry(
                    node=agent.node,
                    domain=domain,
                    label_of="" if agent.fabric else agent.kube_node,
                    number=known.number + 1 if known else 1,
                )
                self._listed = None
                yield entry

    def added_to(self, shape: JobShape) -> JobShape:
        """Return `shape` with the present domains. It is the same object if it already has them."""
        if self._listed is None:
            named = ((node, entry.domain) for node, entry in self._entries.items() if entry.domain)
            self._listed = tuple(sorted(named))
        if not self._entries or shape.megatron.fabrics is self._listed:
            return shape
        return shape.with_megatron(fabrics=self._listed)
