"""The state from which a new plan can continue: the survivors' state, if any exists. Pure.

The reports that the survivors sent when they stopped together decide the layout of the state and
the fate of the interrupted step (`session`). That layout's plan then shows which
of its workers are lost, which hand over their state, and which hold nothing and are free
(`find_state`). If the survivors do not hold the complete state, they may hold the same step in
another layout (`other_states`). If some state has no survivor in any layout, `missing_state` names
it, and the job rolls back to a checkpoint if it has one (`saved_state`).

A plan that rolls back starts a new history, in which steps are repeated. A worker that never
adopted that plan may still hold older state, which is then ignored.

Any layout that resumes with the same step is acceptable, because a layout change does not alter the
state. Workers do not judge for themselves whether their state is valid, since a late message can
leave a worker with the right recovery generation but obsolete state.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from itertools import chain
from operator import itemgetter
from typing import cast

import msgspec

from everstep.elastic.checkpoint.manifest import INITIAL, CheckpointId
from everstep.elastic.planning.situation import Answers, PlannerInput
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.messages import Quiesced
from everstep.elastic.protocol.plan import NoPlan, StateSource
from everstep.elastic.protocol.plan_history import newest_return
from everstep.elastic.protocol.session import StepProgress
from everstep.elastic.protocol.topology import Member, RankPlacement
from everstep.health.events import DeviceId
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.ranges import Range, subtract
from everstep.trainer.own_loop.planning.expert_moves import lost_experts
from everstep.trainer.own_loop.planning.senders import atoms_name
from everstep.trainer.own_loop.planning.session import Resume, UnrecoverableStep, decide_resume


@dataclass(frozen=True, slots=True)
class RecoverableState:
    """The origin of a new plan's training state, and the step with which training resumes."""

    kind: StateSource
    resume: Resume
    source: OwnLoopPlan | None = None
    """The plan whose workers hold the training state, or None if no worker holds it."""
    lost: tuple[RankPlacement, ...] = ()
    """The rank assignments of the plan `source` whose shards are not available."""
    leaving: tuple[RankPlacement, ...] = ()
    """The rank assignments of the plan `source` whose workers hand over their shards and leave."""
    rolls_back: bool = False
    """Whether steps that were committed after this state are repeated."""


def find_state(situation: PlannerInput) -> RecoverableState | NoPlan:
    """Return the training state that the workers hold together, or NoPlan if it is not usable."""
    survivors, empty = _survivors(situation)
    switched = any(step_progress.layout_generation for step_progress, _ in survivors)
    if not switched and _nothing_was_committed(situation):
        return RecoverableState(StateSource.INITIALIZE, Resume(0, None, False, 0, "the job starts"))
    if not survivors:
        return NoPlan("no surviving worker holds any state", lacks_state=True)
    try:
        resume = decide_resume([held for held, _ in survivors], [n for _, n in survivors])
    except UnrecoverableStep as error:
        return NoPlan(str(error), lacks_state=True)
    source = own_plans(situation).get(resume.layout_generation)
    if source is None:
        reason = f"survivors hold generation {resume.layout_generation}, which has no plan"
        return NoPlan(reason, lacks_state=True)
    empty |= _without_layout(resume.layout_generation, situation)
    lost = _lost(source, situation, empty)
    leaving = _leaving(source, situation, lost)
    return RecoverableState(StateSource.PEERS, resume, source, lost, leaving)


def saved_state(checkpoint: CheckpointId, reason: str) -> RecoverableState:
    """Describe a rollback to `checkpoint` as the starting point of a new plan.

    `reason` says why the job cannot continue from the state in the workers' memory.
    """
    kind = StateSource.CHECKPOINT
    restored = f"step {checkpoint.step} is restored from its checkpoint"
    if checkpoint == INITIAL:
        kind = StateSource.INITIALIZE
        restored = "there is no checkpoint, so the job restarts from step 0"
    resume = Resume(checkpoint.step + 1, None, False, 0, f"{reason}; {restored}")
    return RecoverableState(kind, resume, rolls_back=True)


def other_states(situation: PlannerInput, state: RecoverableState) -> Iterator[RecoverableState]:
    """Yield alternatives to `state`: the same step, sharded for other plans, the latest first.

    A failure during resharding can leave `state` incomplete while another sharding is complete,
    because workers hold both their old and new shards until a final barrier:

    - Workers that passed the barrier may fail, while a departing worker still has its old shards.
    - Some old shards may be lost before the barrier, while a worker already has all of the new
      ones.

    Any sharding of the same step is acceptable, because resharding does not alter the state.
    """
    assert state.source is not None
    answers = situation.answers.by_member.values()
    held = [answer.step_progress for answer in answers if answer.step_progress is not None]
    layouts = {progress.layout_generation for progress in held} | {
        progress.pending_generation for progress in held
    }
    for layout in sorted(layouts - {0, state.source.generation}, reverse=True):
        alone = Answers(_with_layout_alone(layout, answer) for answer in answers)
        found = find_state(replace(situation, answers=alone))
        if isinstance(found, NoPlan) or found.resume.resume_step != state.resume.resume_step:
            continue
        reason = (
            f"{state.resume.reason}, using the state in the layout of generation {layout}, "
            f"because that of generation {state.source.generation} is incomplete"
        )
        resume = replace(found.resume, redone=state.resume.redone, reason=reason)
        yield replace(found, resume=resume)


def free_workers(
    workers: Mapping[DeviceId, Member], situation: PlannerInput, state: RecoverableState
) -> list[Member]:
    """Return the workers that hold no shard of the training state `state`."""
    assert state.source is not None
    placement, answers = state.source.placement, situation.answers.by_member
    if situation.idle is not None:
        free = [member for member in situation.idle if workers.get(member.device) == member]
    else:
        free = [member for member in workers.values() if member not in answers]
    if len(answers) > len(placement) - len(state.lost):
        holding = set(map(itemgetter(1), placement)).difference(map(itemgetter(1), state.lost))
        free += [m for m in answers if m not in holding and workers.get(m.device) == m]
    return free


def missing_state(source: OwnLoopPlan, lost: Collection[Coordinate]) -> str:
    """Name the optimizer state or experts that no surviving worker holds, or return "".

    `source` is the plan that the job ran, and `lost` has the positions of its failed workers.
    """
    return lost_shard(source, lost) or _missing_experts(source, lost)


def lost_shard(source: OwnLoopPlan, lost: Collection[Coordinate]) -> str:
    """Name the optimizer state that no surviving worker holds, or return "" if nothing is lost.

    `source` is the plan that the job ran, and `lost` has the positions of its failed workers. Only
    the first incomplete optimizer shard is named. Unsharded optimizer state counts as one shard.
    """
    gone, affected = set(lost), {place.replica for place in lost}
    for number, holders in enumerate(source.holders or (tuple(source.rows),)):
        if not affected.issuperset(holders):
            continue
        held = [
            place for replica in holders for place, _ in source.rows[replica] if place not in gone
        ]
        if (missing := _missing(source, held)) and source.holders:
            held_by = " and ".join(map(str, sorted(holders)))
            missing += (
                f" of optimizer shard {number + 1} of {len(source.holders)},"
                f" which replica{'s' * (len(holders) > 1)} {held_by} held"
            )
        if missing:
            return missing
    return ""


def _missing_experts(source: OwnLoopPlan, lost: Collection[Coordinate]) -> str:
    if source.ep_groups is None:
        return ""
    return ", ".join(
        atoms_name(source.ep_groups.axis, atoms) + f" of stage {stage}" * (source.stages > 1)
        for stage in range(source.stages)
        for atoms in lost_experts(source, lost, stage)
    )


def _missing(source: OwnLoopPlan, held: Collection[Coordinate]) -> str:
    stages = [_missing_in_stage(source, held, stage) for stage in range(source.stages)]
    if len(set(stages)) == 1:
        return stages[0]
    return "; ".join(f"{what} of stage {stage}" for stage, what in enumerate(stages) if what)


def own_plans(situation: PlannerInput) -> Mapping[int, OwnLoopPlan]:
    """Return the plans of the run, which are all of this loop."""
    return cast(Mapping[int, OwnLoopPlan], situation.history)


def _survivors(situation: PlannerInput) -> tuple[list[tuple[StepProgress, int]], set[Member]]:
    """Count the surviving workers by their progress in the step, and list those without state.

    Outdated training state counts as no state. A worker's state is outdated in these cases:

    - The worker has been idle since the other workers resharded for a newer plan.
    - The worker lacks that newer plan's shards, because a still later plan told it to use other
      shards or to start without state.
    - The job has since rolled back to a checkpoint.
    """
    history_since = newest_return(situation.history)
    held: list[tuple[StepProgress, list[Quiesced]]] = []
    empty = set[Member]()
    for group in situation.answers.groups:
        step_progress = group[0].step_progress
        if step_progress is not None and step_progress.newest_layout >= history_since:
            held.append((step_progress, group))
        else:
            empty.update(answer.member for answer in group)
    generations = {step_progress.layout_generation for step_progress, _ in held}
    newest = max(generations, default=0)
    if newest in situation.history and generations - {0, newest}:
        bound = _must_hold(newest, own_plans(situation))
        outdated = {
            answer.member
            for step_progress, group in held
            if step_progress.layout_generation
            and newest not in (step_progress.layout_generation, step_progress.pending_generation)
            for answer in group
            if answer.member not in bound
        }
        empty |= outdated
        held = [
            (step_progress, [answer for answer in group if answer.member not in outdated])
            for step_progress, group in held
        ]
    return [(step_progress, len(group)) for step_progress, group in held if group], empty


def _must_hold(layout: int, history: Mapping[int, OwnLoopPlan]) -> set[Member]:
    """Return the workers that must still have the shards that plan number `layout` assigned them.

    Call this only if some workers have finished resharding for that plan, and so hold no other
    shards. The plan's other workers may not have finished yet, if a later plan that reshards from
    it was interrupted too. Workers that a later plan added as new are excluded, because they may
    still hold older shards.
    """
    bound = set(map(itemgetter(1), history[layout].placement))
    for generation, plan in history.items():
        if generation > layout:
            if plan.source_generation != layout:
                return set()
            bound.difference_update(plan.newcomers)
    return bound


def _nothing_was_committed(situation: PlannerInput) -> bool:
    """Return whether the model may be initialized from scratch, because no step was committed.

    That is true at the job's start, and after a start that failed. A start has failed if one of its
    workers reports that it never switched to its initial shards. That worker never passed the
    barrier before the first step, so no step can have completed.
    """
    if situation.previous is None:
        return True
    placed = {assignment.member for assignment in situation.previous.placement}
    only_started = all(
        plan.state_source is StateSource.INITIALIZE and not plan.rolls_back
        for plan in situation.history.values()
    )
    return only_started and not placed.isdisjoint(situation.answers.by_member)


def _without_layout(layout: int, situation: PlannerInput) -> set[Member]:
    """Return the workers that hold training state, but no shards from plan number `layout`.

    A worker discards its old shards when a plan tells it to receive its entire state again.
    """
    return {
        answer.member
        for group in situation.answers.groups
        if (held := group[0].step_progress) is not None
        and layout not in (held.layout_generation, held.pending_generation)
        for answer in group
    }


def _lost(
    source: OwnLoopPlan, situation: PlannerInput, empty: Set[Member]
) -> tuple[RankPlacement, ...]:
    """Return the workers of the plan `source` that cannot provide their shards, with their ranks.

    Such a worker did not answer the controller's order to stop, holds no training state, or is on a
    quarantined GPU.
    """
    answers, quarantined = situation.answers.by_member, situation.quarantined
    silent = situation.silent
    # Most of the workers that hold nothing had no position.
    empty = source.members.intersection(empty)
    if source is situation.previous and silent is not None:
        lost = [entry for entry in source.placement if entry[1] in silent]
    else:
        lost = [entry for entry in source.placement if entry[1] not in answers]
    if empty or quarantined:
        lost += [
            entry
            for entry in source.placement
            if entry.member in empty
            or (entry.member.device in quarantined and entry.member in answers)
        ]
    return tuple(lost)


def _leaving(
    source: OwnLoopPlan, situation: PlannerInput, lost: Sequence[RankPlacement]
) -> tuple[RankPlacement, ...]:
    """Return the workers that must hand over their shards and leave the job, with their ranks.

    The ranks are those of the earlier plan `source`. Workers that are already `lost` are omitted.
    """
    if not situation.leaving:
        return ()
    gone = set(lost)
    return tuple(
        entry
        for entry in source.placement
        if entry.member.device in situation.leaving and entry not in gone
    )


def _with_layout_alone(layout: int, answer: Quiesced) -> Quiesced:
    """Return a copy of a worker's report that lists only the shards from plan number `layout`."""
    held = answer.step_progress
    if held is None or held.layout_generation == layout:
        return answer
    if held.pending_generation == layout:
        held = replace(held, layout_generation=layout, pending_generation=0)
    else:
        held = None
    return msgspec.structs.replace(answer, step_progress=held)


def _missing_in_stage(source: OwnLoopPlan, held: Collection[Coordinate], stage: int) -> str:
    places = [place for place in held if place.stage == stage]
    if not places:
        return "anything"
    shards = {replica.replica: replica.shards for replica in source.layout.replicas}
    names: list[str] = []
    for axis, base_shards in source.layout.base_shards:
        known = chain.from_iterable(shards[p.replica].owned(axis, p.slot) for p in places)
        lacking = subtract(Range(0, base_shards[-1].stop), known)
        names += [atoms_name(axis, atoms) for atoms in lacking]
    return " and ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)
