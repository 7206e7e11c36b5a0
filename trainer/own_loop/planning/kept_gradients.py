"""The gradients that survive an interrupted step, and the split of its other samples. Pure.

A replica keeps its gradients if all its workers report gradients from the same recovery generation
(`session`) and the replica has not changed since. Its workers must have the same
positions and layout in three plans: that generation's plan, the plan of the state, and the new
plan. A worker discards its gradients when it adopts a plan that does not keep them, so it never
reports gradients from before such a plan. In a job with EP groups, these rules apply to each EP
group as a whole, because its gradients are only useful together.

The plan of a gradient's generation determines which samples the gradient covers. That plan may
itself have kept some samples from an earlier plan, and so on. The other samples of the batch are
recomputed, split so that the step ends as early as possible
(`trainer.own_loop.planning.batch_split.apportion`).

The interrupted step keeps its batch size even if later steps have a different one, because a worker
may hold gradients of it from any plan since the step began.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import chain
from operator import itemgetter

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.placement import Row
from everstep.elastic.planning.situation import Answers, PlannerInput
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.kept_gradients import Kept, KeptGradients, count
from everstep.elastic.protocol.session import StepProgress
from everstep.elastic.protocol.topology import Member, RankPlacement
from everstep.ntp.layout.expert_parallel import together
from everstep.ntp.layout.geometry import ParallelLayout
from everstep.ntp.layout.ranges import Range, merged
from everstep.trainer.own_loop.planning.batch_split import apportion, sample_costs
from everstep.trainer.own_loop.planning.ep_group_pace import by_replica
from everstep.trainer.own_loop.planning.pipeline_pace import Pipeline
from everstep.trainer.own_loop.planning.recoverable_state import RecoverableState, own_plans


def plan_kept_gradients(
    shape: JobShape,
    situation: PlannerInput,
    state: RecoverableState,
    layout: ParallelLayout,
    rows: Mapping[int, Row],
    batch: int,
) -> KeptGradients | None:
    """Decide which gradients of an interrupted step to reuse, and who computes the other samples.

    `layout`, `rows` and `batch` are the new plan's shards, workers and global batch size. Returns
    None if the step can run like any other, because no gradients are reused and its batch size is
    `batch`.
    """
    if state.source is None:
        return None
    step, answers, history = state.resume.resume_step, situation.answers, own_plans(situation)
    kept = kept_gradients(step, state.source, layout, rows, answers, history)
    size = state.source.size_of(step)
    if not kept and size == batch:
        return None
    costs = sample_costs(shape, layout, situation.replica_speeds)
    rest = size - sum(count(entry.samples) for entry in kept)
    return KeptGradients(
        kept, by_replica(shape, layout, apportion(rest, costs, 0, Pipeline.of(shape)))
    )


def kept_gradients(
    step: int,
    source: OwnLoopPlan,
    layout: ParallelLayout,
    rows: Mapping[int, Row],
    answers: Answers,
    history: Mapping[int, OwnLoopPlan],
) -> tuple[Kept, ...]:
    """Return the gradients of the interrupted `step` that replicas can reuse, ordered by replica.

    `layout` and `rows` have the shards and the workers of each replica in the new plan. `source` is
    the earlier plan for which the training state is currently sharded. `history` has all of the
    run's plans by number.
    """
    claims = {
        answer.member: held.kept
        for group in answers.groups
        if (held := group[0].step_progress) is not None
        and held.kept
        and _counts(held, step, source)
        for answer in group
    }
    if not claims:
        return ()
    samples: dict[int, Mapping[int, tuple[Range, ...]]] = {}
    kept: list[Kept] = []
    for ep_group, replicas in together(layout.replicas, source.ep_group_size).items():
        numbers = [layout_of_replica.replica for layout_of_replica in replicas]
        generation = _claim(chain.from_iterable(map(rows.__getitem__, numbers)), claims)
        if generation not in history:
            continue
        if generation not in samples:
            samples[generation] = _samples(history[generation], step)
        own = samples[generation]
        if all(
            plan.by_ep_group.get(ep_group) == replicas
            and all(plan.rows[n] == rows[n] for n in numbers)
            for plan in (source, history[generation])
        ) and any(map(own.get, numbers)):
            kept += [Kept(number, generation, own[number]) for number in numbers]
    return tuple(kept)


def _samples(plan: OwnLoopPlan, step: int) -> dict[int, tuple[Range, ...]]:
    """Return the samples of each replica in a step."""
    return {
        number: merged(share.kept + share.fresh) if share.kept else share.fresh
        for number, share in plan.local_batches(step)
    }


def _counts(held: StepProgress, step: int, source: OwnLoopPlan) -> bool:
    """Return whether a worker's next step is `step`, and it has the plan `source`'s shards."""
    layouts = (held.layout_generation, held.pending_generation)
    return held.committed == step - 1 and source.generation in layouts


def _claim(row: Iterable[RankPlacement], claims: Mapping[Member, int]) -> int:
    """Return the number of the plan under which a replica's workers computed their gradients.

    Returns 0 if a worker has no gradients, or if the workers name different plans.
    """
    # There may be a hundred thousand workers, so the loop over them runs in C.
    generations = set(map(claims.get, map(itemgetter(1), row)))
    return (generations.pop() or 0) if len(generations) == 1 else 0
