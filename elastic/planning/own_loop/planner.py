"""The planner, which makes the job's next plan from the workers and their training state. Pure.

The planner gets the ready workers, the survivors' state, and the run's earlier plans. It returns a
Plan, or NoPlan if the job cannot continue. Both carry a reason. The planner decides, in order:

1. Which state to use: none at the start, the survivors' state
   (`elastic.planning.own_loop.recoverable_state`), or a checkpoint as the last resort.
2. The TP degree of each replica (`elastic.planning.own_loop.plan_choice`), and the position of each
   worker (`elastic.planning.placement`). Returned GPUs and spares fill vacancies. A replica that
   cannot be filled continues at reduced TP (REDUCE_TP) or is dropped (DROP_REPLICA) until GPUs
   return.
3. The resulting layout, the replicas that hold optimizer shards (`elastic.planning.shard_holders`),
   and the transfers between workers (`elastic.planning.own_loop.reshard_moves`).
4. The size and the split of the batch (`elastic.planning.own_loop.batch_split`), and the gradients
   that replicas keep from the interrupted step (`elastic.planning.own_loop.kept_gradients`).

A TP rank that lacks a worker in one pipeline stage is vacated in all stages, which frees its other
workers. Anything unchanged since the plan that the state comes from is reused, so the planning time
depends mostly on the size of the change.

Quarantined and leaving GPUs (`elastic.planning.situation`) are used if there is no plan without
them, and the reason then says so.

To find out why a replica got its TP degree, read the plan's `reason` and `alternatives`, and then
`elastic.planning.own_loop.plan_choice`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from operator import itemgetter

from msgspec.structs import replace

from everstep.elastic.checkpoint.manifest import INITIAL
from everstep.elastic.planning.explain import explain_change, explain_first_plan, explain_roles, few
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron.choice import (
    MegatronChoice,
    choose_replicas,
    is_worth_a_restart,
)
from everstep.elastic.planning.memory import plan_warning
from everstep.elastic.planning.own_loop.batch_split import split_batch, split_reason
from everstep.elastic.planning.own_loop.consolidation import consolidate
from everstep.elastic.planning.own_loop.kept_gradients import plan_kept_gradients
from everstep.elastic.planning.own_loop.plan_choice import Choice, choose
from everstep.elastic.planning.own_loop.recoverable_state import (
    RecoverableState,
    find_state,
    free_workers,
    lost_shard,
    missing_state,
    other_states,
    saved_state,
)
from everstep.elastic.planning.own_loop.reshard_moves import (
    leaving_donor,
    moves_from_first,
    plan_moves,
)
from everstep.elastic.planning.own_loop.throughput import relative_slowness, throughput_model
from everstep.elastic.planning.placement import (
    Placement,
    Row,
    survivors_in_place,
    workers_on_preferred_devices,
)
from everstep.elastic.planning.shard_holders import choose_holders
from everstep.elastic.planning.situation import Answers, Situation
from everstep.elastic.protocol.expert_moves import lost_experts
from everstep.elastic.protocol.plan import Action, NoPlan, Plan, StateSource
from everstep.elastic.protocol.topology import Assignment, Member
from everstep.ntp.layout.geometry import (
    ParallelLayout,
    ReplicaLayout,
    ShardMap,
    full_layout,
    with_active,
)
from everstep.ntp.reshard.plan import ReshardPlan
from everstep.ntp.reshard.senders import NoHolder


def plan_generation(shape: JobShape, situation: Situation) -> Plan | NoPlan:
    """Make the job's next plan, or explain why the job cannot continue."""
    if situation.rollback is not None:
        plan: Plan | NoPlan = NoPlan(situation.rollback, lacks_state=True)
    else:
        plan = plan_with_best(shape, situation, _plan_from_memory)
    if isinstance(plan, Plan) or not plan.lacks_state:
        return plan
    if situation.checkpoint is None:
        return NoPlan(f"{plan.reason}, and there are no checkpoints")
    state = saved_state(situation.checkpoint, plan.reason)
    return plan_with_best(shape, situation, partial(_plan, state=state))


def plan_with_best(
    shape: JobShape,
    situation: Situation,
    make: Callable[[JobShape, Situation], Plan | NoPlan],
) -> Plan | NoPlan:
    """Make a plan with `make`, avoiding GPUs that are quarantined or about to leave the job.

    Such GPUs are used if there is no plan without them. If no plan is possible at all, the result
    explains why the job cannot continue even with all GPUs.
    """
    wanted = make(shape, situation)
    if isinstance(wanted, Plan) and situation.degraded and len(wanted.placement) < shape.workers:
        larger = make(shape, situation.with_degraded())
        if isinstance(larger, Plan) and len(larger.placement) > len(wanted.placement):
            return _with_avoided(larger, situation, "there would be fewer workers")
    if isinstance(wanted, Plan):
        if _has_one_copy(shape, wanted) and situation.quarantined:
            plan = make(shape, situation.without_quarantine())
            if isinstance(plan, Plan) and not _has_one_copy(shape, plan):
                return _with_avoided(plan, situation, "there would be only one copy of the state")
        return wanted
    plan = wanted
    for second_best in situation.avoiding_less():
        plan = make(shape, second_best)
        if isinstance(plan, Plan):
            return _with_avoided(plan, situation, wanted.reason)
    return plan


def _has_one_copy(shape: JobShape, plan: Plan) -> bool:
    """Return whether `plan` leaves only one copy of the model in a job that normally has several.

    The result is always False on Megatron's loop, where the in-memory snapshot is a second copy.
    """
    if shape.megatron is not None:
        return False
    return shape.copies_in(plan.rows) == 1 < shape.copies_in(range(shape.replicas))


def _with_avoided(plan: Plan, situation: Situation, otherwise: str) -> Plan:
    """Add to the explanation of `plan` why it uses GPUs that are quarantined or due to leave."""
    placed = {member.device for _, member in plan.placement}
    names = ", ".join(few(map(str, sorted(placed & situation.avoided))))
    why = f"quarantined or leaving GPUs are used ({names}), because otherwise {otherwise}"
    return replace(plan, reason=f"{plan.reason}; {why}")


def _plan_from_memory(shape: JobShape, situation: Situation) -> Plan | NoPlan:
    """Make a plan from the state in the workers' memory, without quarantined or departing GPUs."""
    if not situation.admitted:
        return NoPlan("no worker is left")
    state = find_state(situation)
    if isinstance(state, NoPlan):
        return state
    if state.kind is StateSource.INITIALIZE and situation.checkpoint not in (None, INITIAL):
        return NoPlan("the job was restarted", lacks_state=True)
    for held in chain((state,), other_states(situation, state) if state.source else ()):
        with suppress(NoHolder):
            return _plan(shape, situation, held)
    assert state.source is not None
    missing = missing_state(state.source, dict(state.lost))
    return NoPlan(f"no surviving worker holds {missing}", lacks_state=True)


def newcomers(shape: JobShape, situation: Situation, present: Plan) -> tuple[Member, ...]:
    """Return the idle workers that a new plan would use. The result is empty if no plan pays off.

    `present` is the running plan. The function reads only these parts of `situation`: the workers,
    the preferred GPUs, the replicas' speeds and the GPUs to avoid.
    """
    if sum(replica.degree for replica in present.layout.replicas) == shape.tensor * shape.replicas:
        return ()
    if _has_one_copy(shape, present) and situation.quarantined:
        copies, found = _placed_newcomers(shape, situation.without_quarantine(), present)
        if copies > 1:
            return found
    found = _placed_newcomers(shape, situation, present)[1]
    if found or not situation.degraded:
        return found
    return _placed_newcomers(shape, situation.with_degraded(), present)[1]


def _placed_newcomers(
    shape: JobShape, situation: Situation, present: Plan
) -> tuple[int, tuple[Member, ...]]:
    """Try adding the idle workers to the running job, without changing the job.

    Returns the resulting number of copies of the model, and the idle workers that would get a rank.
    """
    idle = _idle(situation, present)
    if not idle:
        return 0, ()
    choice = _choose_now(shape, situation, present, idle, ())
    if isinstance(choice, NoPlan):
        return 0, ()
    rows = choice.placement.rows
    if isinstance(choice, MegatronChoice) and not is_worth_a_restart(shape, choice, present):
        return 0, ()
    placed = {member for row in rows.values() for _, member in row}
    return shape.copies_in(rows), tuple(sorted(placed.intersection(idle)))


def still_needed(shape: JobShape, situation: Situation, present: Plan) -> str | None:
    """Explain why the job cannot run without the GPUs that are due to leave it, or return None.

    From `situation`, only the workers, the default GPUs, the replicas' speeds and the GPUs to avoid
    are used.
    """
    leaving = [entry for entry in present.placement if entry.member.device in situation.leaving]
    choice = _choose_now(shape, situation, present, _idle(situation, present), leaving)
    return choice.reason if isinstance(choice, NoPlan) else None


def can_replace(shape: JobShape, situation: Situation, present: Plan) -> bool:
    """Return whether idle workers can replace all the GPUs that are due to leave the job.

    From `situation`, only the workers, the default GPUs, the replicas' speeds and the GPUs to avoid
    are used.
    """
    leaving = [entry for entry in present.placement if entry.member.device in situation.leaving]
    idle = _idle(situation, present)
    if len(idle) < len(leaving):
        return False
    choice = _choose_now(shape, situation, present, idle, leaving)
    placed = 0 if isinstance(choice, NoPlan) else sum(map(len, choice.placement.rows.values()))
    return placed >= len(present.placement)


def layout_now(
    shape: JobShape, situation: Situation, present: Plan
) -> tuple[ParallelLayout, Mapping[int, Row]] | None:
    """Return the layout and workers that a new plan would have without the departing GPUs.

    Returns None if no such plan is possible.
    """
    leaving = [entry for entry in present.placement if entry.member.device in situation.leaving]
    choice = _choose_now(shape, situation, present, _idle(situation, present), leaving)
    if isinstance(choice, NoPlan):
        return None
    return layout_of(shape, present.layout, choice.placement), choice.placement.rows


def gain_of_consolidation(shape: JobShape, situation: Situation, present: Plan) -> float:
    """Return the job's relative speedup from concentrating the lost GPUs in fewer replicas.

    Returns 0 if the planner would not make that change. From `situation`, only the workers, the
    default GPUs, the replicas' speeds and the GPUs to avoid are used.
    """
    if shape.megatron is not None:
        # On Megatron's loop, every plan already consolidates the failures.
        return 0.0
    if situation.leaving and any(m.device in situation.leaving for _, m in present.placement):
        return 0.0
    idle, shape = _idle(situation, present), shape.from_step(present.resume_step)
    available = survivors_in_place(shape, present.rows, (), idle, situation.preferred)
    found = consolidate(shape, available, relative_slowness(shape, situation.replica_speeds))
    return found.gain if found else 0.0


def _idle(situation: Situation, present: Plan) -> list[Member]:
    placed = set(map(itemgetter(1), present.placement))
    return [member for member in situation.admitted.values() if member not in placed]


def _choose_now(
    shape: JobShape,
    situation: Situation,
    present: Plan,
    idle: Sequence[Member],
    leaving: Sequence[Assignment],
) -> Choice | NoPlan:
    """Choose each worker's rank as if the `leaving` workers left the running job now.

    `present` is the plan that the job is running. The `idle` workers may fill vacant ranks.
    """
    if shape.megatron is not None:
        staying = present.members.difference(map(itemgetter(1), leaving))
        workers = {member.device: member for member in chain(staying, idle)}
        refused = situation.guests_refused or situation.guests_paused
        return choose_replicas(shape, present.rows, workers, situation.preferred, refused)
    available = survivors_in_place(shape, present.rows, leaving, idle, situation.preferred)
    shape = shape.from_step(present.resume_step)
    return choose(shape, available, relative_slowness(shape, situation.replica_speeds))


def _plan(shape: JobShape, situation: Situation, state: RecoverableState) -> Plan | NoPlan:
    """Make the plan that continues from `state`. Raises NoHolder if no survivor has some shard."""
    shape = shape.from_step(state.resume.resume_step)
    workers = situation.admitted
    source, preferred, previous = state.source, situation.preferred, situation.previous
    speeds = situation.replica_speeds
    slowness = relative_slowness(shape, speeds)
    choice = _choice(shape, situation, state, slowness)
    if isinstance(choice, NoPlan):
        return choice
    layout = layout_of(shape, source.layout if source else None, choice.placement)
    rows = {replica.replica: choice.placement.rows[replica.replica] for replica in layout.replicas}
    placement = tuple(chain.from_iterable(rows.values()))
    if len(slowness.keys() | rows.keys()) > shape.replicas:
        # The full job's throughput excludes the replicas that it had only at a larger size.
        slowness = {replica: slowness[replica] for replica in slowness.keys() & rows.keys()}
    new, donors, movers = _movements(choice.placement)
    source_holders = source.holders if source else ()
    holders = choose_holders(layout, rows, shape.optimizer_copies, source_holders)
    moves, moves_of_stages = _moves(shape, state, layout, bool(holders), choice.placement)
    batch_split = split_batch(shape, layout, speeds)
    old_rows: Mapping[int, Row] = source.rows if source else {}
    before = old_rows if previous is source else previous.rows if previous else {}
    if previous is None:
        action, words = Action.CONTINUE, explain_first_plan(layout, len(workers), shape.workers)
    else:
        idle = len(workers) - len(placement)
        action, words = explain_change(before, rows, movers, preferred, shape.stages, idle)
    if state.rolls_back:
        action = Action.RESTORE
    division = split_reason(shape, batch_split, speeds)
    kept_gradients = plan_kept_gradients(shape, situation, state, layout, rows, sum(batch_split))
    if choice.remark:
        words += f", {choice.remark}"
    clauses = [] if situation.is_resized and len(placement) == shape.workers else [words]
    if shape.optimizer_copies:
        clauses.append(explain_roles(layout, shape.optimizer_copies, holders, source_holders))
    resumption = state.resume.reason
    if kept_gradients is not None and kept_gradients.kept:
        resumption += (
            f", {kept_gradients.kept_samples} of its {kept_gradients.samples} samples are kept"
        )
    donors, movers = (
        tuple(leaving_donor(shape, e) if _is_filled(choice.placement, e) else e for e in some)
        for some in (donors, movers)
    )
    plan = Plan(
        generation=situation.generation,
        action=action,
        placement=placement,
        donors=donors + tuple(leaving_donor(shape, entry) for entry in state.leaving),
        movers=movers,
        newcomers=new if source else (),
        stages=shape.stages,
        layout=layout,
        source_layout=source.layout if source else None,
        source_generation=source.generation if source else 0,
        kept_replicas=_kept_replicas(shape, old_rows, before, rows, situation.answers),
        moves=moves,
        moves_of_stages=moves_of_stages,
        batch_split=batch_split,
        resume_step=state.resume.resume_step,
        apply_vote=state.resume.vote,
        redone=state.resume.redone,
        state_source=state.kind,
        rendezvous=situation.rendezvous,
        throughput=throughput_model(shape, slowness).planned(layout, batch_split),
        alternatives=choice.alternatives,
        reason="; ".join((*clauses, resumption, division)),
        kept_gradients=kept_gradients,
        checkpoint=situation.checkpoint if state.kind is StateSource.CHECKPOINT else None,
        left_out=situation.left_out,
        draws_by_counters=shape.draws_by_counters,
        keeps_kernels=shape.keeps_kernels,
        holders=holders,
        source_holders=source_holders,
        most_replicas=shape.most_replicas if source and (holders or source_holders) else 0,
        first_sample=_first_sample(shape, situation, state, sum(batch_split)),
        ep_groups=shape.ep_groups,
    )
    if warning := plan_warning(shape, plan):
        return replace(plan, reason=f"{plan.reason}; WARNING: {warning}", has_warning=True)
    return plan


def _choice(
    shape: JobShape, situation: Situation, state: RecoverableState, slowness: Mapping[int, int]
) -> Choice | NoPlan:
    """Choose each worker's rank, and concentrate the lost GPUs in fewer replicas if requested."""
    workers, preferred = situation.admitted, situation.preferred
    if state.source is None:
        return choose(shape, workers_on_preferred_devices(shape, workers, preferred), slowness)
    given_up, free = state.lost + state.leaving, free_workers(workers, situation, state)
    available = survivors_in_place(shape, state.source.rows, given_up, free, preferred)
    consolidates = situation.consolidates and not given_up and not available.surplus
    consolidated = consolidate(shape, available, slowness) if consolidates else None
    return consolidated.choice if consolidated else choose(shape, available, slowness)


def _moves(
    shape: JobShape,
    state: RecoverableState,
    layout: ParallelLayout,
    is_sharded: bool,
    placement: Placement,
) -> tuple[tuple[ReshardPlan, ...], tuple[int, ...]]:
    """Plan the shard transfers between workers that bring `state` into the new parallel layout.

    Returns the distinct sets of transfers, and the index of each pipeline stage's set. Raises
    NoHolder if no surviving worker has some shard.
    """
    alike = (0,) * shape.stages
    if state.source is None:
        all_read = is_sharded or shape.each_replica_reads
        sends = state.kind is StateSource.CHECKPOINT and not all_read
        return (moves_from_first(shape, layout) if sends else ReshardPlan(()),), alike
    lost = [place for place, _ in state.lost]
    if shape.ep_groups is not None:
        for stage in range(shape.stages):
            if missing := lost_experts(state.source, lost, stage):
                raise NoHolder(shape.ep_groups.axis, missing[0])
    if is_sharded or state.source.holders:
        if lost_shard(state.source, lost):
            raise NoHolder(None, None)
        return (ReshardPlan(()),), alike
    arrivals = {member: place for place, member in placement.arrivals}
    traded = [entry for entry in placement.departures if _is_filled(placement, entry)]
    movers = [e for e in placement.departures if e[1] in arrivals and not _is_filled(placement, e)]
    changes = state.lost, (*state.leaving, *traded), movers, arrivals
    return plan_moves(shape, state.source.layout, layout, *changes)


def _is_filled(placement: Placement, left: Assignment) -> bool:
    """Return whether another worker takes over the TP rank that a worker has left."""
    return left.coordinate.slot in placement.active.get(left.coordinate.replica, ())


def _first_sample(
    shape: JobShape, situation: Situation, state: RecoverableState, batch: int
) -> int | None:
    """Return the index of the first sample that a new plan trains on, or None if it is implied.

    As long as every step has had the full global batch, the index follows from the step number (see
    `Plan.first_sample`). `batch` is the new plan's number of samples per step.
    """
    step, first = state.resume.resume_step, None
    if state.source is not None:
        first = state.source.first_of(step)
    elif state.kind is StateSource.CHECKPOINT:
        first = situation.checkpoint_sample
    return shape.first_sample(step) if first is None and batch < shape.global_batch_size else first


def layout_of(
    shape: JobShape, source: ParallelLayout | None, placement: Placement
) -> ParallelLayout:
    """Decide which shards each TP rank of `placement` owns, moving as little as possible.

    `source` is the previous parallel layout, if there is one.
    """
    known = {replica.replica: replica for replica in source.replicas} if source else {}
    template: Mapping[int, ReplicaLayout] = {}
    if not placement.rows.keys() <= known.keys():
        full = full_layout(shape.counts, shape.tensor, shape.most_replicas)
        template = {replica.replica: replica for replica in full.replicas}
    # Replicas that had the same layout and lose the same slot share their new layout too.
    shards: dict[tuple[int, tuple[int, ...]], ShardMap] = {}
    replicas: list[ReplicaLayout] = []
    for number in sorted(placement.rows):
        layout = known.get(number) or template[number]
        active = placement.active.get(number, layout.active)
        if active != layout.active:
            key = id(layout.shards), active
            if key not in shards:
                shards[key] = with_active(layout, active).shards
            layout = ReplicaLayout(number, active, shards[key])
        replicas.append(layout)
    return ParallelLayout(shape.tensor, tuple(replicas))


def _movements(
    placement: Placement,
) -> tuple[tuple[Member, ...], tuple[Assignment, ...], tuple[Assignment, ...]]:
    """Return a plan's `newcomers`, `donors` and `movers`: the workers whose position changes.

    - A newcomer gets a position, and starts without training state.
    - A donor hands over its shards, and gets no new position.
    - A mover goes from one position to another.

    Donors and movers are listed with their old positions. They are listed even if they need not
    send anything, because their state may become the last copy if another worker fails during
    resharding.
    """
    placed = {member for _, member in placement.arrivals}
    holding = {member for _, member in placement.departures}
    left = sorted(placement.departures)
    return (
        tuple(member for _, member in sorted(placement.arrivals) if member not in holding),
        tuple(entry for entry in left if entry.member not in placed),
        tuple(entry for entry in left if entry.member in placed),
    )


def _kept_replicas(
    shape: JobShape,
    source: Mapping[int, Row],
    before: Mapping[int, Row],
    after: Mapping[int, Row],
    answers: Answers,
) -> tuple[int, ...]:
    """Return the replicas that can keep their process groups under the new plan.

    A replica qualifies if all its workers report that their process groups work, and its workers
    have not changed. The workers must be the same when the training state was last sharded
    (`source`), in the previous plan (`before`) and in the new plan (`after`), because a worker that
    joined in between may imply other process groups. An expert-parallel group keeps either all of
    its process groups or none.
    """
    broken = {
        answer.member
        for group in answers.groups
        if not group[0].replica_groups_intact
        for answer in group
    }
    kept = tuple(
        replica
        for replica, row in after.items()
        if row == before.get(replica) == source.get(replica)
        and (not broken or broken.isdisjoint(map(itemgetter(1), row)))
    )
    if shape.ep_groups is None:
        return kept
    size = shape.ep_groups.size
    changed = {replica // size for replica in {*source, *before, *after}.difference(kept)}
    return tuple(replica for replica in kept if replica // size not in changed)
