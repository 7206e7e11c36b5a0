"""The commands and the output of transcripts on everstep's loop."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping

from builders import committed, job_shape, keeping, limits, member_on, prepared
from journals import fields_of
from stage import Stage
from transcript import Grammar, Parser, listed, note_text, plain, settings_of, shared_text

from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.events import (
    CleanCheckpoints,
    Effect,
    ForgetPlan,
    LocationFailed,
    Outage,
    Send,
    Tick,
)
from everstep.elastic.controller.phases import Phase
from everstep.elastic.controller.saves import NO_SAVES
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.messages import (
    Adopt,
    DrainRequested,
    Finalize,
    Quiesce,
    RecoveryPhase,
    SaveRequested,
    Stop,
    WholePlan,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.topology import Member
from everstep.trainer.own_loop.planning.session import Session

SILENT_FIELDS = {"digest", "slots", "quiesced_at", "done_at", "moved_elements", "detected_at", "id"}
"""Fields of journal entries that are not printed."""


def job(line: str) -> Stage:
    """`job SETTINGS [saving SETTINGS] [with LIMITS]`. Settings are arguments of
    `builders.job_shape`, and `spares`, which are devices of one more node; those behind `saving`
    are of the section `checkpoint`."""
    settings, _, changes = line.removeprefix("job").partition(" with ")
    settings, saves, checkpoint = settings.partition(" saving ")
    shape = settings_of(settings)
    spares = shape.pop("spares", 0)
    checkpoints = CheckpointConfig(**settings_of(checkpoint)) if saves else NO_SAVES
    return Stage(job_shape(**shape), limits(**settings_of(changes)), spares, checkpoints)


def plan_text(plan: Plan, plans: Mapping[int, Plan]) -> str:
    """What journal and messages do not show of a plan; `plans` are those that are known."""
    kept_gradients = (
        "none" if plan.kept_gradients is None else f"shares {plain(plan.kept_gradients.shares)}"
    )
    return (
        f"plan {plan.generation} of {plain(list(plans))}: state {plan.state_source}; "
        f"donors {listed(member for _, member in plan.donors)}; "
        f"rendezvous {plan.rendezvous}; salvage {kept_gradients}"
    )


# The words of commands.


def _members(stage: Stage, text: str) -> list[Member]:
    if text == "all":
        return stage.placed
    found = [re.fullmatch(r"node(\d+)/(\d+)#(\d+)", each) for each in text.split(", ")]
    if not all(found):
        raise ValueError(f"{text!r} is not `all`, and no list such as node0/0#1, node0/1#1")
    return [member_on(*map(int, each.groups())) for each in found if each]


def _session(text: str) -> Session | None:
    match text.split():
        case ["nothing"]:
            return None
        case ["committed", step]:
            return committed(int(step))
        case ["prepared", step]:
            return prepared(int(step))
        case ["kept", step, "of", generation]:
            return keeping(int(step), int(generation))
        case ["salvaged", step, "of", generation]:
            return keeping(int(step), int(generation)).drop(keeps_gradients=True)
    raise ValueError(
        f"{text!r} is none of: nothing, committed STEP, prepared STEP, "
        "kept STEP of GENERATION, salvaged STEP of GENERATION"
    )


def _sessions(stage: Stage, text: str) -> dict[Member, Session | None]:
    sessions: dict[Member, Session | None] = {}
    for part in text.split("; "):
        held, _, members = part.partition(" by ")
        sessions |= dict.fromkeys(_members(stage, members), _session(held))
    return sessions


def _checkpoint(_: Stage, text: str) -> CheckpointId:
    step, generation = map(int, text.split(" of "))
    return CheckpointId(step, generation)


WORDS: Mapping[str, tuple[str, Parser]] = {
    "NODE": (r"\d+", lambda _, text: int(text)),
    "LIFE": (r"\d+", lambda _, text: int(text)),
    "STEP": (r"\d+", lambda _, text: int(text)),
    "GENERATION": (r"\d+", lambda _, text: int(text)),
    "SECONDS": (r"[\d.]+", lambda _, text: float(text)),
    "MEMBER": (r"\S+", lambda stage, text: _members(stage, text)[0]),
    "MEMBERS": (r".+", _members),
    "SESSIONS": (r".+", _sessions),
    "CHECKPOINT": (r"\d+ of \d+", _checkpoint),
    "CHECKPOINTS": (
        r"\d+ of \d+(?:, \d+ of \d+)*",
        lambda stage, text: [_checkpoint(stage, each) for each in text.split(", ")],
    ),
    "PHASES": (r".+", lambda _, text: [RecoveryPhase(each) for each in text.split(", ")]),
    "REASON": (r".+", lambda _, text: text),
}
"""Pattern and parser of what stands for a word in braces. The members `all` are those that the
newest plan places. Sessions are such as `committed 3 by node0/0#1; nothing by node0/1#2`, a
checkpoint such as `3 of 1`: that of step 3 in generation 1."""

COMMANDS: Mapping[str, Callable[..., object]] = {
    "tick": lambda stage: stage.handle(Tick()),
    "node{NODE} has ready: {MEMBERS}": lambda stage, node, members: stage.record(
        node, tuple(members), members[0].life
    ),
    "node{NODE} drains, has ready: {MEMBERS}": lambda stage, node, members: stage.record(
        node, tuple(members), members[0].life, draining=True
    ),
    "node{NODE} is asked to leave: {REASON}": lambda stage, node, why: stage.handle(
        DrainRequested(node, why)
    ),
    "node{NODE} may work again": lambda stage, node: stage.handle(DrainRequested(node)),
    "node{NODE} starts others": Stage.starts_others,
    "node{NODE} starts others beside: {MEMBERS}": Stage.starts_others,
    "node{NODE} is gone": Stage.node_lost,
    "nobody listens at node{NODE} in life {LIFE}": Stage.agent_gone,
    "the agent of node{NODE} answers": Stage.node_alive,
    "node{NODE} is stalled in {GENERATION} for {SECONDS} s": Stage.stalled,
    "node{NODE} goes on": Stage.goes_on,
    "node{NODE} answers {GENERATION}: {SESSIONS}": Stage.report,
    "node{NODE} answers {GENERATION} with broken groups: {SESSIONS}": (
        lambda *report: Stage.report(*report, intact=False)
    ),
    "{MEMBER} fails: process_exit": Stage.failed,
    "{MEMBER} fails: hang": lambda stage, member: stage.failed(member, hang=True),
    "{MEMBER} lost a connection in {GENERATION}": Stage.connection_lost,
    "all finish {PHASES}": lambda stage, phases: stage.phases(*phases),
    "step {STEP} by {MEMBERS}": Stage.steps,
    "{MEMBERS} wrote {CHECKPOINT}": lambda stage, members, each: stage.written(each, members),
    "{CHECKPOINT} is sealed": Stage.finalized,
    "{MEMBER} cannot save {CHECKPOINT}: {REASON}": (
        lambda stage, member, *save: stage.save_fails(save[0], member, save[1])
    ),
    "{CHECKPOINT} is left out, as {NODE} still write": Stage.save_skipped,
    "the location has {CHECKPOINTS}": lambda stage, found: stage.found(*found),
    "the location is empty": Stage.found,
    "the location fails: {REASON}": lambda stage, why: stage.handle(LocationFailed(why)),
    "the store was out for {SECONDS} s": lambda stage, seconds: stage.handle(Outage(seconds)),
    "stop requested: {REASON}": Stage.stop,
    "stop with a checkpoint requested: {REASON}": lambda stage, why: stage.stop(why, save=True),
}


# Output.


def effect_text(effect: Effect | Phase, plan: Plan | None) -> str:
    """An effect, or a change to another phase; `plan` is the newest one."""
    match effect:
        case Phase():
            return f"-> {effect}"
        case Send(Quiesce(generation, urgent, lost, _, ask_agents, abort_all)):
            asked = ", agents are to answer" if ask_agents else ""
            asked += ", no group is kept" if abort_all else ""
            how = "now" if urgent else "gently"
            return f"send quiesce {generation} {how}, lost {listed(lost)}{asked}"
        case Send(Adopt() | PlanChange()):
            assert plan is not None
            return f"send plan {plan.generation} to {listed(a.member for a in plan.placement)}"
        case Send(WholePlan(oldest)):
            return f"send plan {oldest.generation} as a whole"
        case ForgetPlan(generation):
            return f"forget plan {generation}"
        case Send(SaveRequested(generation, after, reason, last)):
            kind = "the last save" if last else "a save"
            return f"send {generation}: {kind} behind step {after}: {reason}"
        case Send(Finalize(checkpoint)):
            return f"send seal {_named(checkpoint)}"
        case CleanCheckpoints(kept, surplus, before):
            gone = ", ".join([*map(_named, sorted(surplus)), f"leftovers before {_named(before)}"])
            return f"remove {gone}; keep {', '.join(map(_named, sorted(kept))) or 'nothing'}"
        case Send(Stop(reason, outcome)):
            return f"send stop, {outcome}: {reason}"
        case JournalEntry():
            fields = fields_of(effect).items()
            shown = {k: v for k, v in fields if k not in SILENT_FIELDS and v is not None}
            return note_text(effect.event, shown)
    return shared_text(effect)


def _named(checkpoint: CheckpointId) -> str:
    return f"{checkpoint.step} of {checkpoint.generation}"


OWN_LOOP = Grammar(
    job,
    WORDS,
    COMMANDS,
    outcomes=lambda stage: stage.outcomes,
    text_of=lambda stage, effect: effect_text(effect, stage.controller.plan),
    questions={"show plan": lambda stage: plan_text(stage.plan, stage.controller.plans)},
)
