"""The oracle's checks of devices to avoid: draining, asked to drain, or quarantined.

Such a device gets no rank while the job can train on the others. As long as nodes only drain, no
worker is interrupted, so no step is redone.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Any

from clock import Clock
from sim_store import SimChange

from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.bans import Ban, Subject
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import QuarantinedEntry
from everstep.elastic.protocol.messages import AgentRecord, DrainRequested, Failed, Quiesce
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member

_OF_SIZES = Subject.SMALL_LAYOUTS, Subject.FEWER_REPLICAS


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
        self._placed: frozenset[Member] = frozenset()
        self._bans: tuple[Ban, ...] = ()
        self._new_bans: dict[str, tuple[Ban, ...]] = {}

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
            case FailureRecord() as record:
                self._bans = record.bans
            case Quiesce(reason=reason) if " leaving: " in reason:
                # A job that cannot spare its draining nodes stops at once, to save.
                self.is_calm = False
            case Quiesce(urgent=True, reason=reason):
                self._clock.check(not self.is_calm, f"a drain alone: {reason}")

    def noted(self, leader: str, note: JournalEntry) -> None:
        """A leader writes to the journal."""
        if isinstance(note, QuarantinedEntry):
            self._held[leader][note.device] = note.release_at

    def leads(self, leader: str) -> None:
        """A term begins, in which a process that has led before knows no more than another."""
        self._held.pop(leader, None)

    def bans(self, leader: str, record: FailureRecord) -> None:
        """A leader is about to store its bans, which its next plan respects already."""
        self._new_bans[leader] = record.bans

    def planned(self, leader: str, plan: Plan, seen: int) -> None:
        """A leader that knows the store up to revision `seen` is about to publish a plan."""
        now, check = self._clock.now, self._clock.check
        check(not (self.is_calm and plan.redone), f"a drain alone: {plan.reason}")
        known = [record for record, at in self._records.values() if at <= seen]
        draining = {record.node for record in known if record.draining}
        draining |= {node for node, (leaves, at) in self._asked.items() if leaves and at <= seen}
        held = {device for device, until in self._held[leader].items() if now < until}
        came = plan.members - self._placed if self._placed else set()
        self._placed = plan.members
        avoided = {m for m in plan.members if m.device.node in draining}
        avoided |= {m for m in came if str(m.device) in held}
        others = {
            member
            for record in known
            for member in record.ready
            if record.node not in draining and str(member.device) not in held
        }
        rerun = plan.pending_rerun
        if rerun is not None and not any(m.device in rerun.sitting_out for m in plan.members):
            # Its result proves nothing if the suspects take part.
            others = {member for member in others if member.device not in rerun.sitting_out}
        bans = self._new_bans.get(leader, self._bans)
        check(
            not avoided or not self._suffice(others - self._failed, bans),
            f"{sorted(avoided)} are placed, which were to be avoided: {plan.reason}",
        )

    def _suffice(self, members: set[Member], bans: tuple[Ban, ...]) -> bool:
        """Whether the job can train on these alone, in a layout that is not banned."""
        shape = self._shape
        banned = {name for ban in bans for name in ban.devices}
        per_node = Counter(m.device.node for m in members if str(m.device) not in banned)
        groups = sum(count // shape.tensor for count in per_node.values())
        if shape.rules.tensor_across_nodes:
            groups = per_node.total() // shape.tensor
        may_shrink = not any(ban.subject in _OF_SIZES for ban in bans)
        replicas = shape.megatron.fewest_replicas if may_shrink else shape.most_replicas
        return groups >= replicas * shape.stages
