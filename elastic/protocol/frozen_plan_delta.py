"""The frozen loop's part of the difference between two plans (`elastic.protocol.plan_delta`)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from everstep.elastic.checkpoint.node_local import CheckpointSource
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.kept_gradients import Kept, KeptGradients
from everstep.elastic.protocol.topology import Member, RankPlacement
from everstep.elastic.protocol.updates import Update
from everstep.ntp.layout.geometry import ParallelLayout
from everstep.ntp.layout.ranges import merged
from everstep.ntp.layout.reshard_plan import ReshardPlan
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


class OwnLoopChange(msgspec.Struct, frozen=True, tag="OwnLoopChange", array_like=True):
    """The fields that `OwnLoopPlan` adds. Those without a docstring are copied from the plan.

    The layout to reshard from is identified by its recovery generation alone.
    """

    rebuilt: tuple[int, ...]
    """The replicas that do not keep their communicators."""
    kept_gradients: KeptGradientsChange | None
    """The gradients that are reused from an interrupted step, encoded relative to the base plan."""
    donors: tuple[RankPlacement, ...]
    movers: tuple[RankPlacement, ...]
    newcomers: tuple[Member, ...]
    source_generation: int
    moves: tuple[ReshardPlan, ...]
    moves_of_stages: tuple[int, ...]
    apply_vote: tuple[float, ...] | None
    sources: tuple[CheckpointSource, ...]
    holders: Holders
    source_holders: Holders
    most_replicas: int
    draws_by_counters: bool
    keeps_kernels: bool
    first_sample: int | None
    update: Update | None
    trial: Update | None
    has_warning: bool
    only_saves: bool


_COPIED = tuple(
    name for name in OwnLoopChange.__struct_fields__ if name not in ("rebuilt", "kept_gradients")
)


def own_loop_difference(base: OwnLoopPlan, plan: OwnLoopPlan) -> OwnLoopChange | None:
    """Return the loop's fields of `plan` relative to `base`, or None if that is impossible."""
    if base.ep_groups != plan.ep_groups:
        return None
    if _source_layout(base, plan.source_generation) != plan.source_layout:
        return None
    kept = set(plan.kept_replicas)
    return OwnLoopChange(
        rebuilt=tuple(number for number in plan.rows if number not in kept),
        kept_gradients=_kept_gradients_change(base, plan),
        **{name: getattr(plan, name) for name in _COPIED},
    )


def own_loop_changed(
    base: OwnLoopPlan, change: OwnLoopChange, common: dict[str, Any]
) -> OwnLoopPlan:
    """Rebuild a plan from the `common` fields, which are those of `Plan`, and from `change`."""
    numbers = [replica.replica for replica in common["layout"].replicas]
    rebuilt = set(change.rebuilt)
    return OwnLoopPlan(
        **common,
        **{name: getattr(change, name) for name in _COPIED},
        source_layout=_source_layout(base, change.source_generation),
        kept_replicas=tuple(number for number in numbers if number not in rebuilt),
        kept_gradients=_kept_gradients(base, change, common["resume_step"], numbers),
        ep_groups=base.ep_groups,
    )


def _source_layout(base: OwnLoopPlan, generation: int) -> ParallelLayout | None:
    """Return the parallel layout of plan number `generation`, or None if `base` lacks it.

    The plan `base` records only two layouts: its own, and the one that it reshards from.
    """
    known = {0: None, base.source_generation: base.source_layout, base.generation: base.layout}
    return known.get(generation)


def _kept_gradients_change(base: OwnLoopPlan, plan: OwnLoopPlan) -> KeptGradientsChange | None:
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


def _kept_gradients(
    base: OwnLoopPlan, change: OwnLoopChange, step: int, numbers: Sequence[int]
) -> KeptGradients | None:
    """Decode from `change` which gradients of the interrupted step the new plan reuses.

    `numbers` has the indices of the new plan's replicas.
    """
    if change.kept_gradients is None:
        return None
    kept = _kept_of_base(base, step)
    kept |= {entry.replica: entry for entry in change.kept_gradients.other}
    nothing = set(change.kept_gradients.nothing)
    keeping = [number for number in numbers if number not in nothing]
    shares = dict(change.kept_gradients.shares)
    return KeptGradients(
        tuple(kept[number] for number in keeping),
        tuple(shares.get(number, 0) for number in numbers),
    )


def _kept_of_base(base: OwnLoopPlan, step: int) -> dict[int, Kept]:
    """Return the samples of `step` that the previous plan (`base`) assigned to each replica."""
    return {
        number: Kept(number, base.generation, merged(share.kept + share.fresh))
        for number, share in base.local_batches(step)
    }
