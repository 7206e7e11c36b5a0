"""Adapts a plan to steps that keep the batch of their first attempt. This module is pure.

With train.batch_tolerance, such a step may have more microbatches than the plan's others, and then
may need more memory.
"""

from __future__ import annotations

from msgspec.structs import replace

from everstep.elastic.planning.costs.memory import allocations
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.protocol.deferral import Deferral
from everstep.elastic.protocol.plan import Plan


def repeating(plan: Plan, earlier: Deferral, last: int) -> Plan:
    """Give the steps of `plan` up to `last` the batches that they had in an `earlier` plan."""
    megatron_part = plan.megatron
    before = Deferral.of(megatron_part).repeating(earlier, plan.resume_step, last).before
    flat = tuple((end, *sizes) for end, sizes in before)
    return replace(plan, megatron=replace(megatron_part, deferred_before=flat))


def has_room_to_repeat(shape: JobShape, plan: Plan, earlier: Deferral, step: int) -> bool:
    """Return whether `step` fits into the GPUs of `plan` with its `earlier` batch."""
    profile = shape.megatron.memory
    if profile is None or earlier.at(step).caught_up <= plan.megatron.caught_up:
        return True
    repeats = repeating(replace(plan, resume_step=step), earlier, step)
    total, usual, _ = allocations(shape, plan)
    _, peak, _ = allocations(shape, repeats)
    return peak <= max(usual, total - (profile.total - profile.usable))
