"""A plan as its difference to the one before it.

Pure. A plan names every worker of the job, and a failure changes the places of a few. So a plan is
published as its difference to the newest plan before it, the *base*: its size grows with what
changed. A reader that has the base rebuilds the whole plan, and compares its digest with the
author's before any rank acts on it. The first plan of a job is published whole, and so is the rare
one that cannot be rebuilt from its base; a reader that comes later begins with a whole plan too
(`elastic.protocol.plan_history`).

The fields of the decision, which are about the job as a whole, are copied. Only the fields that
have a part for each replica are reduced to what differs.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain

import msgspec

from everstep.elastic.protocol.kept_gradients import Kept, KeptGradients
from everstep.elastic.protocol.plan import Decision, Plan
from everstep.elastic.protocol.snapshots import SnapshotPlan
from everstep.elastic.protocol.topology import Assignment
from everstep.elastic.protocol.updates import Update
from everstep.ntp.layout.geometry import ParallelLayout, ReplicaLayout
from everstep.ntp.layout.ranges import merged
from everstep.ntp.layout.roles import Holders


class KeptGradientsChange(msgspec.Struct, frozen=True, array_like=True):
    """The salvage of a step, relative to the shares of it that the base gave its replicas.

    A replica keeps its share of the base, computed in the base's generation, unless it keeps
    `nothing` or `other` samples. `shares` are those of replicas that compute any besides.
    """

    nothing: tuple[int, ...]
    other: tuple[Kept, ...]
    shares: tuple[tuple[int, int], ...]


class PlanChange(Decision, frozen=True, tag="PlanChange", array_like=True, kw_only=True):
    """Controller: adopt this generation. Key ``plan/<generation>``, created once.

    The decision is the plan's own; the rest is how the plan's replicas differ from the base's.

    `base` is the generation whose plan it starts from, `digest` that of the plan that comes of it.
    `dropped` are the replicas of the base that take no part any more; `rows`, `layouts` and
    `shares` have the workers, the layout and the samples of those replicas where they are not as in
    the base; `rebuilt` are the replicas that are not kept. The layout that the moves start from is
    named by its generation alone.
    """

    base: int
    digest: str
    dropped: tuple[int, ...]
    rows: tuple[tuple[int, tuple[Assignment, ...]], ...]
    layouts: tuple[ReplicaLayout, ...]
    shares: tuple[tuple[int, int], ...]
    rebuilt: tuple[int, ...]
    kept_gradients: KeptGradientsChange | None
    draws_by_counters: bool = False
    first_sample: int | None = None
    snapshots: SnapshotPlan | None = None
    full_replicas: int = 0
    most_replicas: int = 0
    source_holders: Holders = ()
    keeps_kernels: bool = False
    update: Update | None = None
    trial: Update | None = None


def difference(base: Plan, plan: Plan) -> PlanChange | None:
    """What `plan` changes in `base`; None if it cannot be rebuilt from the base."""
    old, new = ((each.stages, each.layout.tp_base, each.ep_groups) for each in (base, plan))
    if old != new or _source_layout(base, plan.source_generation) != plan.source_layout:
        return None
    rows, old_rows = plan.rows, base.rows
    layouts = {replica.replica: replica for replica in base.layout.replicas}
    shares, old_shares = _shares(plan), _shares(base)
    kept = set(plan.kept_replicas)
    return PlanChange(
        **plan.decision_fields(),
        base=base.generation,
        digest=plan.digest,
        dropped=tuple(number for number in layouts if number not in rows),
        rows=tuple((n, row) for n, row in rows.items() if old_rows.get(n) != row),
        layouts=tuple(each for each in plan.layout.replicas if layouts.get(each.replica) != each),
        shares=tuple((n, share) for n, share in shares.items() if old_shares.get(n) != share),
        rebuilt=tuple(number for number in rows if number not in kept),
        kept_gradients=_kept_gradients_change(base, plan),
        draws_by_counters=plan.draws_by_counters,
        first_sample=plan.first_sample,
        snapshots=plan.snapshots,
        full_replicas=plan.full_replicas,
        most_replicas=plan.most_replicas,
        source_holders=plan.source_holders,
        keeps_kernels=plan.keeps_kernels,
        update=plan.update,
        trial=plan.trial,
    )


def changed(base: Plan, change: PlanChange) -> Plan:
    """The whole plan, rebuilt. Raises ValueError if its digest is not the author's."""
    if change.base != base.generation:
        raise ValueError(
            f"plan {change.generation} changes plan {change.base}, not plan {base.generation}"
        )
    layouts = {replica.replica: replica for replica in base.layout.replicas}
    layouts |= {replica.replica: replica for replica in change.layouts}
    numbers = sorted(layouts.keys() - set(change.dropped))
    rows = {**base.rows, **dict(change.rows)}
    shares = _shares(base) | dict(change.shares)
    rebuilt = set(change.rebuilt)
    plan = Plan(
        **change.decision_fields(),
        placement=tuple(chain.from_iterable(rows.get(number, ()) for number in numbers)),
        stages=base.stages,
        layout=ParallelLayout(base.layout.tp_base, tuple(layouts[number] for number in numbers)),
        source_layout=_source_layout(base, change.source_generation),
        kept_replicas=tuple(number for number in numbers if number not in rebuilt),
        batch_split=tuple(shares.get(number, 0) for number in numbers),
        kept_gradients=_kept_gradients(base, change, numbers),
        draws_by_counters=change.draws_by_counters,
        first_sample=change.first_sample,
        ep_groups=base.ep_groups,
        snapshots=change.snapshots,
        full_replicas=change.full_replicas,
        most_replicas=change.most_replicas,
        source_holders=change.source_holders,
        keeps_kernels=change.keeps_kernels,
        update=change.update,
        trial=change.trial,
    )
    if plan.digest != change.digest:
        raise ValueError(
            f"plan {plan.generation}, rebuilt from plan {base.generation}, has digest "
            f"{plan.digest[:12]}, and its author had {change.digest[:12]}: the bases differ"
        )
    return plan


def _source_layout(base: Plan, generation: int) -> ParallelLayout | None:
    """The layout of `generation`, if `base` holds it."""
    known = {0: None, base.source_generation: base.source_layout, base.generation: base.layout}
    return known.get(generation)


def _kept_gradients_change(base: Plan, plan: Plan) -> KeptGradientsChange | None:
    if plan.kept_gradients is None:
        return None
    usual = _kept_of_base(base, plan.resume_step)
    kept = {each.replica: each for each in plan.kept_gradients.kept}
    numbers = [replica.replica for replica in plan.layout.replicas]
    shares = zip(numbers, plan.kept_gradients.shares, strict=True)
    return KeptGradientsChange(
        nothing=tuple(number for number in numbers if number not in kept),
        other=tuple(each for number, each in kept.items() if usual.get(number) != each),
        shares=tuple((number, share) for number, share in shares if share),
    )


def _kept_gradients(base: Plan, change: PlanChange, numbers: Sequence[int]) -> KeptGradients | None:
    """The salvage of the rebuilt plan, whose replicas are `numbers`."""
    if change.kept_gradients is None:
        return None
    kept = _kept_of_base(base, change.resume_step)
    kept |= {each.replica: each for each in change.kept_gradients.other}
    nothing = set(change.kept_gradients.nothing)
    keeping = [number for number in numbers if number not in nothing]
    shares = dict(change.kept_gradients.shares)
    return KeptGradients(
        tuple(kept[number] for number in keeping),
        tuple(shares.get(number, 0) for number in numbers),
    )


def _kept_of_base(base: Plan, step: int) -> dict[int, Kept]:
    """What each replica keeps if it computed its share of `step` in the base."""
    return {
        number: Kept(number, base.generation, merged(share.kept + share.fresh))
        for number, share in base.shares(step)
    }


def _shares(plan: Plan) -> dict[int, int]:
    numbers = (replica.replica for replica in plan.layout.replicas)
    return dict(zip(numbers, plan.batch_split, strict=True))
