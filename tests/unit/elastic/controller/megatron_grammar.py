"""The commands and the output of transcripts.

A job has the timeouts and limits of `everstep megatron`, a --save folder, and one node for each
replica. A command stands for all the messages of one happening, and names GPUs, such as node1/0.
The controller sees its deadlines only at a `tick`, which also follows each commit and request.
Ranks report the check of a recovery only where a transcript says so.

The output has the orders and the journal, without what every recovery repeats.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from signal import SIGKILL, SIGSEGV
from typing import Any

from builders import STEP_METRICS, stall
from journals import fields_of
from megatron_stage import MegatronStage, shape_of
from transcript import Grammar, Impossible, Parser, listed, note_text, settings_of

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.controller.base.events import (
    AgentGone,
    Effect,
    FindSnapshots,
    Finish,
    ForgetNode,
    ForgetPlan,
    Outage,
    Send,
    Tick,
)
from everstep.elastic.controller.base.phases import Phase
from everstep.elastic.controller.state.saves import NO_SAVES
from everstep.elastic.planning.shape.command_shape import command_shape
from everstep.elastic.planning.shape.job_shape import GuestRules, ReplicaRange
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.bans import Ban
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import BansEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.elastic.protocol.messages import (
    Adopt,
    Anomaly,
    CheckpointRefused,
    CheckpointRequested,
    ConnectionLost,
    DeviceNotice,
    DrainRequested,
    Failed,
    Fence,
    GuestsRefused,
    InPlaceFailed,
    LeaderAlive,
    Leave,
    NodeAlive,
    Origin,
    OwnFilesObserved,
    Quiesce,
    SaveFailed,
    SaveRequested,
    ScaleRequested,
    ScaleState,
    ScriptRaised,
    SnapshotInterval,
    SnapshotRequested,
    StepTrained,
    Stop,
    StopRequested,
    WarmedUp,
    WarmSpares,
    WholePlan,
    WriteSnapshot,
)
from everstep.elastic.protocol.own_files import OwnFiles
from everstep.elastic.protocol.pair_tests import RunPairTest
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.recovery_checks import StepResult
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.protocol.topology import Member
from everstep.elastic.protocol.updates import CheckUpdate, Update, UpdateChecked, UpdateRequested
from everstep.health.classify import Fenced, ProcessExited, classify
from everstep.health.error_causes import cause_in
from everstep.health.events import DeviceId, FaultKind, Severity
from everstep.health.hangs import StackSnapshot

SAVES = CheckpointConfig(location="/save", every_steps=1000)


def job(line: str) -> MegatronStage:
    """`job SETTINGS [with LIMITS]`, with the options of `_stage` and of the section `health`."""
    settings, _, changes = line.removeprefix("job").partition(" with ")
    limits = HealthConfig(**settings_of(changes))
    return _stage(limits, **settings_of(settings))


def _stage(
    limits: HealthConfig,
    *,
    tensor: int = 2,
    replicas: int = 3,
    spares: int = 0,
    steps: int = 100_000,
    fewest_replicas: int = 1,
    most_replicas: int = 0,
    guests: bool = False,
    in_place: bool = True,
    only_restarts: bool = False,
    late_node: int | None = None,
    start_seconds: int | None = None,
    successors: bool = False,
) -> MegatronStage:
    shape = replace(
        shape_of(tensor, replicas=replicas, batch=24), steps=steps, start_seconds=start_seconds
    )
    if fewest_replicas > 1:
        shape = shape.with_megatron(
            fewest_replicas=fewest_replicas, why_not_fewer="its loader is external"
        )
    if most_replicas:
        shape = replace(shape, scaling=ReplicaRange(replicas, fewest_replicas, most_replicas))
    if guests:
        shape = shape.with_megatron(guests=GuestRules(tuple(range(1, tensor + 1)), always=True))
    if only_restarts:
        shape = shape.with_megatron(only_restarts=True, fewest_replicas=replicas)
    elif in_place:
        shape = shape.with_megatron(why_new_processes="")
    saves = NO_SAVES if only_restarts else SAVES
    return MegatronStage(
        shape, spares, saves, successors, runs=False, limits=limits, late=[late_node]
    )


def _require(condition: object, otherwise: str) -> None:
    if not condition:
        raise Impossible(otherwise)


def _latest(stage: MegatronStage, kind: type) -> Any:
    _require(orders := stage.sent(kind), f"no {kind.__name__} was sent")
    return orders[-1]


def _guests_refused(generation: int, member: Member, reason: str) -> GuestsRefused:
    return GuestsRefused(generation, member, reason, cause_in(reason))


def _own_file(generation: int, member: Member, step: int) -> OwnFilesObserved:
    own = OwnFiles(files=("ema",), why_no_snapshots="ema was saved", lacks_in_extra_saves=True)
    return OwnFilesObserved(generation, member, step, own)


def _report(stage: MegatronStage, members: Iterable[Member], *fields: Any, kind: Any) -> None:
    for member in members:
        stage.report(member.device.node, kind(stage.plan.generation, member, *fields))


# Ranks.


def _start(stage: MegatronStage) -> None:
    _require(stage.controller.phase is Phase.REBUILDING, "there is no new plan")
    stage.run()


def _stop(stage: MegatronStage, stuck: Sequence[Member] = (), nodes: Sequence[int] = ()) -> None:
    """The ranks keep their processes if the order lets them, and these or all agents answer."""
    _require(stage.controller.phase is Phase.QUIESCING, "the ranks were not told to stop")
    if _latest(stage, Quiesce).in_place:
        stage.processes |= dict.fromkeys(stage.ranks, (Origin.KEPT,))
        stage.processes |= dict.fromkeys(stuck, (Origin.NEW, "its abort is stuck", True, True))
    else:
        stage.processes = {}
    stage.answer(*nodes)


def _pause(stage: MegatronStage, step: int) -> None:
    _require(not _latest(stage, Quiesce).urgent, "the ranks were told to stop at once")
    stage.commit(step)
    _stop(stage)


def _give_up_snapshots(stage: MegatronStage, why: str) -> None:
    _report(stage, stage.ranks[:1], 0, 0.0, why, kind=SnapshotInterval)


def _restart(stage: MegatronStage) -> None:
    _stop(stage)
    _start(stage)


def _commit(stage: MegatronStage, step: int, ended_at: int | None = None) -> None:
    is_training = stage.controller.phase is Phase.RUNNING and not stage.plan.megatron.saves_first
    _require(is_training, "the ranks are not training")
    stage.commit(step, ended_at)
    stage.handle(Tick())


def _train(
    stage: MegatronStage, step: int, seconds: int = 1, first: StepResult | None = None
) -> None:
    """The first rank reports a step without a snapshot, now that the next one has ended."""
    times = stage.now - 2 * seconds, stage.now - seconds
    _report(stage, stage.ranks[:1], step, STEP_METRICS, *times, None, first, kind=StepTrained)


def _exit(stage: MegatronStage, step: int = -1, *, is_early: bool = False) -> None:
    for rank in range(len(stage.ranks)):
        if not stage.finish:
            stage.script_ends(step, rank, is_early=is_early)


def _fail_to_save(stage: MegatronStage, step: int, problem: str, moved_to: str = "") -> None:
    first, checkpoint = stage.ranks[0], CheckpointId(step, stage.plan.generation)
    stage.report(first.device.node, SaveFailed(checkpoint, first, problem, moved_to))


def _save_and_exit(stage: MegatronStage, step: int, problem: str = "") -> None:
    is_last = step == stage.shape.steps - 1
    _require(is_last or _latest(stage, SaveRequested).last, "the job is not ending")
    if problem:
        _fail_to_save(stage, step, problem)
    else:
        stage.finalize(step)
    _exit(stage, step, is_early=not is_last)


def _raise(stage: MegatronStage, members: Sequence[Member], step: int, error: str) -> None:
    _report(stage, members, step, error, f"Traceback\n{error}", kind=ScriptRaised)


def _refuse_checkpoint(stage: MegatronStage, why: str) -> None:
    _require(stage.plan.checkpoint, "the plan loads no checkpoint")
    _report(stage, stage.ranks[:1], stage.plan.checkpoint, why, kind=CheckpointRefused)


def _deadlock(stage: MegatronStage, step: int, absent: Sequence[Member] = ()) -> None:
    """All ranks wait in a collective, except for those that never reached it."""
    stacks = [
        StackSnapshot(it.device, rank=rank, begun={"world": 0})
        if it in absent
        else StackSnapshot(
            it.device,
            rank=rank,
            begun={"world": 1},
            is_waiting=True,
        )
        for rank, it in enumerate(stage.ranks)
    ]
    for node in sorted({it.device.node for it in stacks}):
        workers = tuple(it for it in stacks if it.device.node == node)
        stalled = replace(stall(node, stage.plan.generation), workers=workers, step=step)
        stage.report(node, stall=stalled)
    stage.handle(Tick())


def _result(step: int, norm: float) -> StepResult:
    return StepResult(step, loss=5.0, grad_norm=norm, tokens=24)


def _end_step(stage: MegatronStage, step: int, norm: float) -> None:
    """The agents hold the step's snapshot and result, which are not committed yet."""
    stage.snapshot(step)
    stage.results[SnapshotId(stage.plan.generation, step)] = (_result(step, norm),)


def _train_after(stage: MegatronStage, step: int, first: int, norm: float) -> None:
    _train(stage, step, first=_result(first, norm))


def _repeat_step(stage: MegatronStage, step: int, norm: float) -> None:
    check = stage.plan.megatron.check
    _require(check and check.known and check.known.step == step, "the plan has no such check")
    stage.check(_result(step, norm))


def _diagnose(
    stage: MegatronStage,
    step: int,
    kind: AnomalyKind,
    diagnosis: Diagnosis,
    remedy: Remedy,
    suspects: Sequence[Member] = (),
    sound_before: int = 0,
) -> None:
    found = kind, diagnosis, remedy, tuple(suspects), "(details)"
    has_stopped = remedy not in (Remedy.CONTINUE, Remedy.FENCE)
    rest = stage.now, stage.now, sound_before, has_stopped
    _report(stage, stage.ranks[:1], step, 0, *found, *rest, kind=Anomaly)


def _weights_differ(stage: MegatronStage, step: int, sound: int) -> None:
    _diagnose(
        stage, step, AnomalyKind.WEIGHTS, Diagnosis.PERSISTENT, Remedy.ROLLBACK, (), sound + 1
    )


# Agents.


def _fail(stage: MegatronStage, sign: ProcessExited | Fenced, *, is_healthy: bool) -> None:
    """A worker fails. If its GPU is healthy, the next one is ready at once."""
    failure = classify(sign, device_healthy=is_healthy, now=stage.now)
    member = stage.fail(Failed(failure, None, None, None), starting=is_healthy)
    if is_healthy:
        stage.replace(member)


def _die(
    stage: MegatronStage, members: Sequence[Member], error: str = "", *, status: int = 1
) -> None:
    for member in members:
        _fail(stage, ProcessExited(*member, status, "", error), is_healthy=True)


def _break(stage: MegatronStage, members: Sequence[Member]) -> None:
    for member in members:
        _fail(stage, ProcessExited(*member, -SIGKILL, ""), is_healthy=False)


def _warn(stage: MegatronStage, members: Sequence[Member]) -> None:
    for member in members:
        sign = Fenced(*member, FaultKind.XID, "an error was corrected")
        failure = classify(sign, device_healthy=True, now=stage.now)
        notice = DeviceNotice(replace(failure, severity=Severity.TRANSIENT))
        stage.report(member.device.node, notice)
    stage.handle(Tick())


def _fence(stage: MegatronStage, members: Sequence[Member]) -> None:
    orders = {order.member: order for order in stage.sent(Fence)}
    for member in members:
        _require(order := orders.get(member), f"no fence was sent for {member}")
        sign = Fenced(*member, order.kind, order.evidence)
        _fail(stage, sign, is_healthy=order.kind is not FaultKind.SDC)


def _refuse_connections(stage: MegatronStage, node: int, life: int) -> None:
    if life == stage.lives[node]:
        stage.ready = {gpu: it for gpu, it in stage.ready.items() if gpu.node != node}
        stage.memory.pop(node, None)
    stage.handle(AgentGone(node, life))


def _restart_agent(stage: MegatronStage, node: int) -> None:
    stage.memory.pop(node, None)
    stage.node_returns(node)


def _repair(stage: MegatronStage, device: DeviceId) -> None:
    plans = stage.controller.plans.values()
    stage.replace(max(it for plan in plans for it in plan.members if it.device == device))


def _warm_up(stage: MegatronStage) -> None:
    members = _latest(stage, WarmSpares).members
    stage.processes |= dict.fromkeys(members, (Origin.WARM_SPARE,))
    # A new leader would have to ask again those that have answered already.
    reports = (WarmedUp(stage.plan.generation, member) for member in members)
    stage.report(members[0].device.node, *reports)


def _write_snapshot(stage: MegatronStage, problem: str = "") -> None:
    _latest(stage, WriteSnapshot)
    stage.write_snapshot(problem)


# Users.


def _request(stage: MegatronStage, request: Any) -> None:
    stage.handle(request)
    stage.handle(Tick())


def _update(stage: MegatronStage, name: str) -> None:
    _request(stage, UpdateRequested(name))
    checked = UpdateChecked(name, Update(name, "{}", command_shape(stage.shape)), ("--lr: 2 -> 1",))
    stage.report(_latest(stage, CheckUpdate).member.device.node, checked)
    stage.handle(Tick())


# The words of commands.


def _device(text: str) -> DeviceId:
    return DeviceId(*map(int, re.findall(r"\d+", text)))


def _workers(stage: MegatronStage, text: str) -> list[Member]:
    devices = [_device(each) for each in text.split(", ")]
    for device in devices:
        _require(device in stage.ready, f"{device} has no worker")
    return [stage.ready[device] for device in devices]


def _ranks(stage: MegatronStage, text: str) -> list[Member]:
    _require(not stage.finish, "the job has ended")
    members = stage.ranks if text == "every rank" else _workers(stage, text)
    for member in members:
        _require(member in stage.ranks, f"{member.device} has no rank")
    return members


_GPU = r"node\d+/\d+"

WORDS: Mapping[str, tuple[str, Parser]] = {
    "NODE": (r"\d+", lambda _, text: int(text)),
    "STEP": (r"\d+", lambda _, text: int(text)),
    "NUMBER": (r"\d+", lambda _, text: int(text)),
    "NORM": (r"[\d.]+", lambda _, text: float(text)),
    "GPU": (_GPU, lambda _, text: _device(text)),
    "WORKERS": (rf"{_GPU}(?:, {_GPU})*", _workers),
    "RANKS": (rf"every rank|{_GPU}(?:, {_GPU})*", _ranks),
    "ANOMALY": (r"\w+", lambda _, text: AnomalyKind(text)),
    "DIAGNOSIS": (r"\w+", lambda _, text: Diagnosis(text)),
    "REMEDY": (r"\w+", lambda _, text: Remedy(text)),
    "TEXT": (r".+", lambda _, text: text),
}

COMMANDS: Mapping[str, Callable[..., object]] = {
    "tick": lambda stage: stage.handle(Tick()),
    "the leader changes": MegatronStage.succeed,
    # Ranks that do as they are told.
    "the ranks start": _start,
    "the ranks stop": _stop,
    "the ranks stop and start": _restart,
    "the spares are warm": _warm_up,
    "step {STEP} is committed": _commit,
    "step {STEP}, which ended at {NUMBER}, is committed": _commit,
    "step {STEP} is trained": _train,
    "step {STEP} is trained in {NUMBER} s": _train,
    "step {STEP} is trained, and step {STEP} had norm {NORM}": _train_after,
    "step {STEP} is saved": MegatronStage.finalize,
    "step {STEP} ends with norm {NORM}": _end_step,
    "step {STEP} is repeated with norm {NORM}": _repeat_step,
    "the ranks save step {STEP} and exit": _save_and_exit,
    "the command exits with 0": _exit,
    # Failures that end a worker. Only a GPU that breaks gets no new one.
    "{RANKS} is killed": partial(_die, status=-SIGKILL),
    "{RANKS} segfaults": partial(_die, status=-SIGSEGV),
    "{RANKS} crashes: {TEXT}": _die,
    "{RANKS} runs out of memory": partial(_die, error="OutOfMemoryError"),
    "{RANKS} breaks": _break,
    # Other trouble.
    "{RANKS} raises in step {STEP}: {TEXT}": _raise,
    "{RANKS} raise in step {STEP}: {TEXT}": _raise,
    "{RANKS} exits with {NUMBER}": lambda stage, ranks, code: _raise(
        stage, ranks, 0, f"exit code {code}"
    ),
    "{RANKS} loses a connection: {TEXT}": partial(_report, kind=ConnectionLost),
    "{RANKS} fails in place: {TEXT}": partial(_report, kind=InPlaceFailed),
    "{RANKS} finds a file of the script's loop in step {STEP}": partial(_report, kind=_own_file),
    "{RANKS} refuses guests: {TEXT}": partial(_report, kind=_guests_refused),
    "in step {STEP} the ranks wait for each other": _deadlock,
    "in step {STEP} the ranks wait for {RANKS}": _deadlock,
    "the ranks stop, but {RANKS} is stuck": _stop,
    "the ranks refuse the checkpoint: {TEXT}": _refuse_checkpoint,
    "the save of step {STEP} fails: {TEXT}": _fail_to_save,
    "the save of step {STEP} is moved aside": partial(
        _fail_to_save, problem="it lacks files", moved_to="/save/skipped"
    ),
    "the ranks fail to save step {STEP} and exit: {TEXT}": _save_and_exit,
    "step {STEP} has a {ANOMALY}: {DIAGNOSIS}, so {REMEDY}": _diagnose,
    "step {STEP} has a {ANOMALY}: {DIAGNOSIS}, so {REMEDY}; suspects {WORKERS}": _diagnose,
    "the weights differ in step {STEP}, and were equal in step {STEP}": _weights_differ,
    # Agents.
    "{WORKERS} is fenced": _fence,
    "{WORKERS} has a warning": _warn,
    "{GPU} is degraded": lambda stage, gpu: stage.record(gpu.node, degraded=(gpu,)),
    "{GPU} is repaired": _repair,
    "node{NODE} is gone": MegatronStage.lose_node,
    "node{NODE} loses its link": lambda stage, node: stage.broken_links.add(node),
    "the network is down": lambda stage: stage.broken_links.update(stage.lives),
    "the network is repaired": lambda stage: stage.broken_links.clear(),
    "node{NODE} registers": MegatronStage.record,
    "node{NODE} has a new agent": _restart_agent,
    "node{NODE} shows that it is alive": lambda stage, node: stage.handle(
        NodeAlive(stage.controller.generation, node)
    ),
    "nobody listens at node{NODE} in life {NUMBER}": _refuse_connections,
    "the store was out for {NUMBER} s": lambda stage, seconds: stage.handle(Outage(seconds)),
    "node{NODE} returns": MegatronStage.node_returns,
    "node{NODE} answers": lambda stage, node: _stop(stage, nodes=[node]),
    "node{NODE} drains": partial(MegatronStage.record, draining=True),
    "the agents write the snapshot": _write_snapshot,
    "the agents cannot write the snapshot: {TEXT}": _write_snapshot,
    "the ranks take no snapshots: {TEXT}": _give_up_snapshots,
    "the ranks pause after step {NUMBER}": _pause,
    "the ranks exit after step {NUMBER} without saving": partial(_exit, is_early=True),
    # Users.
    "a user stops the job": partial(
        _request, request=StopRequested("a user asked", save=True, by_user=True)
    ),
    "a user runs everstep stop --save": partial(
        _request, request=StopRequested.by_command(save=True)
    ),
    "a user runs everstep stop": partial(_request, request=StopRequested.by_command(save=None)),
    "a user runs everstep stop --no-save": partial(
        _request, request=StopRequested.by_command(save=False)
    ),
    "the job gets SIGTERM": partial(
        _request, request=StopRequested("SIGTERM", save=True, is_urgent=True)
    ),
    "a user drains node{NODE}": lambda stage, node: _request(
        stage, DrainRequested(node, "repairs")
    ),
    "a user takes node{NODE} back": lambda stage, node: _request(stage, DrainRequested(node)),
    "a user asks for {NUMBER} replicas": lambda stage, replicas: _request(
        stage, ScaleRequested(f"{stage.now:g}", replicas, "a user asked")
    ),
    "a user asks for a checkpoint": lambda stage: _request(
        stage, CheckpointRequested(f"{stage.now:g}")
    ),
    "a user asks for update {TEXT}, which passes its check": _update,
}


# Output.

SILENT_EVENTS = {
    "phase_done",
    "quiesce",
    "running",
    "workers_ready",
    "halt",
    "ranks_kept",
    "stalled",
}
"""The journal entries that are routine, or repeat another line."""
SHOWN_FIELDS = {
    "failure": ("member", "kind", "severity"),
    "attempt_failed": ("step", "kind", "devices", "missing_gpus", "had_guests"),
    "anomaly": ("step", "kind", "diagnosis", "action", "device"),
    "gpus_blamed": ("gpus", "is_on_trial"),
    "hang": ("cause", "devices"),
    "checkpoint": ("step",),
}
"""Other entries show all fields that have a value, except for the silent ones."""
SILENT_FIELDS = {"generation", "traceback", "folder", "loop", "request", "tier"}
ROUTINE_REASONS = re.compile(r"; training runs from [^;]+|; \d+ microbatches per (full )?replica")
"""The parts of a plan's reason that follow from its layout and its state."""


def _plan_text(plan: Plan) -> str:
    """The GPUs of each replica as node/index, the processes, and the state that they load."""
    megatron_part = plan.megatron
    replicas = (
        " ".join(f"{it.device.node}/{it.device.index}" for _, it in row)
        for row in plan.rows.values()
    )
    parts = [f"[{' | '.join(replicas)}]", "in place" if plan.is_in_place else "in new processes"]
    if megatron_part.restore:
        parts.append(f"from snapshot {megatron_part.restore.step}")
    if plan.checkpoint:
        parts.append(f"from checkpoint {plan.checkpoint.step}")
    if megatron_part.saves_first:
        parts.append("only to save")
    elif plan.pending_rerun:
        parts.append(f"to rerun step {plan.pending_rerun.step}")
    if megatron_part.command:
        parts.append(f"with update {megatron_part.command.id}")
    return f"plan {plan.generation} {' '.join(parts)}"


def _entry_text(entry: JournalEntry) -> str:
    fields = fields_of(entry)
    names = SHOWN_FIELDS.get(entry.event) or [it for it in fields if it not in SILENT_FIELDS]
    return note_text(entry.event, {it: fields[it] for it in names if fields[it] or it == "step"})


def _ban_text(ban: Ban) -> str:
    until = f" until {ban.until:g}" if ban.until else ""
    recoveries = f" for {ban.recoveries} more" if ban.recoveries else ""
    return f"{ban.what} ({ban.source}){until}{recoveries}{', in use' if ban.is_in_use else ''}"


def effect_text(stage: MegatronStage, effect: Effect) -> str | None:
    match effect:
        case PlanEntry():
            plan = stage.controller.plans[effect.generation]
            return f"send {_plan_text(plan)}: {ROUTINE_REASONS.sub('', effect.reason)}"
        case BansEntry():
            return f"note bans: {'; '.join(map(_ban_text, effect.bans)) or 'none'}"
        case JournalEntry():
            return None if effect.event in SILENT_EVENTS else _entry_text(effect)
        case Send(Quiesce() as order):
            how = "now" if order.urgent else "gently"
            how += ", ranks may stay" if order.in_place else ""
            how += ", no group is kept" if order.in_place and order.abort_all else ""
            return f"send quiesce {order.generation} {how}: {order.cause}"
        case Send(SaveRequested(last=True) as order):
            return f"send the last save, to end as {order.outcome}"
        case Send(SaveRequested() as order):
            return f"send a save after step {order.after}: {order.reason}"
        case Send(SnapshotRequested(_, is_urgent)):
            return f"send {'write the snapshots at once, and ' * is_urgent}take a snapshot"
        case Send(WriteSnapshot(snapshot, writers)):
            nodes = listed(f"node{node}" for node in sorted(set(writers)))
            return f"send write snapshot {snapshot.step} to {nodes}"
        case Send(RunPairTest(pairs=pairs)):
            ends = ((it.members[0].device.node, it.members[-1].device.node) for it in pairs)
            return f"send test {listed(f'node{one} with node{other}' for one, other in ends)}"
        case Send(WarmSpares(_, members)):
            return f"send warm up to {listed(members)}"
        case Send(CheckUpdate(member, request)):
            return f"send check update {request.id} to {member}"
        case Send(Adopt() | PlanChange() | WholePlan() | ScaleState() | Stop() | LeaderAlive()):
            return None
        case FindSnapshots() | ForgetPlan() | Send(FailureRecord()):
            return None
        case Send(Fence(member, kind, evidence)):
            return f"send fence {member}, {kind}: {evidence}"
        case Send(Leave(node, life)):
            return f"send leave to node{node} in its life {life}"
        case ForgetNode(node):
            return f"forget node{node}"
        case Finish(outcome, reason):
            return f"finish {outcome}: {reason}"
    raise AssertionError(effect)


GRAMMAR = Grammar(job, WORDS, COMMANDS, lambda stage: stage.effects, effect_text)
