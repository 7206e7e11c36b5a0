"""Estimates of what the whole job gains by rebalancing or excluding slow GPUs. Pure.

The ranks of a replica wait for each other, in collectives and along the pipeline. So a replica is
as slow as its slowest rank, and a slow GPU with little work may cost nothing.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from everstep.elastic.planning.job_shape import JobShape, SplitBatchBy
from everstep.elastic.planning.pace import paces, slot_work
from everstep.elastic.planning.placement import Row
from everstep.elastic.planning.planner import Planner, Slowness
from everstep.elastic.planning.replica_speed import ReplicaSpeed
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.plan import Plan
from everstep.health.events import DeviceId
from everstep.ntp.layout.atoms import EXPERT, EXPERT_BLOCK
from everstep.ntp.layout.geometry import ParallelLayout

ALIKE = 1.03
"""The ratio up to which the work of two ranks counts as equal. Even at full TP, shards differ by a
row or column."""
MAX_TRIALS = 8


def kinds_of_work(planner: Planner[Any], plan: Plan) -> dict[DeviceId, Hashable]:
    """Label each GPU by its workload, so that GPUs with equal work in a step get equal labels."""
    kinds: dict[DeviceId, Hashable] = {}
    known: dict[Hashable, list[int]] = {}
    shape = planner.shape
    stages = planner.shape.stage_works
    has_experts = any(work.of(EXPERT) or work.of(EXPERT_BLOCK) for work in stages)
    for layout, samples in zip(plan.layout.replicas, planner.roles(plan), strict=True):
        if plan.guest_of(layout.replica) is not None:
            # Guests time an attention call, which padding makes equal on all ranks of a TP degree.
            row = plan.rows[layout.replica]
            sizes = (layout.degree, plan.stages_of(layout.replica))
            kinds |= {member.device: ("guest", at.stage, *sizes) for at, member in row}
            continue
        shards = None if layout.degree == shape.tensor else layout.replica
        for (_, stage, slot), member in plan.rows[layout.replica]:
            if (works := known.get((shards, stage))) is None:
                own = [slot_work(layout.shards, n, stages[stage]) for n in range(shape.tensor)]
                works = known[shards, stage] = [min(w for w in own if w * ALIKE >= o) for o in own]
            # Some experts get more tokens than others.
            experts = (shards, slot) if has_experts else None
            kinds[member.device] = stage, layout.degree, works[slot], experts, samples
    return kinds


def speeds_by_devices(
    shape: JobShape, layout: ParallelLayout, rows: Mapping[int, Row], slowness: Slowness
) -> dict[int, ReplicaSpeed]:
    """Estimate each replica's time per sample, given the slowdown factors of the slow GPUs.

    The unit of time is one multiplication on a healthy GPU.
    """
    by_degree = paces(shape)
    stages = shape.stage_works
    speeds = {}
    for replica in layout.replicas:
        slow = (
            slowness[member.device]
            * (slot_work(replica.shards, slot, stages[stage]) + stages[stage].replicated)
            for (_, stage, slot), member in (rows[replica.replica] if slowness else ())
            if member.device in slowness
        )
        speeds[replica.replica] = ReplicaSpeed(max((by_degree[replica.degree], *slow)), replica)
    return speeds


def gain_of_rebalancing(planner: Planner[Any], plan: Plan, slowness: Slowness) -> float:
    """Return the fraction by which splitting the batch again would speed up the job."""
    if planner.shape.split_batch_by is not SplitBatchBy.SPEED:
        return 0.0
    now = planner.sample_time(plan.layout, plan.rows, slowness, plan.batch_split)
    return now / planner.sample_time(plan.layout, plan.rows, slowness) - 1


def best_to_exclude(
    planner: Planner[Any],
    situation: PlannerInput,
    plan: Plan,
    slowness: Slowness,
    may: Collection[DeviceId],
) -> tuple[Sequence[DeviceId], float]:
    """Choose which slow GPUs to remove from the job, and return them with the resulting speedup.

    `may` lists the candidates. The speedup is relative to keeping them and only rebalancing the
    batch. Spares replace the removed GPUs, or else their ranks stay vacant. A job with several
    replicas always keeps at least two.
    """
    slowest = sorted(may, key=lambda device: (-slowness[device], device))
    stays = planner.sample_time(plan.layout, plan.rows, slowness)
    best: tuple[Sequence[DeviceId], float] = (), 0.0
    # Excluding one GPU gains nothing while another is just as slow.
    for count in sorted({min(n, len(may)) for n in (*range(1, MAX_TRIALS + 1), len(may))} - {0}):
        others = {
            device: factor for device, factor in slowness.items() if device not in slowest[:count]
        }
        without = replace(
            situation,
            leaving=(situation.leaving - situation.degraded).union(slowest[:count]),
            replica_speeds=speeds_by_devices(planner.shape, plan.layout, plan.rows, others),
        )
        found = planner.layout_now(without, plan)
        if found is not None and len(found[1]) >= min(2, len(plan.rows)):
            gain = stays / planner.sample_time(*found, others) - 1
            best = (slowest[:count], gain) if gain > best[1] else best
    return best
