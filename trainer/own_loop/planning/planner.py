"""The planner of everstep's loop, which continues from the workers' training state. Pure.

The planner gets the ready workers, the survivors' state, and the run's earlier plans. It returns a
Plan, or NoPlan if the job cannot continue. Both carry a reason. The planner decides, in order:

1. Which state to use: none at the start, the survivors' state
   (`trainer.own_loop.planning.recoverable_state`), or a checkpoint as the last resort.
2. The TP degree of each replica (`trainer.own_loop.planning.plan_choice`), and the position of each
   worker (`place_workers`). Returned GPUs and spares fill vacancies. A replica that
   cannot be filled continues at reduced TP (REDUCE_TP) or is dropped (DROP_REPLICA) until GPUs
   return.
3. The resulting layout, the replicas that hold optimizer shards (`shard_holders`),
   and the transfers between workers (`trainer.own_loop.planning.reshard_moves`).
4. The size and the split of the batch (`trainer.own_loop.planning.batch_split`), and the gradients
   that replicas keep from the interrupted step (`trainer.own_loop.planning.kept_gradients`).

A TP rank that lacks a worker in one pipeline stage is vacated in all stages, which frees its other
workers. Anything unchanged since the plan that the state comes from is reused, so the planning time
depends mostly on the size of the change.

Quarantined and leaving GPUs (`elastic.planning.situation`) are used if there is no plan without
them, and the reason then says so.

To find out why a replica got its TP degree, read the plan's `reason` and `alternatives`, and then
`trainer.own_loop.planning.plan_choice`.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Hashable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from operator import itemgetter

from msgspec.structs import replace

from everstep.elastic.checkpoint.manifest import INITIAL
from everstep.elastic.planning.explain import explain_change, explain_first_plan
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.pace import paces
from everstep.elastic.planning.placement import Choice, Placement, Row, layout_of
from everstep.elastic.planning.planner import Planner, SizeRules, Slowness, idle_workers
from everstep.elastic.planning.situation import Answers, PlannerInput
from everstep.elastic.planning.straggler_mitigation import speeds_by_devices
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.plan import Action, NoPlan, StateSource
from everstep.elastic.protocol.topology import Member, RankPlacement
from everstep.ntp.layout.geometry import (
    ParallelLayout,
)
from everstep.ntp.layout.reshard_plan import ReshardPlan
from everstep.trainer.own_loop.planning.batch_split import split_batch, split_reason, step_of
from everstep.trainer.own_loop.planning.consolidation import consolidate
from everstep.trainer.own_loop.planning.ep_group_pace import by_group, group_costs
from everstep.trainer.own_loop.planning.expert_moves import lost_experts
from everstep.trainer.own_loop.planning.kept_gradients import plan_kept_gradients
from everstep.trainer.own_loop.planning.memory import plan_warning, whole_problem
from everstep.trainer.own_loop.planning.pipeline_pace import Pipeline
from everstep.trainer.own_loop.planning.place_workers import (
    survivors_in_place,
    workers_on_preferred_devices,
)
from everstep.trainer.own_loop.planning.plan_choice import choose
from everstep.trainer.own_loop.planning.recoverable_state import (
    RecoverableState,
    find_state,
    free_workers,
    lost_shard,
    missing_state,
    other_states,
    saved_state,
)
from everstep.trainer.own_loop.planning.reshard_moves import (
    leaving_donor,
    moves_from_first,
    plan_moves,
)
from everstep.trainer.own_loop.planning.senders import NoHolder
from everstep.trainer.own_loop.planning.shard_holders import choose_holders, explain_roles
from everstep.trainer.own_loop.planning.throughput import relative_slowness, throughput_model


class OwnLoopPlanner(Planner[OwnLoopPlan]):
    """The planner's predictions for a job whose workers reshard in place."""

    @property
    def size_rules(self) -> SizeRules:
        """The job scales by EP groups, and splits its batch by samples."""
        groups = self.shape.ep_groups
        together, context = (groups.size, groups.context) if groups else (1, 1)
        return SizeRules(1, together, context, self.shape.global_batch_size)

    def memory_problem(self, replicas: int) -> str:
        """Explain why the optimizer shards of this number of replicas do not fit, or return ""."""
        return whole_problem(dataclasses.replace(self.shape, replicas=replicas), replicas) or ""

    def roles(self, plan: OwnLoopPlan) -> Sequence[Hashable]:
        """Label each replica by its local batch size, or by its EP group and its experts."""
        ep_groups = plan.ep_groups
        if ep_groups is None:
            return plan.batch_split
        roles: list[Hashable] = []
        shares = iter(plan.batch_split)
        for replicas in plan.by_ep_group.values():
            ep_group = tuple(
                (replica.replica % ep_groups.size, replica.active, next(shares))
                for replica in replicas
            )
            roles += [(ep_group, number if ep_groups.atoms else None) for number, _, _ in ep_group]
        return roles

    def sample_time(
        self,
        layout: ParallelLayout,
        rows: Mapping[int, Row],
        slowness: Slowness,
        shares: Sequence[int] = (),
    ) -> float:
        """Estimate the time per sample from the speed of each replica or EP group."""
        shape = self.shape
        speeds = speeds_by_devices(shape, layout, rows, slowness)
        costs = [speed.seconds_per_sample for speed in speeds.values()]
        shares = shares or split_batch(shape, layout, speeds)
        if shape.ep_groups:
            usual = paces(shape)
            own = zip(layout.replicas, costs, strict=True)
            costs = group_costs(shape, ((r.replica, r.degree, c / usual[r.degree]) for r, c in own))
            shares = list(by_group(shape, layout, shares))
        return 1 / step_of(shares, costs, Pipeline.of(shape)).rate

    def _choose_now(
        self,
        situation: PlannerInput,
        present: OwnLoopPlan,
        idle: Sequence[Member],
        leaving: Sequence[RankPlacement],
    ) -> Choice | NoPlan:
        available = survivors_in_place(self.shape, present.rows, leaving, idle, situation.preferred)
        shape = self.shape.from_step(present.resume_step)
        return choose(shape, available, relative_slowness(shape, situation.replica_speeds))

    def _choose_growth(
        self, situation: PlannerInput, present: OwnLoopPlan, idle: Sequence[Member]
    ) -> Choice | NoPlan:
        return self._choose_now(situation, present, idle, ())

    def _has_one_copy(self, plan: OwnLoopPlan) -> bool:
        shape = self.shape
        return shape.copies_in(plan.rows) == 1 < shape.copies_in(range(shape.replicas))


def plan_generation(shape: JobShape, situation: PlannerInput) -> OwnLoopPlan | NoPlan:
    """Make the job's next plan, or explain why the job cannot continue."""
    planner = OwnLoopPlanner(shape)
    if situation.rollback is not None:
        plan: OwnLoopPlan | NoPlan = NoPlan(situation.rollback, lacks_state=True)
    else:
        plan = planner.plan_with_best(situation, _plan_from_memory)
    if isinstance(plan, OwnLoopPlan) or not plan.lacks_state:
        return plan
    if situation.checkpoint is None:
        return NoPlan(f"{plan.reason}, and there are no checkpoints")
    state = saved_state(situation.checkpoint, plan.reason)
    return planner.plan_with_best(situation, partial(_plan, state=state))


def _plan_from_memory(shape: JobShape, situation: PlannerInput) -> OwnLoopPlan | NoPlan:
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


def gain_of_consolidation(shape: JobShape, situation: PlannerInput, present: OwnLoopPlan) -> float:
    """Return the job's relative speedup from concentrating the lost GPUs in fewer replicas.

    Returns 0 if the planner would not make that change. From `situation`, only the workers, the
    default GPUs, the replicas' speeds and the GPUs to avoid are used.
    """
    if situation.leaving and any(m.device in situation.leaving for _, m in present.placement):
        return 0.0
    idle, shape = idle_workers(situation, present), shape.from_step(present.resume_step)
    available = survivors_in_place(shape, present.rows, (), idle, situation.preferred)
    found = consolidate(shape, available, relative_slowness(shape, situation.replica_speeds))
    return found.gain if found else 0.0


def _plan(
    shape: JobShape, situation: PlannerInput, state: RecoverableState
) -> OwnLoopPlan | NoPlan:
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
    plan = OwnLoopPlan(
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
    shape: JobShape, situation: PlannerInput, state: RecoverableState, slowness: Mapping[int, int]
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


def _is_filled(placement: Placement, left: RankPlacement) -> bool:
    """Return whether another worker takes over the TP rank that a worker has left."""
    return left.coordinate.slot in placement.active.get(left.coordinate.replica, ())


def _first_sample(
    shape: JobShape, situation: PlannerInput, state: RecoverableState, batch: int
) -> int | None:
    """Return the index of the first sample that a new plan trains on, or None if it is implied.

    As long as every step has had the full global batch, the index follows from the step number (see
    `OwnLoopPlan.first_sample`). `batch` is the new plan's number of samples per step.
    """
    step, first = state.resume.resume_step, None
    if state.source is not None:
        first = state.source.first_of(step)
    elif state.kind is StateSource.CHECKPOINT:
        first = situation.checkpoint_sample
    return shape.first_sample(step) if first is None and batch < shape.global_batch_size else first


def _movements(
    placement: Placement,
) -> tuple[tuple[Member, ...], tuple[RankPlacement, ...], tuple[RankPlacement, ...]]:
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
