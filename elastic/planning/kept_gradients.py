"""What is kept of an interrupted step, and how the rest of it is split.

Pure. A replica keeps its gradients if all its workers report that they hold them from one and the
same generation (`elastic.protocol.session`), and if nothing of it has changed since: the members
have the places that they had, in the same layout, under that generation's plan, under that of the
state, and under the new one. A worker that adopts a plan which does not keep its gradients forgets
them; so what it reports is never of a time before such a plan. In a job with teams, read
"team" for "replica": its gradients are of use only together.

Which samples a gradient stands for follows from the plan of its generation, whose replica may have
kept some of them from an earlier one, and so on back. The other samples of the batch are computed
again, split so that all replicas are done early (`elastic.planning.batch_split.apportion`).

The step in flight has the samples that it had, also where later ones have more or fewer: somebody
may have gradients of it, under any of the plans since it began.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import chain
from operator import itemgetter

from everstep.elastic.planning.batch_split import apportion, sample_costs
from everstep.elastic.planning.ep_group_pace import by_replica
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.pace import Pipeline
from everstep.elastic.planning.placement import Row
from everstep.elastic.planning.recoverable_state import RecoverableState
from everstep.elastic.planning.situation import Answers, Situation
from everstep.elastic.protocol.kept_gradients import Kept, KeptGradients, count
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.session import StepProgress
from everstep.elastic.protocol.topology import Assignment, Member
from everstep.ntp.layout.expert_parallel import together
from everstep.ntp.layout.geometry import ParallelLayout
from everstep.ntp.layout.ranges import Range, merged


def plan_kept_gradients(
    shape: JobShape,
    situation: Situation,
    state: RecoverableState,
    layout: ParallelLayout,
    rows: Mapping[int, Row],
    batch: int,
) -> KeptGradients | None:
    """What the new plan, of `layout` and `rows`, keeps of the step in flight, and the split of the
    rest of it; None if it is like all later steps, which have `batch` samples."""
    if state.source is None:
        return None
    step, answers, history = state.resume.resume_step, situation.answers, situation.history
    kept = kept_gradients(step, state.source, layout, rows, answers, history)
    size = state.source.size_of(step)
    if not kept and size == batch:
        return None
    costs = sample_costs(shape, layout, situation.replica_speeds)
    rest = size - sum(count(each.samples) for each in kept)
    return KeptGradients(
        kept, by_replica(shape, layout, apportion(rest, costs, 0, Pipeline.of(shape)))
    )


def kept_gradients(
    step: int,
    source: Plan,
    layout: ParallelLayout,
    rows: Mapping[int, Row],
    answers: Answers,
    history: Mapping[int, Plan],
) -> tuple[Kept, ...]:
    """What the replicas of `layout`, whose workers are `rows`, keep of `step`, in layout order.

    `source` is the plan whose layout the state has; `history` the run's plans by generation.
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
        numbers = [each.replica for each in replicas]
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


def _samples(plan: Plan, step: int) -> dict[int, tuple[Range, ...]]:
    """Those of each replica in a step."""
    return {
        number: merged(share.kept + share.fresh) if share.kept else share.fresh
        for number, share in plan.shares(step)
    }


def _counts(held: StepProgress, step: int, source: Plan) -> bool:
    """Whether a worker holds the state of `source`, of which `step` is the next."""
    layouts = (held.layout_generation, held.pending_generation)
    return held.committed == step - 1 and source.generation in layouts


def _claim(row: Iterable[Assignment], claims: Mapping[Member, int]) -> int:
    """The generation from which all workers of a row keep gradients; 0: there is none."""
    # There may be a hundred thousand members, so the loop over them is left to C.
    generations = set(map(claims.get, map(itemgetter(1), row)))
    return (generations.pop() or 0) if len(generations) == 1 else 0
