"""What Megatron's loop adds to the journal entries of a plan. This module is pure."""

from __future__ import annotations

from msgspec import UNSET
from msgspec.structs import replace

from everstep.elastic.checkpoint.manifest import Tier
from everstep.elastic.controller import journal_entries
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron.memory import allocations
from everstep.elastic.protocol.journal.recovery import PlanEntry, RestoredEntry
from everstep.elastic.protocol.megatron_plan import MegatronPlan


def plan_entry(
    plan: MegatronPlan, before: MegatronPlan | None, shape: JobShape, lost_steps: int
) -> PlanEntry:
    """Return the entry for a plan, with its guests and the state that its ranks load."""
    megatron_part = plan.megatron
    if before is not None:
        lost_steps -= sum(map(before.skips, range(plan.resume_step, plan.resume_step + lost_steps)))
    entry = journal_entries.plan_entry(plan, before, lost_steps)
    if megatron_part.memory is not None:
        allocatable, of_whole, of_guest = allocations(
            shape.with_megatron(memory=megatron_part.memory), plan
        )
        entry = replace(
            entry,
            allocatable_bytes=allocatable,
            expected_peak_bytes=of_whole,
            expected_guest_peak_bytes=of_guest or UNSET,
        )
    of_guests = (guest.recomputed for guest in plan.guests)
    recomputed = max(megatron_part.recomputed, megatron_part.catch_up_recomputed, *of_guests)
    return replace(
        entry,
        state_source=plan.state_source,
        snapshot=megatron_part.restore.step if megatron_part.restore else None,
        snapshot_folder=megatron_part.folder or None,
        snapshot_copies=2 if megatron_part.buddies else 1,
        saves_first=megatron_part.saves_first,
        guests=journal_entries.guests_of(plan),
        why_no_guests=megatron_part.why_no_guests or None,
        deferred_samples=megatron_part.deferred * shape.micro_batch_size,
        caught_up_samples=megatron_part.caught_up * shape.micro_batch_size or UNSET,
        recomputed_layers=recomputed.layers or UNSET,
        recomputes_swiglu=recomputed.swiglu or UNSET,
        watch_until=megatron_part.watch_until or UNSET,
    )


def restored_entry(plan: MegatronPlan) -> RestoredEntry:
    """Return the entry for a rollback, which names a snapshot or one of Megatron's checkpoints."""
    entry = journal_entries.restored_entry(plan)
    megatron_part = plan.megatron
    if megatron_part.restore is not None:
        tier = Tier.SHARED if megatron_part.folder else "memory"
        return replace(entry, checkpoint=megatron_part.restore.folder, tier=tier)
    if plan.checkpoint is not None:
        return replace(entry, checkpoint=f"iter_{plan.resume_step:07}")
    return entry
