"""The planner for jobs that run Megatron's loop. Pure.

In every plan all ranks build their model anew, so no state moves between workers. A plan decides:

1. The state that the ranks load (`newest_state`). It is a snapshot in the agents' memory, a
   snapshot that the agents wrote to disk, a Megatron checkpoint, or whatever the script's flags
   specify.
2. Which replicas run at full TP, run at reduced TP or are dropped, and which worker runs which rank
   (`elastic.planning.megatron.choice`).
3. Which node gets the second copy of each node's snapshots (`buddy_ring`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence, Sized
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, zip_longest
from operator import itemgetter
from typing import Protocol

from msgspec import structs

from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.planning.explain import explain_change, explain_first_plan, few
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron.choice import (
    MegatronChoice,
    choose_replicas,
    is_worth_a_restart,
)
from everstep.elastic.planning.megatron.domains import Domains, per_node
from everstep.elastic.planning.megatron.full_replicas import Devices, rules_of
from everstep.elastic.planning.megatron.locality import needs_spares
from everstep.elastic.planning.megatron.memory import whole_memory_problem
from everstep.elastic.planning.megatron.module_choice import describe_modules
from everstep.elastic.planning.megatron.step import (
    batch_sizes,
    running_step,
    slowed_time,
    split_samples,
    tolerance_hint,
)
from everstep.elastic.planning.megatron.timing import Run
from everstep.elastic.planning.placement import Choice, Row, layout_of
from everstep.elastic.planning.planner import Planner, SizeRules, Slowness, idle_workers
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.gpu_memory import Recomputed
from everstep.elastic.protocol.megatron_plan import MegatronPlan
from everstep.elastic.protocol.messages import AgentRecord
from everstep.elastic.protocol.plan import Action, NoPlan, StateSource
from everstep.elastic.protocol.snapshots import Guest, HeldSnapshot, MegatronPart, SnapshotId
from everstep.elastic.protocol.topology import Member, RankPlacement
from everstep.health.formatting import counted
from everstep.ntp.layout.geometry import ParallelLayout

Holders = tuple[tuple[int, ...], ...]
"""The nodes that hold each rank's shard of a snapshot."""


@dataclass(frozen=True, slots=True)
class RestorePoint:
    """A training state after `step` that new ranks can load.

    The state is a `snapshot`, either in the memory of the nodes in `holders` or in the directory
    `folder`, or it is a `checkpoint`. With neither, the ranks start as the script's flags say.
    """

    step: int
    snapshot: SnapshotId | None = None
    holders: Holders = ()
    folder: str = ""
    checkpoint: CheckpointId | None = None

    @property
    def is_on_disk(self) -> bool:
        """Whether this training state is in the job's --save directory."""
        return bool(self.folder) or self.checkpoint is not None

    @property
    def source(self) -> StateSource:
        """The origin of this training state, as a plan's `state_source` records it."""
        if self.checkpoint is not None:
            return StateSource.CHECKPOINT
        return StateSource.INITIALIZE if self.snapshot is None else StateSource.PEERS

    def __str__(self) -> str:
        if self.checkpoint is not None:
            return f"Megatron's checkpoint of iteration {self.step + 1}"
        if self.snapshot is None:
            if self.step >= 0:
                return f"the checkpoint of iteration {self.step + 1} that the script loads"
            return "the initial state that the script's flags specify"
        return f"the snapshot of iteration {self.step + 1} in {self.folder or 'host memory'}"


def states_in_memory(memory: Mapping[int, Iterable[HeldSnapshot]]) -> list[RestorePoint]:
    """Return the in-memory snapshots for which every rank's shard is on at least one node."""
    shares: dict[SnapshotId, list[list[int]]] = {}
    for node, snapshots in sorted(memory.items()):
        for held in snapshots:
            if held.snapshot not in shares:
                shares[held.snapshot] = [[] for _ in range(held.world_size)]
            for rank in held.ranks:
                shares[held.snapshot][rank].append(node)
    return [
        RestorePoint(snapshot.step, snapshot, tuple(map(tuple, holders)))
        for snapshot, holders in shares.items()
        if all(holders)
    ]


def last_committed(reported: int, states: Iterable[RestorePoint]) -> int:
    """Return the last committed step. A checkpoint commits its own before the ranks report that."""
    return max([reported, *(it.step for it in states if it.is_on_disk)])


def newest_state(states: Iterable[RestorePoint]) -> RestorePoint | None:
    """Return the snapshot or checkpoint that has the most training steps.

    Ties go first to a snapshot in memory, which loads fastest, and then to a checkpoint.
    """
    return max(
        states,
        key=lambda s: (s.step, bool(s.holders), s.checkpoint is not None, s.snapshot or ()),
        default=None,
    )


def fallback_for(
    state: RestorePoint, states: Iterable[RestorePoint], committed: int
) -> RestorePoint | None:
    """Choose an older in-memory snapshot to keep as a fallback while the ranks restart, or None.

    The snapshot that the ranks load may not have been copied to the backup (buddy) nodes yet.
    Without a fallback, losing one node during the restart would then lose steps that were already
    safe on two nodes. `committed` is the last such step. The fallback is kept until the new ranks
    commit a snapshot.
    """
    if not state.holders or _copied_fraction(state) == 1.0:
        return None
    older = [s for s in states if s.holders and s != state and s.step >= committed]

    def safety(candidate: RestorePoint) -> tuple[bool, int, float, int]:
        # If a later generation had committed a snapshot, those of earlier ones would be gone.
        assert candidate.snapshot is not None
        share = _copied_fraction(candidate)
        return share == 1.0, -candidate.snapshot.generation, share, candidate.step

    return max(older, key=safety, default=None)


def _copied_fraction(state: RestorePoint) -> float:
    """Return the fraction of a snapshot's ranks whose shards are on two nodes."""
    return sum(len(nodes) > 1 for nodes in state.holders) / len(state.holders)


def buddy_ring(racks: Mapping[int, str], fabrics: Iterable[tuple[int, str]] = ()) -> dict[int, int]:
    """Choose for each node the buddy node that keeps a backup of its snapshots.

    `racks` has each node's rack, which is empty if unknown, and `fabrics` names the NVLink domains
    that have several nodes.

    Every node is the buddy of exactly one other node. The two are in different domains and racks,
    unless one of these has more than half of the nodes.
    """
    domains = {node: name for node, name in fabrics if node in racks}
    # A domain's nodes stay next to each other in the list, even if it has several racks.
    rack_of = {name: racks[node] for node, name in domains.items()}
    outer = {**racks, **{node: rack_of[name] for node, name in domains.items()}}
    ring = sorted(racks)
    for names in racks, domains, outer:
        largest_first = Counter(names[node] for node in ring if node in names).most_common()
        position = {name: index for index, (name, _) in enumerate(largest_first)}
        ring.sort(key=lambda node: position[names[node]] if node in names else len(position))
    if len({(racks[node], domains.get(node)) for node in ring}) > 1:
        half = (len(ring) + 1) // 2
        pairs = zip_longest(ring[:half], ring[half:])
        ring = [node for pair in pairs for node in pair if node is not None]
    return dict(zip(ring, ring[1:] + ring[:1], strict=True)) if len(ring) > 1 else {}


@dataclass(frozen=True, slots=True)
class Restart:
    """The extra inputs that the planner needs to restart all ranks on Megatron's loop."""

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


class MegatronPlanner(Planner[MegatronPlan]):
    """The planner's predictions for a job whose ranks restart for every plan."""

    @property
    def size_rules(self) -> SizeRules:
        """The job scales as its flags allow, and splits its batch by microbatches."""
        rules = rules_of(self.shape)
        microbatches = self.shape.global_batch_size // self.shape.micro_batch_size
        return SizeRules(
            rules.fewest_replicas, rules.replicas_together, rules.context, microbatches
        )

    def memory_problem(self, replicas: int) -> str:
        """Explain why the optimizer shards of this number of replicas do not fit, or return ""."""
        return whole_memory_problem(replace(self.shape, replicas=replicas), replicas)

    def needs_spares(self, preferred: Devices) -> bool:
        """Return whether the NVLink domains leave some of the `preferred` GPUs unusable."""
        return bool(rules_of(self.shape).fabrics) and needs_spares(self.shape, preferred)

    def roles(self, plan: MegatronPlan) -> Sequence[Hashable]:
        """Label each replica by its MIMO module, or by its experts."""
        rules = rules_of(self.shape)
        if rules.modules:
            return [next(m for m in rules.modules if rank in m.ranks) for rank in plan.rows]
        # All replicas run the same number of microbatches, but some experts get more tokens.
        kinds = rules.replicas_together if rules.replicas_together > rules.context else 1
        return [replica % kinds for replica in plan.rows]

    def sample_time(
        self,
        layout: ParallelLayout,
        rows: Mapping[int, Row],
        slowness: Slowness,
        shares: Sequence[int] = (),
    ) -> float:
        """Estimate the time per sample. Slow GPUs do not change the split of the batch."""
        return slowed_time(self.shape, rows, slowness)

    def throughputs(self, situation: PlannerInput, present: MegatronPlan) -> tuple[float, float]:
        """Return the throughput of the running plan, and that of a plan with the idle workers."""
        shape = self.shape
        # The speed of guests may have been calibrated since the plan was made.
        before = (present if rules_of(shape).modules else running_step(shape, present)).throughput
        choice = self._choose_now(situation, present, idle_workers(situation, present), ())
        return before, before if isinstance(choice, NoPlan) else choice.throughput

    def _choose_now(
        self,
        situation: PlannerInput,
        present: MegatronPlan,
        idle: Sequence[Member],
        leaving: Sequence[RankPlacement],
    ) -> MegatronChoice | NoPlan:
        staying = present.members.difference(map(itemgetter(1), leaving))
        workers = {member.device: member for member in chain(staying, idle)}
        refused = situation.guests_refused or situation.guests_paused
        shape = _as_allowed(self.shape, situation)
        return choose_replicas(shape, present.rows, workers, situation.preferred, refused)

    def _choose_growth(
        self, situation: PlannerInput, present: MegatronPlan, idle: Sequence[Member]
    ) -> Choice | NoPlan:
        choice = self._choose_now(situation, present, idle, ())
        if isinstance(choice, NoPlan) or is_worth_a_restart(self.shape, choice, present):
            return choice
        return NoPlan("the gain is not worth a restart")

    def _has_one_copy(self, plan: MegatronPlan) -> bool:
        # The in-memory snapshot is a second copy.
        return False


def plan_restart(
    shape: JobShape, situation: PlannerInput, restart: Restart
) -> MegatronPlan | NoPlan:
    """Plan the restart of all ranks, without GPUs that are quarantined or leaving if possible.

    The plan also leaves damaged nodes if that costs nothing, so that their repair needs no pause.
    """
    best_plan = partial(MegatronPlanner(shape).plan_with_best, make=partial(_plan, restart=restart))
    plan = best_plan(situation)
    if isinstance(plan, NoPlan) or not (used := situation.damaged_in(plan)):
        return plan
    nodes = _dispensable(situation, plan, used)
    while nodes:
        spared = (situation.damaged_nodes - used).union(nodes)
        workers = {gpu: it for gpu, it in situation.workers.items() if gpu.node not in spared}
        other = best_plan(replace(situation, workers=workers))
        if isinstance(other, MegatronPlan) and _costs_nothing(shape, situation, plan, other):
            names = ", ".join(few(f"node{node}" for node in nodes))
            why = f"nodes that need a repair are spares ({names})"
            return structs.replace(other, reason=f"{other.reason}; {why}")
        # A recovery has time for only a few tries.
        nodes = nodes[: len(nodes) // 2]
    return plan


def _dispensable(situation: PlannerInput, plan: MegatronPlan, damaged: Iterable[int]) -> list[int]:
    """Return as many `damaged` nodes as the idle GPUs of undamaged ones could replace."""
    ranks = per_node(member.device for member in plan.members)
    idle = sum(
        it.device.node not in situation.damaged_nodes for it in idle_workers(situation, plan)
    )
    nodes = []
    for node in sorted(damaged, key=lambda node: (ranks[node], node)):
        if ranks[node] <= idle:
            idle -= ranks[node]
            nodes.append(node)
    return nodes


def _costs_nothing(
    shape: JobShape, situation: PlannerInput, plan: MegatronPlan, other: MegatronPlan
) -> bool:
    """Return whether `other` is as fast as `plan`, and takes no GPU that should be avoided."""
    added = (member.device for member in other.members - plan.members)
    if is_better(plan, other) or not situation.avoided.isdisjoint(added):
        return False
    # A plan's throughput does not show whether TP or EP traffic has to leave NVLink.
    domains = Domains(rules_of(shape).fabrics)
    sizes = {1, rules_of(shape).replicas_together}
    return all(_pieces(other, size, domains) <= _pieces(plan, size, domains) for size in sizes)


def _pieces(plan: MegatronPlan, replicas: int, domains: Domains) -> int:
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


def _as_allowed(shape: JobShape, situation: PlannerInput) -> JobShape:
    if situation.keeps_microbatch_group:
        shape = shape.with_megatron(keeps_microbatch_group=True)
    fewest = situation.fewest_replicas
    why = situation.why_not_fewer
    if fewest > rules_of(shape).fewest_replicas:
        shape = shape.with_megatron(fewest_replicas=fewest, why_not_fewer=why)
    return shape


def _plan(shape: JobShape, situation: PlannerInput, restart: Restart) -> MegatronPlan | NoPlan:
    workers = situation.admitted
    previous = situation.previous
    state = restart.state
    shape = _as_allowed(shape, situation)
    before = previous.rows if previous else {}
    refused = rules_of(shape).why_no_guests or situation.guests_refused
    paused = "the ranks only save a checkpoint" if restart.saves_first else situation.guests_paused
    # After a resize, all ranks are placed again, so that the ranks of a group are adjacent.
    staying = before if previous and previous.full_replicas == shape.full_replicas else {}
    choice = choose_replicas(shape, staying, workers, situation.preferred, refused or paused)
    if isinstance(choice, NoPlan):
        return choice
    rows = choice.placement.rows
    layout = layout_of(shape, None, choice.placement)
    placement = tuple(chain.from_iterable(rows.values()))
    if previous is None:
        action = Action.CONTINUE
        words = explain_first_plan(layout, len(workers), shape.workers)
    else:
        idle = len(workers) - len(placement)
        action, words = explain_change(before, rows, (), situation.preferred, shape.stages, idle)
        words = words.replace(" slot ", " TP rank ")
    if state.is_on_disk or state.step < restart.committed:
        action = Action.RESTORE
    changes = [] if situation.is_resized and len(placement) == shape.workers else [words]
    changes += filter(None, [choice.warning])
    resumption = _resumption(restart, situation.rollback)
    nodes = {member.device.node for _, member in placement}
    megatron_part = _megatron_part(shape, restart, nodes, choice, refused)
    return MegatronPlan(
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
    choice: MegatronChoice,
    refused: str,
) -> MegatronPart:
    state = restart.state
    fallback = restart.fallback
    agents = restart.agents
    needed = set(nodes).union(*state.holders, *(fallback.holders if fallback else ()))
    staying = () if rules_of(shape).why_new_processes else sorted(nodes)
    usual = choice.step.whole if choice.step else Run()
    larger = choice.step.catch_up.whole if choice.step and choice.step.catch_up else Run()
    return MegatronPart(
        servers={node: agents[node].snapshots for node in sorted(needed)},
        buddies=buddy_ring({node: agents[node].rack for node in nodes}, rules_of(shape).fabrics),
        restore=state.snapshot,
        holders=state.holders,
        folder=state.folder,
        saves_first=restart.saves_first,
        adjacent_replicas=rules_of(shape).adjacent_replicas,
        fallback=fallback.snapshot if fallback else None,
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


def _guests(shape: JobShape, choice: MegatronChoice) -> Iterator[str]:
    """Describe the reduced-TP replicas, or why there are none, for the explanation of a plan."""

    def words(guest: Guest) -> str:
        first = guest.replicas[0]
        count = len(guest.replicas)
        together = rules_of(shape).replicas_together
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


def _batch(shape: JobShape, choice: MegatronChoice) -> str:
    if (step := choice.step) is None:
        return f"the job has {describe_modules(shape, choice.placement.rows)}"
    whole = step.whole
    replica = "full replica" if choice.guests else "replica"
    text = f"{_microbatches(whole.microbatches)} per {replica}"
    text += _schedule(whole)
    if step.dummies:
        slots = whole.microbatches * choice.whole // rules_of(shape).context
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
