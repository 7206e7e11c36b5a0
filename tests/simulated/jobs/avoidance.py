"""The oracle's checks of devices to avoid: draining, asked to drain, or quarantined.

Such a device gets no position while other devices are available. As long as nodes only drain, no
worker is interrupted, so no step is redone.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Any

from clock import Clock
from sim_store import SimChange

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import QuarantinedEntry
from everstep.elastic.protocol.messages import AgentRecord, DrainRequested, Failed, Quiesce
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member


class Avoidance:
    """Sees the store and the notes of leaders. `is_calm`: nothing happened yet but drains, and the
    deaths of fork servers."""

    def __init__(self, clock: Clock, shape: JobShape) -> None:
        self.is_calm = True
        self._clock = clock
        self._shape = shape
        self._records: dict[int, tuple[AgentRecord, int]] = {}
        self._asked: dict[int, tuple[bool, int]] = {}
        self._failed: set[Member] = set()
        self._held: defaultdict[str, dict[str, float]] = defaultdict(dict)
        self._placed: set[Member] = set()

    def has_agent(self, node: int) -> bool:
        """Whether the store has a record of an agent of this node."""
        return node in self._records

    def observe(self, change: SimChange, before: Any) -> None:
        """A write to the store."""
        match change.value:
            case None if isinstance(before, AgentRecord):
                self._records.pop(before.node, None)
            case AgentRecord() as record:
                self._records[record.node] = record, change.revision
            case DrainRequested(node, reason):
                self._asked[node] = bool(reason), change.revision
            case Failed() as failed:
                self._failed.add(failed.member)
            case Quiesce(urgent=True, reason=reason):
                self._clock.check(not self.is_calm, f"a drain alone: {reason}")

    def _copies_without(self, plan: Plan, members: set[Member]) -> int:
        """How often the state would be held if these had no place; 2 in a job of one replica.

        Each replica with a complete slot counts. Where several teams own experts, each team counts
        once, since its replicas hold different experts.
        """
        shape, ep_groups = self._shape, self._shape.ep_groups
        if shape.replicas == 1:
            return 2
        size = (
            ep_groups.size
            if ep_groups and ep_groups.atoms and ep_groups.size < shape.replicas
            else 1
        )
        left = Counter(p.slot_ref for p, member in plan.placement if member not in members)
        return len({ref.replica // size for ref, count in left.items() if count == shape.stages})

    def noted(self, leader: str, note: JournalEntry) -> None:
        """A leader writes to the journal."""
        if isinstance(note, QuarantinedEntry):
            self._held[leader][note.device] = note.release_at

    def planned(self, leader: str, plan: Plan, seen: int) -> None:
        """A leader that knows the store up to revision `seen` is about to publish a plan."""
        now, check = self._clock.now, self._clock.check
        check(not (self.is_calm and plan.redone), f"a drain alone: {plan.reason}")
        known = [record for record, at in self._records.values() if at <= seen]
        draining = {record.node for record in known if record.draining}
        draining |= {node for node, (leaves, at) in self._asked.items() if leaves and at <= seen}
        held = {device for device, until in self._held[leader].items() if now < until}
        placed = {member for _, member in plan.placement}
        came = placed - self._placed if self._placed else set()
        self._placed = {member for _, member in plan.participants}
        avoided = {m for m in placed if m.device.node in draining}
        quarantined = {m for m in came if str(m.device) in held}
        if self._copies_without(plan, quarantined) > 1:
            avoided |= quarantined
        others = {
            member
            for record in known
            for member in record.ready
            if record.node not in draining and str(member.device) not in held
        }
        enough = len(others - self._failed) >= self._shape.stages
        check(
            not avoided or not enough or not self._shape.rules.tensor_across_nodes,
            f"{sorted(avoided)} are placed, which were to be avoided",
        )
