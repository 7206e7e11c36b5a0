"""Adapts a plan to steps that keep the batch of their first attempt. This module is pure.

With train.batch_tolerance, such a step may have more microbatches than the plan's others, and then
needs another microbatch group and more memory.
"""

from __future__ import annotations

from msgspec.structs import replace

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron.full_replicas import rules_of
from everstep.elastic.planning.megatron.memory import allocations, largest_group
from everstep.elastic.planning.megatron.step import running_step
from everstep.elastic.protocol.deferral import Deferral
from everstep.elastic.protocol.plan import Plan


def repeating(shape: JobShape, plan: Plan, earlier: Deferral, last: int) -> Plan:
    """Give the steps of `plan` up to `last` the batches that they had in an `earlier` plan."""
    snapshots = plan.snapshots
    assert snapshots is not None
    before = Deferral.of(snapshots).repeating(earlier, plan.resume_step, last).before
    if not before:
        return plan
    group = snapshots.microbatch_group
    if (fewest := min(count for _, count in before)) < snapshots.deferred:
        limit = largest_group(shape, len(plan.full_tp_replicas), len(plan.guests))
        larger = replace(snapshots, deferred=fewest, microbatch_group=limit)
        # For the ranks this is only a limit, so the other steps keep their group.
        group = max(group, running_step(shape, replace(plan, snapshots=larger)).group)
    snapshots = replace(snapshots, deferred_before=before, microbatch_group=group)
    return replace(plan, snapshots=snapshots)


def has_room_to_repeat(shape: JobShape, plan: Plan, earlier: Deferral, step: int) -> bool:
    """Return whether `step` fits into the GPUs of `plan` with its `earlier` batch."""
    assert plan.snapshots is not None
    profile = rules_of(shape).memory
    if profile is None or earlier.at(step) >= plan.snapshots.deferred:
        return True
    repeats = repeating(shape, replace(plan, resume_step=step), earlier, step)
    (total, usual, _), (_, peak, _) = allocations(shape, plan), allocations(shape, repeats)
    return peak <= max(usual, total - (profile.total - profile.usable))
