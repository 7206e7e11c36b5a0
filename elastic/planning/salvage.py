"""What is kept of an interrupted step, and how the rest of it is split.

Pure. A replica keeps its gradients if all its workers report that they hold them from one and the
same generation (`elastic.protocol.session`), and if nothing of it has changed since: the members
have the places that they had, in the same layout, under that generation's plan, under that of the
state, and under the new one. A worker that adopts a plan which does not keep its gradients forgets
them; so what it reports is never of a time before such a plan.

Which samples a gradient stands for follows from the plan of its generation, whose replica may have
kept some of them from an earlier one, and so on back. The other samples of the batch are computed
again, split so that all replicas are done early (`elastic.planning.batch_split.apportion`).

The step in flight has the samples that it had, also where later ones have more or fewer: somebody
may have gradients of it, under any of the plans since it began.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from operator import itemgetter

from everstep.elastic.planning.batch_split import apportion, sample_costs
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.pace import Pipeline
from everstep.elastic.planning.placement import Row
from everstep.elastic.planning.recoverable_state import RecoverableState
from everstep.elastic.planning.situation import Answers, Situation
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.salvage import Kept, Salvage, count
from everstep.elastic.protocol.session import Standing
from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.geometry import ParallelLayout, ReplicaLayout
from everstep.ntp.layout.ranges import Range, merged


def plan_salvage(
    shape: JobShape,
    situation: Situation,
    state: RecoverableState,
    layout: ParallelLayout,
    rows: Mapping[int, Row],
    batch: int,
) -> Salvage | None:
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
    return Salvage(kept, apportion(rest, costs, 0, Pipeline.of(shape)))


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
        if (held := group[0].standing) is not None and held.kept and _counts(held, step, source)
        for answer in group
    }
    if not claims:
        return ()
    past = {source.generation: _past(source, step)}
    kept: list[Kept] = []
    for replica in layout.replicas:
        number, row = replica.replica, rows[replica.replica]
        if (generation := _claim(row, claims)) not in history:
            continue
        if generation not in past:
            past[generation] = _past(history[generation], step)
        if all(
            each.rows.get(number) == row and each.layouts[number] == replica
            for each in (past[source.generation], past[generation])
        ) and (samples := past[generation].samples[number]):
            kept.append(Kept(number, generation, samples))
    return tuple(kept)


@dataclass(frozen=True, slots=True)
class _Past:
    """A plan by replica: its workers, its layout, and its samples of a step."""

    rows: Mapping[int, Row]
    layouts: Mapping[int, ReplicaLayout]
    samples: Mapping[int, tuple[Range, ...]]


def _past(plan: Plan, step: int) -> _Past:
    return _Past(
        plan.rows,
        {replica.replica: replica for replica in plan.layout.replicas},
        {
            number: merged(share.kept + share.fresh) if share.kept else share.fresh
            for number, share in plan.shares(step)
        },
    )


def _counts(held: Standing, step: int, source: Plan) -> bool:
    """Whether a worker holds the state of `source`, of which `step` is the next."""
    layouts = (held.layout_generation, held.pending_generation)
    return held.committed == step - 1 and source.generation in layouts


def _claim(row: Row, claims: Mapping[Member, int]) -> int:
    """The generation from which all workers of a row keep gradients; 0: there is none."""
    # There may be a hundred thousand members, so the loop over them is left to C.
    generations = set(map(claims.get, map(itemgetter(1), row)))
    return (generations.pop() or 0) if len(generations) == 1 else 0
