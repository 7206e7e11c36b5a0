"""What is worth doing about slow devices, for the job as a whole. Pure.

The members of a replica wait for each other, in its groups and along its pipeline. So it has the
pace of the member that takes longest: a slow device with little to do may cost nothing.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import replace

from everstep.elastic.planning.batch_split import split_batch, step_of
from everstep.elastic.planning.ep_group_pace import by_group, group_costs
from everstep.elastic.planning.job_shape import JobShape, SplitBatchBy
from everstep.elastic.planning.megatron_step import slowed_time
from everstep.elastic.planning.pace import Pipeline, paces, slot_work
from everstep.elastic.planning.placement import Row
from everstep.elastic.planning.planner import layout_now
from everstep.elastic.planning.replica_speed import ReplicaSpeed
from everstep.elastic.planning.situation import Situation
from everstep.elastic.protocol.plan import Plan
from everstep.health.events import DeviceId
from everstep.ntp.layout.atoms import EXPERT, EXPERT_BLOCK
from everstep.ntp.layout.geometry import ParallelLayout

Slowness = Mapping[DeviceId, float]
ALIKE = 1.03
"""Shards differ by a row or a column, also at full degree."""
MOST_TRIALS = 8


def kinds_of_work(shape: JobShape, plan: Plan) -> dict[DeviceId, Hashable]:
    """Something that is equal for devices which do the same in a step."""
    kinds: dict[DeviceId, Hashable] = {}
    known: dict[Hashable, list[int]] = {}
    stages = shape.stage_works
    has_experts = any(each.of(EXPERT) or each.of(EXPERT_BLOCK) for each in stages)
    for layout, samples in zip(plan.layout.replicas, _roles(shape, plan), strict=True):
        if plan.guest_of(layout.replica) is not None:
            # A call of attention is timed, which padding makes the same on all ranks of a degree.
            row = plan.rows[layout.replica]
            kinds |= {member.device: ("guest", at.stage, layout.degree) for at, member in row}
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


def _roles(shape: JobShape, plan: Plan) -> Sequence[Hashable]:
    """What decides the work of each replica, beside its layout: its samples, and in a team the
    whole team, and which of its experts are here."""
    ep_groups = plan.ep_groups
    if (rules := shape.megatron) is not None:
        if rules.modules:
            return [next(m for m in rules.modules if rank in m.ranks) for rank in plan.rows]
        # All run as many microbatches, but some experts get more tokens than others.
        kinds = rules.replicas_together if rules.replicas_together > rules.context else 1
        return [replica % kinds for replica in plan.rows]
    if ep_groups is None:
        return plan.batch_split
    roles: list[Hashable] = []
    shares = iter(plan.batch_split)
    for replicas in plan.by_ep_group.values():
        ep_group = tuple(
            (each.replica % ep_groups.size, each.active, next(shares)) for each in replicas
        )
        roles += [(ep_group, number if ep_groups.atoms else None) for number, _, _ in ep_group]
    return roles


def speeds_by_devices(
    shape: JobShape, layout: ParallelLayout, rows: Mapping[int, Row], slowness: Slowness
) -> dict[int, ReplicaSpeed]:
    """What a sample takes each replica, in units of work."""
    by_degree, stages, speeds = paces(shape), shape.stage_works, {}
    for each in layout.replicas:
        slow = (
            slowness[member.device]
            * (slot_work(each.shards, slot, stages[stage]) + stages[stage].replicated)
            for (_, stage, slot), member in (rows[each.replica] if slowness else ())
            if member.device in slowness
        )
        speeds[each.replica] = ReplicaSpeed(max((by_degree[each.degree], *slow)), each)
    return speeds


def gain_of_new_shares(shape: JobShape, plan: Plan, slowness: Slowness) -> float:
    """By which share the job would be faster with its batch split anew."""
    if shape.split_batch_by is not SplitBatchBy.SPEED:
        return 0.0
    now = _step(shape, plan.layout, plan.rows, slowness, plan.batch_split)
    return now / _step(shape, plan.layout, plan.rows, slowness) - 1


def best_left_out(
    shape: JobShape, situation: Situation, plan: Plan, slowness: Slowness, may: Collection[DeviceId]
) -> tuple[Sequence[DeviceId], float]:
    """Which of the devices that `may` be the job does best without, and its gain beyond that of new
    shares. Spares take their places, or these stay vacant; never is a second copy given up."""
    slowest = sorted(may, key=lambda device: (-slowness[device], device))
    stays = _step(shape, plan.layout, plan.rows, slowness)
    best: tuple[Sequence[DeviceId], float] = (), 0.0
    # One gains nothing while another is as slow.
    for count in sorted({min(n, len(may)) for n in (*range(1, MOST_TRIALS + 1), len(may))} - {0}):
        others = {
            device: each for device, each in slowness.items() if device not in slowest[:count]
        }
        without = replace(
            situation,
            leaving=(situation.leaving - situation.degraded).union(slowest[:count]),
            replica_speeds=speeds_by_devices(shape, plan.layout, plan.rows, others),
        )
        found = layout_now(shape, without, plan)
        if found is not None and len(found[1]) >= min(2, len(plan.rows)):
            gain = stays / _step(shape, *found, others) - 1
            best = (slowest[:count], gain) if gain > best[1] else best
    return best


def _step(
    shape: JobShape,
    layout: ParallelLayout,
    rows: Mapping[int, Row],
    slowness: Slowness,
    shares: Sequence[int] = (),
) -> float:
    """The job's time for a sample, with these shares or the best ones."""
    if shape.megatron is not None:
        return slowed_time(shape, rows, slowness)
    speeds = speeds_by_devices(shape, layout, rows, slowness)
    costs = [each.seconds_per_sample for each in speeds.values()]
    shares = shares or split_batch(shape, layout, speeds)
    if shape.ep_groups:
        usual = paces(shape)
        own = zip(layout.replicas, costs, strict=True)
        costs = group_costs(shape, ((r.replica, r.degree, c / usual[r.degree]) for r, c in own))
        shares = list(by_group(shape, layout, shares))
    return 1 / step_of(shares, costs, Pipeline.of(shape)).rate
