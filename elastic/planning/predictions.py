"""Predictions of what a new plan would do, which the controller needs while the job trains. Pure.

`present` is always the running plan.
"""

from __future__ import annotations

from collections.abc import Collection
from itertools import chain

from everstep.elastic.planning.choice import (
    LayoutChoice,
    choose_replicas,
    is_worth_a_restart,
)
from everstep.elastic.planning.costs.step import (
    running_step,
)
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.plan import NoPlan, Plan
from everstep.elastic.protocol.topology import Member


def newcomers(shape: JobShape, situation: PlannerInput, present: Plan) -> tuple[Member, ...]:
    """Return the idle workers that a new plan would use, if such a plan pays off."""
    if len(present.placement) == shape.workers:
        return ()
    found = _placed_newcomers(shape, situation, present)
    if found or not situation.degraded:
        return found
    return _placed_newcomers(shape, situation.with_degraded(), present)


def _placed_newcomers(
    shape: JobShape, situation: PlannerInput, present: Plan
) -> tuple[Member, ...]:
    idle = situation.idle_in(present)
    if not idle:
        return ()
    choice = _choose(shape, situation, present, leaving=())
    if isinstance(choice, NoPlan) or not is_worth_a_restart(shape, choice, present):
        return ()
    placed = {member for row in choice.placement.rows.values() for _, member in row}
    return tuple(sorted(placed.intersection(idle)))


def throughputs(shape: JobShape, situation: PlannerInput, present: Plan) -> tuple[float, float]:
    """Return the throughput of the running plan, and that of a plan with the idle workers."""
    # The speed of guests may have been calibrated since the plan was made.
    before = (present if shape.megatron.modules else running_step(shape, present)).throughput
    choice = _choose(shape, situation, present, leaving=())
    return before, before if isinstance(choice, NoPlan) else choice.throughput


def without_leaving(
    shape: JobShape, situation: PlannerInput, present: Plan
) -> LayoutChoice | NoPlan:
    """Return the placement that a new plan would have without the GPUs that are leaving."""
    return _choose(shape, situation, present, _leaving(situation, present))


def can_replace(shape: JobShape, situation: PlannerInput, present: Plan) -> bool:
    """Return whether idle workers can replace all the GPUs that are due to leave the job."""
    leaving = _leaving(situation, present)
    if len(situation.idle_in(present)) < len(leaving):
        return False
    choice = _choose(shape, situation, present, leaving)
    return not isinstance(choice, NoPlan) and choice.gpus >= len(present.placement)


def _leaving(situation: PlannerInput, present: Plan) -> list[Member]:
    return [member for member in present.members if member.device in situation.leaving]


def _choose(
    shape: JobShape, situation: PlannerInput, present: Plan, leaving: Collection[Member]
) -> LayoutChoice | NoPlan:
    """Choose each worker's rank as if the `leaving` ones left, and the idle ones could join."""
    staying = present.members.difference(leaving)
    workers = {member.device: member for member in chain(staying, situation.idle_in(present))}
    refused = situation.guests_refused or situation.guests_paused
    shape = situation.restrict(shape)
    return choose_replicas(shape, present.rows, workers, situation.preferred, refused)
