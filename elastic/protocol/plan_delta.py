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

from itertools import chain

from everstep.elastic.protocol.plan import Decision, Plan
from everstep.elastic.protocol.topology import Layout, RankPlacement, ReplicaLayout


class PlanChange(Decision, frozen=True, tag="PlanChange", array_like=True, kw_only=True):
    """A new plan, published as its difference from the previous plan.

    Key ``plan/<generation>``, created once.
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


def difference(base: Plan, plan: Plan) -> PlanChange | None:
    """Return `plan` as a `PlanChange` from the plan `base`, or None if that cannot express it."""
    if (base.stages, base.layout.tp_base) != (plan.stages, plan.layout.tp_base):
        return None
    rows = plan.rows
    old_rows = base.rows
    layouts = {replica.replica: replica for replica in base.layout.replicas}
    shares = _batch_sizes(plan)
    old_shares = _batch_sizes(base)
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
    plan = Plan(
        **change.decision_fields(),
        placement=tuple(chain.from_iterable(rows.get(number, ()) for number in numbers)),
        stages=base.stages,
        layout=Layout(base.layout.tp_base, tuple(layouts[number] for number in numbers)),
        batch_split=tuple(shares.get(number, 0) for number in numbers),
    )
    if plan.digest != change.digest:
        raise ValueError(
            f"Plan {plan.generation}, rebuilt from plan {base.generation}, has the digest "
            f"{plan.digest[:12]} instead of {change.digest[:12]}. The controller used a different "
            "base plan."
        )
    return plan


def _batch_sizes(plan: Plan) -> dict[int, int]:
    numbers = (replica.replica for replica in plan.layout.replicas)
    return dict(zip(numbers, plan.batch_split, strict=True))
