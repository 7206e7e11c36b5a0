"""Estimates of what the whole job gains by excluding slow GPUs. Pure.

The ranks of a replica wait for each other, in collectives and along the pipeline. So a replica is
as slow as its slowest rank.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import replace

from everstep.elastic.planning.costs.step import slowed_time
from everstep.elastic.planning.predictions import without_leaving
from everstep.elastic.planning.shape.job_shape import JobShape, ScriptRules
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.plan import NoPlan, Plan
from everstep.health.events import DeviceId

MAX_TRIALS = 8


def kinds_of_work(shape: JobShape, plan: Plan) -> dict[DeviceId, Hashable]:
    """Label each GPU by its workload, so that GPUs with equal work in a step get equal labels."""
    kinds: dict[DeviceId, Hashable] = {}
    for replica, row in plan.rows.items():
        if plan.guest_of(replica) is None:
            kind = _role(shape.megatron, replica)
        else:
            # Guests time an attention call, which padding makes equal on all ranks of a TP degree.
            kind = "guest", plan.layout.replica(replica).degree, plan.stages_of(replica)
        kinds |= {member.device: (place.stage, kind) for place, member in row}
    return kinds


def _role(rules: ScriptRules, replica: int) -> Hashable:
    """Label a full replica by its MIMO module, or by its experts."""
    if rules.modules:
        return next(module for module in rules.modules if replica in module.ranks)
    # All replicas run the same number of microbatches, but some experts get more tokens.
    has_experts = rules.replicas_together > rules.context
    return replica % rules.replicas_together if has_experts else 0


def best_to_exclude(
    shape: JobShape,
    situation: PlannerInput,
    plan: Plan,
    slowness: Mapping[DeviceId, float],
    may: Collection[DeviceId],
) -> tuple[Sequence[DeviceId], float]:
    """Choose which slow GPUs to remove from the job, and return them with the resulting speedup.

    `slowness` has the slowdown factor of each slow GPU, and `may` lists the candidates. Spares
    replace the removed GPUs, or else their ranks stay vacant. A job with several replicas always
    keeps at least two.
    """
    slowest = sorted(may, key=lambda device: (-slowness[device], device))
    stays = slowed_time(shape, plan.rows, slowness)
    best: tuple[Sequence[DeviceId], float] = (), 0.0
    # Excluding one GPU gains nothing while another is just as slow.
    for count in sorted({min(n, len(may)) for n in (*range(1, MAX_TRIALS + 1), len(may))} - {0}):
        others = {
            device: factor for device, factor in slowness.items() if device not in slowest[:count]
        }
        leaving = (situation.leaving - situation.degraded).union(slowest[:count])
        choice = without_leaving(shape, replace(situation, leaving=leaving), plan)
        if not isinstance(choice, NoPlan) and len(choice.placement.rows) >= min(2, len(plan.rows)):
            gain = stays / slowed_time(shape, choice.placement.rows, others) - 1
            best = (slowest[:count], gain) if gain > best[1] else best
    return best
