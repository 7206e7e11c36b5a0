"""The encoding of a plan as its difference from the previous plan.

A plan names every worker of the job, but a failure changes the positions of only a few. A plan is
therefore published as its difference from the previous plan, the *base*, and its size grows only
with the change. A reader that has the base rebuilds the complete plan, and compares the digest with
the author's before any rank acts on it. The first plan of a job is published in full, as is the
rare plan that cannot be rebuilt from its base. A reader that joins later also starts from a
complete plan (`elastic.protocol.plan_history`).

The fields of `Decision` are copied. Only the per-replica fields are reduced to differences.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain

import msgspec

from everstep.elastic.protocol.kept_gradients import Kept, KeptGradients
from everstep.elastic.protocol.plan import Decision, Plan
from everstep.elastic.protocol.snapshots import MegatronPlan
from everstep.elastic.protocol.topology import RankPlacement
from everstep.elastic.protocol.updates import Update
from everstep.ntp.layout.geometry import ParallelLayout, ReplicaLayout
from everstep.ntp.layout.ranges import merged
from everstep.ntp.layout.roles import Holders


class KeptGradientsChange(msgspec.Struct, frozen=True, array_like=True):
    """A compact encoding of the gradients that a new plan reuses from an interrupted step.

    By default, each replica keeps the gradients of its local batch in the previous plan. `nothing`
    lists the replicas that keep no gradients, and `other` has those that keep the gradients of
    different samples. `shares` has a (replica, sample count) pair for each replica that still has
    samples to compute.
    """

    nothing: tuple[int, ...]
    other: tuple[Kept, ...]
    shares: tuple[tuple[int, int], ...]


class PlanChange(Decision, frozen=True, tag="PlanChange", array_like=True, kw_only=True):
    """A new plan, published as its difference from the previous plan.

    The fields of `Decision`, and the fields without a docstring, are copied from the plan. The
    layout to reshard from is identified by its recovery generation alone. Key
    ``plan/<generation>``, created once.
    """

    base: int
    """The generation number of the plan to which this change applies."""
    digest: str
    """The digest of the resulting plan."""
    dropped: tuple[int, ...]
    """The replicas of the base plan that are not in the new plan."""
    rows: tuple[tuple[int, tuple[RankPlacement, ...]], ...]
    """The rank assignments of each replica whose workers changed."""
    layouts: tuple[ReplicaLayout, ...]
    """The replica layouts that changed."""
    shares: tuple[tuple[int, int], ...]
    """The local batch size of each replica for which it changed."""
    rebuilt: tuple[int, ...]
    """The replicas that do not keep their communicators."""
    kept_gradients: KeptGradientsChange | None
    """The gradients that are reused from an interrupted step, encoded relative to the base plan."""
    draws_by_counters: bool = False
    first_sample: int | None = None
    megatron: MegatronPlan | None = None
    full_replicas: int = 0
    most_replicas: int = 0
    source_holders: Holders = ()
    keeps_kernels: bool = False
    update: Update | None = None
    trial: Update | None = None
    has_warning: bool = False
    only_saves: bool = False


def difference(base: Plan, plan: Plan) -> PlanChange | None:
    """Return `plan` as a `PlanChange` from the plan `base`, or None if that cannot express it."""
    old, new = (
        (version.stages, version.layout.tp_base, version.ep_groups) for version in (base, plan)
    )
    if old != new or _source_layout(base, plan.source_generation) != plan.source_layout:
        return None
    rows = plan.rows
    old_rows = base.rows
    layouts = {replica.replica: replica for replica in base.layout.replicas}
    shares = _batch_sizes(plan)
    old_shares = _batch_sizes(base)
    kept = set(plan.kept_replicas)
    return PlanChange(
        **plan.decision_fields(),
        base=base.generation,
        digest=plan.digest,
        dropped=tuple(number for number in layouts if number not in rows),
        rows=tuple((n, row) for n, row in rows.items() if old_rows.get(n) != row),
        layouts=tuple(
            layout for layout in plan.layout.replicas if layouts.get(layout.replica) != layout
        ),
        shares=tuple((n, share) for n, share in shares.items() if old_shares.get(n) != share),
        rebuilt=tuple(number for number in rows if number not in kept),
        kept_gradients=_kept_gradients_change(base, plan),
        draws_by_counters=plan.draws_by_counters,
        first_sample=plan.first_sample,
        megatron=plan.megatron,
        full_replicas=plan.full_replicas,
        most_replicas=plan.most_replicas,
        source_holders=plan.source_holders,
        keeps_kernels=plan.keeps_kernels,
        update=plan.update,
        trial=plan.trial,
        has_warning=plan.has_warning,
        only_saves=plan.only_saves,
    )


def changed(base: Plan, change: PlanChange) -> Plan:
    """Rebuild a plan from the previous plan and a change. Raises ValueError for a wrong digest."""
    if change.base != base.generation:
        raise ValueError(
            f"Plan {change.generation} changes plan {change.base}, not plan {base.generation}."
        )
    layouts = {replica.replica: replica for replica in base.layout.replicas}
    layouts |= {replica.replica: replica for replica in change.layouts}
    numbers = sorted(layouts.keys() - set(change.dropped))
    rows = {**base.rows, **dict(change.rows)}
    shares = _batch_sizes(base) | dict(change.shares)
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
        megatron=change.megatron,
        full_replicas=change.full_replicas,
        most_replicas=change.most_replicas,
        source_holders=change.source_holders,
        keeps_kernels=change.keeps_kernels,
        update=change.update,
        trial=change.trial,
        has_warning=change.has_warning,
        only_saves=change.only_saves,
    )
    if plan.digest != change.digest:
        raise ValueError(
            f"Plan {plan.generation}, rebuilt from plan {base.generation}, has the digest "
            f"{plan.digest[:12]} instead of {change.digest[:12]}. The controller used a different "
            "base plan."
        )
    return plan


def _source_layout(base: Plan, generation: int) -> ParallelLayout | None:
    """Return the parallel layout of plan number `generation`, or None if `base` lacks it.

    The plan `base` records only two layouts: its own, and the one that it reshards from.
    """
    known = {0: None, base.source_generation: base.source_layout, base.generation: base.layout}
    return known.get(generation)


def _kept_gradients_change(base: Plan, plan: Plan) -> KeptGradientsChange | None:
    if plan.kept_gradients is None:
        return None
    usual = _kept_of_base(base, plan.resume_step)
    kept = {entry.replica: entry for entry in plan.kept_gradients.kept}
    numbers = [replica.replica for replica in plan.layout.replicas]
    shares = zip(numbers, plan.kept_gradients.shares, strict=True)
    return KeptGradientsChange(
        nothing=tuple(number for number in numbers if number not in kept),
        other=tuple(entry for number, entry in kept.items() if usual.get(number) != entry),
        shares=tuple((number, share) for number, share in shares if share),
    )


def _kept_gradients(base: Plan, change: PlanChange, numbers: Sequence[int]) -> KeptGradients | None:
    """Decode from `change` which gradients of the interrupted step the new plan reuses.

    `numbers` has the indices of the new plan's replicas.
    """
    if change.kept_gradients is None:
        return None
    kept = _kept_of_base(base, change.resume_step)
    kept |= {entry.replica: entry for entry in change.kept_gradients.other}
    nothing = set(change.kept_gradients.nothing)
    keeping = [number for number in numbers if number not in nothing]
    shares = dict(change.kept_gradients.shares)
    return KeptGradients(
        tuple(kept[number] for number in keeping),
        tuple(shares.get(number, 0) for number in numbers),
    )


def _kept_of_base(base: Plan, step: int) -> dict[int, Kept]:
    """Return the samples of `step` that the previous plan (`base`) assigned to each replica."""
    return {
        number: Kept(number, base.generation, merged(share.kept + share.fresh))
        for number, share in base.local_batches(step)
    }


def _batch_sizes(plan: Plan) -> dict[int, int]:
    numbers = (replica.replica for replica in plan.layout.replicas)
    return dict(zip(numbers, plan.batch_split, strict=True))
