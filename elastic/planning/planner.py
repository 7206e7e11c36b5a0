"""Makes the plan with which all ranks start. Pure.

In every plan all ranks build their model anew, so no state moves between workers. A plan decides:

1. The state that the ranks load (`restore_points`). It is a snapshot in the agents' memory, a
   snapshot that the agents wrote to disk, a Megatron checkpoint, or whatever the script's flags
   specify.
2. Which replicas run at full TP, run at reduced TP or are dropped, and which worker runs which rank
   (`elastic.planning.choice`).
3. Which node gets the second copy of each node's snapshots (`buddies`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sized
from dataclasses import dataclass, replace
from itertools import chain
from typing import Protocol

from msgspec import structs

from everstep.elastic.planning.buddies import buddy_ring
from everstep.elastic.planning.choice import (
    LayoutChoice,
    choose_replicas,
)
from everstep.elastic.planning.costs.step import (
    batch_sizes,
    split_samples,
    tolerance_hint,
)
from everstep.elastic.planning.costs.timing import Run
from everstep.elastic.planning.explain import explain_change, explain_first_plan, few
from everstep.elastic.planning.placing.domains import Domains, per_node
from everstep.elastic.planning.placing.module_choice import describe_modules
from everstep.elastic.planning.restore_points import RestorePoint
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.gpu_memory import Recomputed
from everstep.elastic.protocol.messages import AgentRecord
from everstep.elastic.protocol.plan import Action, NoPlan, Plan
from everstep.elastic.protocol.snapshots import Guest, RankSetup
from everstep.health.formatting import counted


@dataclass(frozen=True, slots=True)
class Restart:
    """The extra inputs that the planner needs to restart all ranks."""

    state: RestorePoint
    """The training state that the new ranks load."""
    committed: int
    """The last step that was reported as committed."""
    agents: Mapping[int, AgentRecord]
    """The live agents, by node."""
    redone: bool = False
    """Whether a failure interrupted a step."""
    saves_first: bool = False
    """Whether the job is ending, so that the ranks only save a checkpoint."""
    fallback: RestorePoint | None = None
    """The older snapshot that the agents keep as a fallback (`fallback_for`)."""


def plan_restart(shape: JobShape, situation: PlannerInput, restart: Restart) -> Plan | NoPlan:
    """Plan the restart of all ranks, without GPUs that are quarantined or leaving if possible.

    The plan also leaves damaged nodes if that costs nothing, so that their repair needs no pause.
    """
    plan = _plan_with_best(shape, situation, restart)
    if isinstance(plan, NoPlan) or not (used := situation.damaged_in(plan)):
        return plan
    nodes = _dispensable(situation, plan, used)
    while nodes:
        spared = (situation.damaged_nodes - used).union(nodes)
        workers = {gpu: it for gpu, it in situation.workers.items() if gpu.node not in spared}
        other = _plan_with_best(shape, replace(situation, workers=workers), restart)
        if isinstance(other, Plan) and _costs_nothing(shape, situation, plan, other):
            names = ", ".join(few(f"node{node}" for node in nodes))
            why = f"nodes that need a repair are spares ({names})"
            return structs.replace(other, reason=f"{other.reason}; {why}")
        # A recovery has time for only a few tries.
        nodes = nodes[: len(nodes) // 2]
    return plan


def _plan_with_best(shape: JobShape, situation: PlannerInput, restart: Restart) -> Plan | NoPlan:
    """Make a plan without the GPUs that should be avoided, unless there is none without them.

    If no plan is possible at all, the result explains why the job cannot continue even with them.
    """
    if full := _plan_without_bad_nodes(shape, situation, restart):
        return full
    wanted = _plan(shape, situation, restart)
    if isinstance(wanted, Plan):
        if situation.degraded and len(wanted.placement) < shape.workers:
            larger = _plan(shape, situation.with_degraded(), restart)
            if isinstance(larger, Plan) and len(larger.placement) > len(wanted.placement):
                return _with_avoided(larger, situation, "there would be fewer workers")
        return wanted
    plan: Plan | NoPlan = wanted
    for second_best in situation.avoiding_less():
        plan = _plan(shape, second_best, restart)
        if isinstance(plan, Plan):
            return _with_avoided(plan, situation, wanted.reason)
    return plan


def _plan_without_bad_nodes(
    shape: JobShape, situation: PlannerInput, restart: Restart
) -> Plan | None:
    """Return a plan with all of the job's ranks that keeps bad nodes as spares, if any."""
    nodes = situation.bad_spares(shape.workers)
    while nodes:
        plan = _plan(shape, situation.without_nodes(set(nodes)), restart)
        if isinstance(plan, Plan) and len(plan.placement) == shape.workers:
            names = ", ".join(few(f"node{node}" for node in nodes))
            why = f"nodes that failed in earlier jobs are spares ({names})"
            return structs.replace(plan, reason=f"{plan.reason}; {why}")
        # The other GPUs do not form whole groups. A recovery has time for only a few tries.
        nodes = nodes[: len(nodes) // 2]
    return None


def _with_avoided(plan: Plan, situation: PlannerInput, otherwise: str) -> Plan:
    """Add to the explanation of `plan` why it uses GPUs that are quarantined or due to leave."""
    placed = {member.device for _, member in plan.placement}
    names = ", ".join(few(map(str, sorted(placed & situation.avoided))))
    why = f"suspect, quarantined or leaving GPUs are used ({names}), because otherwise {otherwise}"
    return structs.replace(plan, reason=f"{plan.reason}; {why}")


def _dispensable(situation: PlannerInput, plan: Plan, damaged: Iterable[int]) -> list[int]:
    """Return as many `damaged` nodes as the idle GPUs of undamaged ones could replace."""
    ranks = per_node(member.device for member in plan.members)
    idle = sum(it.device.node not in situation.damaged_nodes for it in situation.idle_in(plan))
    nodes = []
    for node in sorted(damaged, key=lambda node: (ranks[node], node)):
        if ranks[node] <= idle:
            idle -= ranks[node]
            nodes.append(node)
    return nodes


def _costs_nothing(shape: JobShape, situation: PlannerInput, plan: Plan, other: Plan) -> bool:
    """Return whether `other` is as fast as `plan`, and takes no GPU that should be avoided."""
    added = (member.device for member in other.members - plan.members)
    if is_better(plan, other) or not situation.avoided.isdisjoint(added):
        return False
    # A plan's throughput does not show whether TP or EP traffic has to leave NVLink.
    domains = Domains(shape.megatron.fabrics)
    sizes = {1, shape.megatron.replicas_together}
    return all(_pieces(other, size, domains) <= _pieces(plan, size, domains) for size in sizes)


def _pieces(plan: Plan, replicas: int, domains: Domains) -> int:
    """Count the pieces into which NVLink domains cut the stages of groups of `replicas`."""
    pieces = {
        (place.replica // replicas, place.stage, domains.of(member.device.node))
        for place, member in plan.placement
    }
    return len(pieces)


class Ranked(Protocol):
    """What `is_better` compares of a plan, or of a simulated layout."""

    @property
    def throughput(self) -> float:
        """The speed, relative to the healthy job's."""

    @property
    def full_tp_replicas(self) -> Sized:
        """The replicas that are no guests."""

    @property
    def placement(self) -> Sized:
        """The ranks."""


def is_better(plan: Ranked, other: Ranked) -> bool:
    """Return whether `plan` beats `other` in speed, in replicas at full TP, or in GPUs used."""
    return (
        plan.throughput > other.throughput
        or len(plan.full_tp_replicas) > len(other.full_tp_replicas)
        or len(plan.placement) > len(other.placement)
    )


def _plan(shape: JobShape, situation: PlannerInput, restart: Restart) -> Plan | NoPlan:
    workers = situation.admitted
    previous = situation.previous
    state = restart.state
    shape = situation.restrict(shape)
    before = previous.rows if previous else {}
    refused = shape.megatron.why_no_guests or situation.guests_refused
    paused = "the ranks only save a checkpoint" if restart.saves_first else situation.guests_paused
    # After a resize, all ranks are placed again, so that the ranks of a group are adjacent.
    staying = before if previous and previous.full_replicas == shape.full_replicas else {}
    choice = choose_replicas(shape, staying, workers, situation.preferred, refused or paused)
    if isinstance(choice, NoPlan):
        return choice
    rows = choice.placement.rows
    layout = choice.placement.layout(shape.tensor)
    placement = tuple(chain.from_iterable(rows.values()))
    if previous is None:
        action = Action.CONTINUE
        words = explain_first_plan(layout, len(workers), shape.workers)
    else:
        idle = len(workers) - len(placement)
        action, words = explain_change(before, rows, situation.preferred, shape.stages, idle)
    if state.is_on_disk or state.step < restart.committed:
        action = Action.RESTORE
    changes = [] if situation.is_resized and len(placement) == shape.workers else [words]
    changes += filter(None, [choice.warning])
    resumption = _resumption(restart, situation.rollback)
    nodes = {member.device.node for _, member in placement}
    megatron_part = _megatron_part(shape, restart, nodes, choice, refused)
    return Plan(
        generation=situation.generation,
        action=action,
        placement=placement,
        stages=shape.stages,
        layout=layout,
        batch_split=split_samples(shape, rows, choice.guests, megatron_part.deferred),
        resume_step=state.step + 1,
        redone=restart.redone and not restart.saves_first,
        state_source=state.source,
        rendezvous=situation.rendezvous,
        throughput=choice.throughput,
        alternatives=choice.alternatives,
        reason="; ".join((*changes, *_guests(shape, choice), resumption, _batch(shape, choice))),
        checkpoint=state.checkpoint,
        left_out=situation.left_out,
        megatron=megatron_part,
    )


def _megatron_part(
    shape: JobShape,
    restart: Restart,
    nodes: Collection[int],
    choice: LayoutChoice,
    refused: str,
) -> RankSetup:
    state = restart.state
    fallback = restart.fallback
    agents = restart.agents
    needed = set(nodes).union(*state.holders, *(fallback.holders if fallback else ()))
    staying = () if shape.megatron.why_new_processes else sorted(nodes)
    usual = choice.step.whole if choice.step else Run()
    larger = choice.step.catch_up.whole if choice.step and choice.step.catch_up else Run()
    return RankSetup(
        servers={node: agents[node].snapshots for node in sorted(needed)},
        buddies=buddy_ring({node: agents[node].rack for node in nodes}, shape.megatron.fabrics),
        restore=state.snapshot,
        holders=state.holders,
        folder=state.folder,
        saves_first=restart.saves_first,
        adjacent_replicas=shape.megatron.adjacent_replicas,
        fallback=fallback.snapshot if fallback else None,
        awaits_backup=len(needed) > 1 and state.lacks_backup and state.step > restart.committed,
        guests=choice.guests,
        why_no_guests=refused,
        microbatch_group=usual.group,
        recomputed=usual.recomputed,
        deferred=choice.step.deferred if choice.step else 0,
        caught_up=choice.step.caught_up if choice.step else 0,
        catch_up_group=larger.group,
        catch_up_recomputed=larger.recomputed,
        rendezvous={node: agents[node].rendezvous for node in staying},
    )


def _resumption(restart: Restart, rollback: str | None) -> str:
    state = restart.state
    if restart.saves_first:
        return f"the ranks save {state} as a checkpoint, and the job ends"
    text = f"training runs from {state}"
    if rollback is not None:
        return f"{rollback}, so {text}"
    if state.step < restart.committed:
        return f"no complete snapshot of iteration {restart.committed + 1} is left, so {text}"
    return text


def _guests(shape: JobShape, choice: LayoutChoice) -> Iterator[str]:
    """Describe the reduced-TP replicas, or why there are none, for the explanation of a plan."""

    def words(guest: Guest) -> str:
        first = guest.replicas[0]
        count = len(guest.replicas)
        together = shape.megatron.replicas_together
        who = f"replica {first} runs"
        if count > 1:
            start = first - first % together
            who = f"{count} of the replicas {start} to {start + together - 1} run"
        sizes = f"TP{len(choice.placement.active[first])}"
        if guest.stages:
            sizes += f" x PP{guest.stages}"
        work = _microbatches(guest.microbatches)
        if count > 1:
            work += " each"
        return f"{who} as a guest at {sizes} with {work}{_recomputing(guest.recomputed)}"

    if choice.guests:
        yield ", ".join(few(map(words, choice.guests)))
    elif choice.remark:
        yield f"reduced TP is not used: {choice.remark}"


def _batch(shape: JobShape, choice: LayoutChoice) -> str:
    if (step := choice.step) is None:
        return f"the job has {describe_modules(shape, choice.placement.rows)}"
    whole = step.whole
    replica = "full replica" if choice.guests else "replica"
    text = f"{_microbatches(whole.microbatches)} per {replica}"
    text += _schedule(whole)
    if step.dummies:
        slots = whole.microbatches * choice.whole // shape.megatron.context
        text += f" ({step.dummies} of {slots} are dummy microbatches)"
    if step.catch_up:
        larger = step.catch_up.whole
        text += f", or {larger.microbatches}{_schedule(larger)} to catch up"
        text += f", for {batch_sizes(shape, step)}"
    if step.why_eager:
        text += f"; CUDA graphs are off, because {step.why_eager}"
    hint = tolerance_hint(shape, choice.whole, choice.guest_sizes)
    return f"{text}; {hint}" if hint else text


def _schedule(run: Run) -> str:
    groups = f" in groups of up to {run.group}" if run.group else ""
    return groups + _recomputing(run.recomputed)


def _recomputing(recomputed: Recomputed) -> str:
    parts = ["SwiGLU"] if recomputed.swiglu else []
    if recomputed.layers:
        parts.append(f"{counted(recomputed.layers, 'layer')} per GPU")
    return f" (recomputing {' and '.join(parts)})" if parts else ""


def _microbatches(count: int) -> str:
    return "1 microbatch" if count == 1 else f"{count} microbatches"
