"""Transcripts: text files that hold what happens to a controller, and beneath it what it does.

A line that begins in the first column is a command, an indented one output, and one that begins
with ``#`` a comment. The first command is the job; each event begins with its time in seconds:

    # A worker is killed.
    job tensor=2 replicas=2
    1 node0 has ready: node0/0#1, node0/1#1
    2 node0/1#1 fails: process_exit
        note failure: kind process_exit; severity fatal; ...
        -> quiescing

`perform` does what the commands of such a text say on a `Stage`, and returns the text with the
output that they really have. `COMMANDS` is the grammar.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from builders import committed, job_shape, keeping, limits, member_on, prepared
from journals import fields_of
from stage import Stage

from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.events import (
    CleanCheckpoints,
    Effect,
    Finish,
    ForgetNode,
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
    Fence,
    Finalize,
    Leave,
    Quiesce,
    RecoveryPhase,
    SaveRequested,
    Stop,
    WholePlan,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.session import Session
from everstep.elastic.protocol.topology import Member

INDENT = "    "
SILENT_FIELDS = {"digest", "slots", "quiesced_at", "done_at", "moved_elements", "detected_at", "id"}
"""Fields of journal entries that are not printed."""


class TranscriptError(ValueError):
    """A command that cannot be performed; names file, line and problem."""


def perform(text: str, name: str) -> tuple[str, Stage]:
    """The text with new output, and the stage behind it; `name` is that of the file.

    Raises TranscriptError.
    """
    stage: Stage | None = None
    lines: list[str] = []
    for number, line in enumerate(text.splitlines(), 1):
        if line.startswith(INDENT):
            continue
        lines.append(line)
        if not line or line.startswith("#"):
            continue
        try:
            if stage is not None:
                lines += [INDENT + shown for shown in outcome(stage, line)]
            elif line.startswith("job "):
                stage = job(line)
            else:
                raise ValueError("a job comes first, such as: job tensor=2 replicas=2")
        except Exception as error:
            raise TranscriptError(f"{name}:{number}: {line!r}: {error}") from error
    assert stage is not None, f"{name} is empty"
    return "\n".join(lines) + "\n", stage


def job(line: str) -> Stage:
    """`job SETTINGS [saving SETTINGS] [with LIMITS]`. Settings are arguments of
    `builders.job_shape`, and `spares`, which are devices of one more node; those behind `saving`
    are of the section `checkpoint`."""
    settings, _, changes = line.removeprefix("job").partition(" with ")
    settings, saves, checkpoint = settings.partition(" saving ")
    shape = _settings(settings)
    spares = shape.pop("spares", 0)
    checkpoints = CheckpointConfig(**_settings(checkpoint)) if saves else NO_SAVES
    return Stage(job_shape(**shape), limits(**_settings(changes)), spares, checkpoints)


def outcome(stage: Stage, line: str) -> list[str]:
    """Performs a command that has a time, or asks; returns its output."""
    if line == "show plan":
        return [plan_text(stage.plan, stage.controller.plans)]
    found = re.fullmatch(r"([\d.]+) (.+)", line)
    if found is None or (event := _event(found[2])) is None:
        known = "\n".join(f"  {{SECONDS}} {form}" for form in COMMANDS)
        raise ValueError(f"no command; behind the job there are:\n  show plan\n{known}")
    if float(found[1]) < stage.now:
        raise ValueError(f"it is {stage.now:g} s already")
    stage.now, done = float(found[1]), len(stage.outcomes)
    action, words = event
    action(stage, *(parse(stage, word) for parse, word in words))
    return [effect_text(each, stage.controller.plan) for each in stage.outcomes[done:]]


def plan_text(plan: Plan, plans: Mapping[int, Plan]) -> str:
    """What journal and messages do not show of a plan; `plans` are those that are known."""
    kept_gradients = (
        "none" if plan.kept_gradients is None else f"shares {_plain(plan.kept_gradients.shares)}"
    )
    return (
        f"plan {plan.generation} of {_plain(list(plans))}: state {plan.state_source}; "
        f"donors {listed(member for _, member in plan.donors)}; "
        f"rendezvous {plan.rendezvous}; salvage {kept_gradients}"
    )


# The words of commands.


def _settings(text: str) -> dict[str, Any]:
    return {name: int(value) for name, _, value in (each.partition("=") for each in text.split())}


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


_Parser = Callable[[Stage, str], Any]

WORDS: Mapping[str, tuple[str, _Parser]] = {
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


def _event(command: str) -> tuple[Callable[..., object], list[tuple[_Parser, str]]] | None:
    """What a command does, and how each of its words is read; None: there is no such command."""
    for form, action in COMMANDS.items():
        *parts, end = re.split(r"\{(\w+)\}", form)
        names = parts[1::2]
        pattern = "".join(
            f"{re.escape(fixed)}({WORDS[name][0]})"
            for fixed, name in zip(parts[::2], names, strict=True)
        )
        if found := re.fullmatch(pattern + re.escape(end), command):
            parsers = [WORDS[name][1] for name in names]
            return action, list(zip(parsers, found.groups(), strict=True))
    return None


# Output.


def listed(members: Iterable[Member]) -> str:
    return ", ".join(str(member) for member in members) or "nobody"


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
        case Send(Fence(member, kind, evidence)):
            return f"send fence {member}, {kind}: {evidence}"
        case Send(Leave(node, life)):
            return f"send leave to node{node} in its life {life}"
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
        case ForgetNode(node):
            return f"forget node{node}"
        case Finish(outcome, reason):
            return f"finish {outcome}: {reason}"
        case JournalEntry():
            event, fields = effect.event, fields_of(effect)
            shown = {k: v for k, v in fields.items() if k not in SILENT_FIELDS and v is not None}
            return f"note {event}: " + "; ".join(f"{k} {_plain(v)}" for k, v in shown.items())
    raise AssertionError(effect)


def _named(checkpoint: CheckpointId) -> str:
    return f"{checkpoint.step} of {checkpoint.generation}"


def _plain(value: Any) -> str:
    if isinstance(value, list | tuple):
        return "[" + ", ".join(_plain(each) for each in value) + "]"
    return str(value)
