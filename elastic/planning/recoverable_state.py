"""What state a job can go on from when a plan is made: none yet, or what the survivors hold.

Pure. The survivors' answers decide together which layout the state has and what becomes of the
interrupted step (`elastic.protocol.session`). From that and the plan of that layout follows which
of its workers are lost, which hand over what they hold, and which hold nothing and are free
(`find_state`). If the survivors do not hold all of it, they may hold the same step in another
layout (`other_states`). Where no survivor holds some part of the state in any layout,
`missing_state` names it, and the job goes back to a checkpoint (`saved_state`), if it has one.

A plan that does so begins another history: steps are taken again, and what workers still hold of
the time before it, because they never adopted it, does not count any more.

Another layout will do if it resumes with the same step, as a change of layout does not change the
state. Workers do not judge by themselves whether theirs counts: a late message can leave one with
the right generation and a state that nobody counts on.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from itertools import chain
from operator import itemgetter

import msgspec

from everstep.elastic.checkpoint.manifest import INITIAL, CheckpointId
from everstep.elastic.planning.situation import Answers, Situation
from everstep.elastic.protocol.expert_moves import lost_experts
from everstep.elastic.protocol.messages import Quiesced
from everstep.elastic.protocol.plan import NoPlan, Plan, StateSource
from everstep.elastic.protocol.plan_history import newest_return
from everstep.elastic.protocol.session import Resume, StepProgress, UnrecoverableStep, decide_resume
from everstep.elastic.protocol.topology import Assignment, Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.ranges import Range, subtract
from everstep.ntp.reshard.senders import atoms_name


@dataclass(frozen=True, slots=True)
class RecoverableState:
    """Where the state comes from: the workers of `source` but those `lost`; or no worker (None).

    `leaving` are the assignments of `source` whose workers hold state that they are to hand over.
    `rolls_back`: steps that were committed since then are taken again.
    """

    kind: StateSource
    resume: Resume
    source: Plan | None = None
    lost: tuple[Assignment, ...] = ()
    leaving: tuple[Assignment, ...] = ()
    rolls_back: bool = False


def find_state(situation: Situation) -> RecoverableState | NoPlan:
    """What the workers hold together; NoPlan if that is nothing that can be gone on from."""
    survivors, empty = _survivors(situation)
    switched = any(step_progress.layout_generation for step_progress, _ in survivors)
    if not switched and _nothing_was_committed(situation):
        return RecoverableState(StateSource.INITIALIZE, Resume(0, None, False, 0, "the job starts"))
    if not survivors:
        return NoPlan("no survivor holds any state", lacks_state=True)
    try:
        resume = decide_resume([held for held, _ in survivors], [n for _, n in survivors])
    except UnrecoverableStep as error:
        return NoPlan(str(error), lacks_state=True)
    source = situation.history.get(resume.layout_generation)
    if source is None:
        reason = f"survivors hold generation {resume.layout_generation}, which has no plan"
        return NoPlan(reason, lacks_state=True)
    empty |= _without_layout(resume.layout_generation, situation)
    lost = _lost(source, situation, empty)
    leaving = _leaving(source, situation, lost)
    return RecoverableState(StateSource.PEERS, resume, source, lost, leaving)


def saved_state(checkpoint: CheckpointId, reason: str) -> RecoverableState:
    """The state in a checkpoint; `reason` says why none is left in memory."""
    kind = StateSource.CHECKPOINT
    restored = f"step {checkpoint.step} is restored from its checkpoint"
    if checkpoint == INITIAL:
        kind = StateSource.INITIALIZE
        restored = "there is no checkpoint, so the job begins again with step 0"
    resume = Resume(checkpoint.step + 1, None, False, 0, f"{reason}; {restored}")
    return RecoverableState(kind, resume, rolls_back=True)


def other_states(situation: Situation, state: RecoverableState) -> Iterator[RecoverableState]:
    """What is held of the same step in other layouts than that of `state`, the newest first.

    It is needed if too much is missing in that one. A leaving worker keeps the earlier layout until
    it has passed the barrier; others may have passed it and be lost. Or they had not passed it, and
    some of the earlier layout is lost when one worker had received all of the next. Any layout will
    do as long as the same step is resumed, as the layout changes nothing in the state.
    """
    assert state.source is not None
    answers = situation.answers.by_member.values()
    held = [each.step_progress for each in answers if each.step_progress is not None]
    layouts = {each.layout_generation for each in held} | {each.pending_generation for each in held}
    for layout in sorted(layouts - {0, state.source.generation}, reverse=True):
        alone = Answers(_with_layout_alone(layout, each) for each in answers)
        found = find_state(replace(situation, answers=alone))
        if isinstance(found, NoPlan) or found.resume.resume_step != state.resume.resume_step:
            continue
        reason = (
            f"{state.resume.reason}, on the state in the layout of generation {layout}, "
            f"as that of generation {state.source.generation} is not whole"
        )
        resume = replace(found.resume, redone=state.resume.redone, reason=reason)
        yield replace(found, resume=resume)


def free_workers(
    workers: Mapping[DeviceId, Member], situation: Situation, state: RecoverableState
) -> list[Member]:
    """Workers that hold none of the state that is used."""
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


def missing_state(source: Plan, lost: Collection[Coordinate]) -> str:
    """The atoms that nobody holds without the places `lost` of `source`, if any."""
    return lost_shard(source, lost) or _missing_experts(source, lost)


def lost_shard(source: Plan, lost: Collection[Coordinate]) -> str:
    """What nobody holds without the places `lost`, of the first optimizer shard that lacks
    anything; empty if none does. State that is not sharded counts as one shard."""
    gone, hurt = set(lost), {place.replica for place in lost}
    for number, holders in enumerate(source.holders or (tuple(source.rows),)):
        if not hurt.issuperset(holders):
            continue
        held = [place for each in holders for place, _ in source.rows[each] if place not in gone]
        if (missing := _missing(source, held)) and source.holders:
            held_by = " and ".join(map(str, sorted(holders)))
            missing += (
                f" of optimizer shard {number + 1} of {len(source.holders)},"
                f" which replica{'s' * (len(holders) > 1)} {held_by} held"
            )
        if missing:
            return missing
    return ""


def _missing_experts(source: Plan, lost: Collection[Coordinate]) -> str:
    if source.ep_groups is None:
        return ""
    return ", ".join(
        atoms_name(source.ep_groups.axis, atoms) + f" of stage {stage}" * (source.stages > 1)
        for stage in range(source.stages)
        for atoms in lost_experts(source, lost, stage)
    )


def _missing(source: Plan, held: Collection[Coordinate]) -> str:
    stages = [_missing_in_stage(source, held, stage) for stage in range(source.stages)]
    if len(set(stages)) == 1:
        return stages[0]
    return "; ".join(f"{what} of stage {stage}" for stage, what in enumerate(stages) if what)


def _survivors(situation: Situation) -> tuple[list[tuple[StepProgress, int]], set[Member]]:
    """What the survivors hold, each with how many hold the same; and the workers that answered, but
    hold nothing that counts.

    What a worker holds does not count if it has been idle since a plan that others adopted, or if
    it has none of that plan's layout because a later plan made it go on from another, or begin
    anew; nor if it is of a time before the job went back to a checkpoint.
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
        bound = _must_hold(newest, situation.history)
        apart = {
            answer.member
            for step_progress, group in held
            if step_progress.layout_generation
            and newest not in (step_progress.layout_generation, step_progress.pending_generation)
            for answer in group
            if answer.member not in bound
        }
        empty |= apart
        held = [
            (step_progress, [answer for answer in group if answer.member not in apart])
            for step_progress, group in held
        ]
    return [(step_progress, len(group)) for step_progress, group in held if group], empty


def _must_hold(layout: int, history: Mapping[int, Plan]) -> set[Member]:
    """The workers that must hold the layout of that generation, as some have adopted it.

    A later plan may have been interrupted when only some had settled on what it goes on from. Those
    hold no other layout any more; and a worker that was to begin anew may still hold an earlier
    one.
    """
    bound = set(map(itemgetter(1), history[layout].placement))
    for generation, plan in history.items():
        if generation > layout:
            if plan.source_generation != layout:
                return set()
            bound.difference_update(plan.newcomers)
    return bound


def _nothing_was_committed(situation: Situation) -> bool:
    """Whether state may be initialised: at the start, or again after a failed start.

    A worker that was placed and did not switch to its shards never passed the barrier, and without
    it no worker can have taken part in a vote.
    """
    if situation.previous is None:
        return True
    placed = {assignment.member for assignment in situation.previous.placement}
    only_started = all(
        plan.state_source is StateSource.INITIALIZE and not plan.rolls_back
        for plan in situation.history.values()
    )
    return only_started and not placed.isdisjoint(situation.answers.by_member)


def _without_layout(layout: int, situation: Situation) -> set[Member]:
    """The workers that hold something, but nothing of the layout of that generation.

    A worker that was to receive everything anew, in whatever place, has dropped what it had.
    """
    return {
        answer.member
        for group in situation.answers.groups
        if (held := group[0].step_progress) is not None
        and layout not in (held.layout_generation, held.pending_generation)
        for answer in group
    }


def _lost(source: Plan, situation: Situation, empty: Set[Member]) -> tuple[Assignment, ...]:
    """The assignments of `source` whose worker no longer holds, or may not send, its shards."""
    answers, quarantined = situation.answers.by_member, situation.quarantined
    silent = situation.silent
    # Most of the workers that hold nothing had no place.
    empty = source.members.intersection(empty)
    if source is situation.previous and silent is not None:
        lost = [each for each in source.placement if each[1] in silent]
    else:
        lost = [each for each in source.placement if each[1] not in answers]
    if empty or quarantined:
        lost += [
            each
            for each in source.placement
            if each.member in empty
            or (each.member.device in quarantined and each.member in answers)
        ]
    return tuple(lost)


def _leaving(
    source: Plan, situation: Situation, lost: Sequence[Assignment]
) -> tuple[Assignment, ...]:
    """The assignments of `source` whose worker can send its shards, but is not to stay."""
    if not situation.leaving:
        return ()
    gone = set(lost)
    return tuple(
        each
        for each in source.placement
        if each.member.device in situation.leaving and each not in gone
    )


def _with_layout_alone(layout: int, answer: Quiesced) -> Quiesced:
    """The answer that the worker would give if it held its shards of this layout alone."""
    held = answer.step_progress
    if held is None or held.layout_generation == layout:
        return answer
    if held.pending_generation == layout:
        held = replace(held, layout_generation=layout, pending_generation=0)
    else:
        held = None
    return msgspec.structs.replace(answer, step_progress=held)


def _missing_in_stage(source: Plan, held: Collection[Coordinate], stage: int) -> str:
    places = [place for place in held if place.stage == stage]
    if not places:
        return "anything"
    shards = {replica.replica: replica.shards for replica in source.layout.replicas}
    names: list[str] = []
    for axis, homes in source.layout.homes:
        known = chain.from_iterable(shards[p.replica].owned(axis, p.slot) for p in places)
        lacking = subtract(Range(0, homes[-1].stop), known)
        names += [atoms_name(axis, atoms) for atoms in lacking]
    return " and ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)
