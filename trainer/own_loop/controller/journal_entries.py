"""What everstep's loop adds to the journal entry of a plan. This module is pure."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from everstep.elastic.controller import journal_entries
from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.elastic.protocol.plan import Plan
from everstep.ntp.layout.atoms import AtomSizes
from everstep.trainer.own_loop.planning.expert_moves import moved_atoms
from everstep.trainer.own_loop.planning.recut_traffic import recut_elements


def plan_entry(
    plan: Plan, before: Plan | None, sizes: Sequence[AtomSizes], lost_steps: int
) -> PlanEntry:
    """Return the entry for a plan, with its EP groups and moved experts and optimizer shards."""
    entry = journal_entries.plan_entry(plan, before, sizes, lost_steps)
    moved = entry.moved_elements + recut_elements(plan, sizes) + _moved_experts(plan, sizes)
    return _with_ep_groups(replace(entry, moved_elements=moved), plan)


def _with_ep_groups(entry: PlanEntry, plan: Plan) -> PlanEntry:
    """Add the sizes of the expert-parallel groups to a plan's journal entry.

    The entry gets each group's current GPU count and the count without failures, per pipeline
    stage.
    """
    if (ep_groups := plan.ep_groups) is None:
        return entry
    members = (
        plan.by_ep_group.get(ep_group, ())
        for ep_group in range(ep_groups.replicas // ep_groups.size)
    )
    active = [sum(replica.degree for replica in ep_group) for ep_group in members]
    # Below the job's largest size, the EP groups beyond its current size do not count as lost.
    empty = [ep_group for ep_group, slots in enumerate(active) if not slots]
    for ep_group in empty[::-1][
        : len(active) - (plan.full_replicas or ep_groups.replicas) // ep_groups.size
    ]:
        del active[ep_group]
    return replace(entry, ep_groups=active, ep_group_slots=ep_groups.size * plan.layout.tp_base)


def _moved_experts(plan: Plan, sizes: Sequence[AtomSizes]) -> int:
    if plan.experts is None:
        return 0
    return sum(
        atoms * size.of(plan.experts.axis)
        for stage, size in enumerate(sizes)
        for _, _, atoms in moved_atoms(plan, stage)
    )
