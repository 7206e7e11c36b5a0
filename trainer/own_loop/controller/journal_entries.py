"""What everstep's loop adds to the journal entry of a plan. This module is pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from msgspec import UNSET
from msgspec.structs import replace

from everstep.elastic.controller import journal_entries
from everstep.elastic.planning.explain import few
from everstep.elastic.planning.situation import Answers
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.recovery import (
    GroupsNotKeptEntry,
    PlanEntry,
)
from everstep.elastic.protocol.session import StepProgress
from everstep.ntp.layout.atoms import AtomSizes
from everstep.trainer.own_loop.planning.expert_moves import moved_atoms
from everstep.trainer.own_loop.planning.recut_traffic import recut_elements


def plan_entry(
    plan: OwnLoopPlan, before: OwnLoopPlan | None, sizes: Sequence[AtomSizes], lost_steps: int
) -> PlanEntry:
    """Return the entry for a plan, with its EP groups and all that it keeps and moves.

    `sizes` gives, for each pipeline stage, the size of the smallest shardable units, such as KV
    groups. It is used to count the elements that resharding moves.
    """
    kept = plan.kept_gradients.kept_samples if plan.kept_gradients else 0
    stages = list(zip(plan.moves_of_stages, sizes, strict=True))
    entry = replace(
        journal_entries.plan_entry(plan, before, lost_steps),
        applies_vote=plan.apply_vote is not None,
        kept_samples=kept,
        redone_samples=plan.size_of(plan.resume_step) - kept if plan.redone else 0,
        first_sample=plan.first_sample,
        kept_replicas=plan.kept_replicas,
        moves=sum(
            len(plan.moves[index].moves) * count
            for index, count in Counter(index for index, _ in stages).items()
        ),
        moved_elements=sum(
            count * plan.moves[index].elements(size)
            for (index, size), count in Counter(stages).items()
        ),
        holders=plan.holders or UNSET,
        has_warning=plan.has_warning or UNSET,
    )
    moved = entry.moved_elements + recut_elements(plan, sizes) + _moved_experts(plan, sizes)
    return _with_ep_groups(replace(entry, moved_elements=moved), plan)


def _with_ep_groups(entry: PlanEntry, plan: OwnLoopPlan) -> PlanEntry:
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


def _moved_experts(plan: OwnLoopPlan, sizes: Sequence[AtomSizes]) -> int:
    if plan.experts is None:
        return 0
    return sum(
        atoms * size.of(plan.experts.axis)
        for stage, size in enumerate(sizes)
        for _, _, atoms in moved_atoms(plan, stage)
    )


def groups_not_kept(plan: OwnLoopPlan, before: OwnLoopPlan, answers: Answers) -> list[JournalEntry]:
    """Return the entry that says why replicas that lost no GPU rebuild their groups, if any do."""
    workers = list(few(_without_groups(plan, before, answers)))
    return [GroupsNotKeptEntry(generation=plan.generation, workers=workers)] if workers else []


def _without_groups(plan: OwnLoopPlan, before: OwnLoopPlan, answers: Answers) -> Iterator[str]:
    """Describe the workers that must rebuild process groups although their replica lost no GPU.

    Each description says where in the training step the worker stopped. If several workers stopped
    at the same point, only one of them is described.
    """
    kinds = [alike for alike in answers.groups if not alike[0].replica_groups_intact]
    if not kinds:
        return
    old = before.rows
    kept = set(plan.kept_replicas)
    changed = {plan.ep_group_of(n) for n in {*old, *plan.rows} if old.get(n) != plan.rows.get(n)}
    rebuilt = {n for n in plan.rows if n not in kept and plan.ep_group_of(n) not in changed}
    for alike in kinds:
        for answer in alike:
            if answer.step_progress is not None and answer.step_progress.slot.replica in rebuilt:
                yield f"{answer.member} {_where(answer.step_progress)}"
                break


def _where(step_progress: StepProgress) -> str:
    """Describe where in its step a worker stopped."""
    if step_progress.pending_generation:
        return f"in the barrier of generation {step_progress.pending_generation}"
    if step_progress.prepared > step_progress.committed:
        voted = "after" if step_progress.voted == step_progress.prepared else "in"
        return f"{voted} the vote of step {step_progress.prepared}"
    if step_progress.begun > step_progress.committed:
        return f"before the vote of step {step_progress.begun}"
    return f"before step {step_progress.committed + 1}"
