"""The next plan of a job that runs Megatron's own loop.

Pure. All ranks of a generation are new processes, so nothing moves between workers. A plan says:

1. what they load (`newest_state`): a snapshot from the agents' memory, or from disk one of
   Megatron's checkpoints or a snapshot that the agents wrote, or what the script's flags say;
2. which replicas are whole, guests or dropped, and who runs which rank
   (`elastic.planning.megatron_choice`);
3. which node gets the second copy of each node's snapshots (`buddy_ring`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import chain, zip_longest

from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.planning.explain import explain_change, explain_first_plan, few
from everstep.elastic.planning.full_replicas import rules_of
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron_choice import MegatronChoice, choose_replicas
from everstep.elastic.planning.megatron_step import split_samples, whole_microbatches
from everstep.elastic.planning.module_choice import describe_modules
from everstep.elastic.planning.planner import layout_of, plan_with_best
from everstep.elastic.planning.situation import Situation
from everstep.elastic.protocol.messages import AgentRecord
from everstep.elastic.protocol.plan import Action, NoPlan, Plan, StateSource
from everstep.elastic.protocol.snapshots import Guest, HeldSnapshot, SnapshotId, SnapshotPlan
from everstep.ntp.reshard.plan import ReshardPlan

Holders = tuple[tuple[int, ...], ...]
"""For each rank of a snapshot, the nodes that have its share."""


@dataclass(frozen=True, slots=True)
class State:
    """The state after `step` that new ranks can load: a `snapshot`, which is in the memory of its
    `holders` or in `folder`; or a `checkpoint`; or else what the script's flags say."""

    step: int
    snapshot: SnapshotId | None = None
    holders: Holders = ()
    folder: str = ""
    checkpoint: CheckpointId | None = None

    @property
    def is_on_disk(self) -> bool:
        """Whether it is in the job's --save directory."""
        return bool(self.folder) or self.checkpoint is not None

    @property
    def source(self) -> StateSource:
        """What a plan calls it."""
        if self.checkpoint is not None:
            return StateSource.CHECKPOINT
        return StateSource.INITIALIZE if self.snapshot is None else StateSource.PEERS

    def __str__(self) -> str:
        if self.checkpoint is not None:
            return f"Megatron's checkpoint of iteration {self.step + 1}"
        if self.snapshot is None:
            return "the start that the script's flags give"
        return f"the snapshot of step {self.step} in {self.folder or 'host memory'}"


def states_in_memory(memory: Mapping[int, Iterable[HeldSnapshot]]) -> list[State]:
    """The snapshots of which some node has each rank's share; `memory` is what each node holds."""
    shares: dict[SnapshotId, list[list[int]]] = {}
    for node, snapshots in sorted(memory.items()):
        for held in snapshots:
            if held.snapshot not in shares:
                shares[held.snapshot] = [[] for _ in range(held.world_size)]
            for rank in held.ranks:
                shares[held.snapshot][rank].append(node)
    return [
        State(snapshot.step, snapshot, tuple(map(tuple, holders)))
        for snapshot, holders in shares.items()
        if all(holders)
    ]


def newest_state(states: Iterable[State]) -> State | None:
    """The state with the most steps. Of equals, memory is the fastest to load, and a checkpoint is
    preferred to a snapshot on disk."""
    return max(
        states,
        key=lambda s: (s.step, bool(s.holders), s.checkpoint is not None, s.snapshot or ()),
        default=None,
    )


def fallback_for(state: State, states: Iterable[State], committed: int) -> SnapshotId | None:
    """Which other snapshot the agents keep until the new ranks have committed one.

    The newest snapshot may not have reached the buddies. If it alone were kept, the loss of one
    node during the restart would lose steps that were `committed` on two.
    """
    if not state.holders or _copied_share(state) == 1.0:
        return None
    older = [s for s in states if s.holders and s != state and s.step >= committed]

    def safety(each: State) -> tuple[bool, int, float, int]:
        # If a later generation had committed a snapshot, those of earlier ones would be gone.
        assert each.snapshot is not None
        share = _copied_share(each)
        return share == 1.0, -each.snapshot.generation, share, each.step

    return max(older, key=safety).snapshot if older else None


def _copied_share(state: State) -> float:
    """The share of a snapshot's ranks that are on two nodes."""
    return sum(len(each) > 1 for each in state.holders) / len(state.holders)


def buddy_ring(racks: Mapping[int, str]) -> dict[int, int]:
    """The buddy of each node, from the rack of each (empty: unknown).

    Every node is the buddy of exactly one other. That one is in another rack, unless a rack has
    more than half of the nodes.
    """
    by_rack: defaultdict[str, list[int]] = defaultdict(list)
    for node, rack in sorted(racks.items()):
        by_rack[rack].append(node)
    largest_first = sorted(by_rack.values(), key=len, reverse=True)
    ring = list(chain.from_iterable(largest_first))
    if len(by_rack) > 1:
        half = (len(ring) + 1) // 2
        pairs = zip_longest(ring[:half], ring[half:])
        ring = [node for pair in pairs for node in pair if node is not None]
    return dict(zip(ring, ring[1:] + ring[:1], strict=True)) if len(ring) > 1 else {}


@dataclass(frozen=True, slots=True)
class Restart:
    """What a plan needs beyond its `Situation`: the `state` to load, the last step that was
    reported as `committed`, and the live `agents` by node. `redone`: a failure interrupted a step.
    `saves_first`: the job is ending. `fallback` is that of `fallback_for`."""

    state: State
    committed: int
    agents: Mapping[int, AgentRecord]
    redone: bool = False
    saves_first: bool = False
    fallback: SnapshotId | None = None


def plan_restart(shape: JobShape, situation: Situation, restart: Restart) -> Plan | NoPlan:
    """The next generation, without the devices that are to be avoided if that is possible."""
    return plan_with_best(shape, situation, partial(_plan, restart=restart))


def is_better(plan: Plan, other: Plan) -> bool:
    """Whether `plan` is faster than `other`, has more whole replicas, or has more GPUs at work."""
    return (
        plan.throughput > other.throughput
        or len(plan.whole_replicas) > len(other.whole_replicas)
        or len(plan.placement) > len(other.placement)
    )


def _plan(shape: JobShape, situation: Situation, restart: Restart) -> Plan | NoPlan:
    workers, previous, state = situation.admitted, situation.previous, restart.state
    before = previous.rows if previous else {}
    refused = rules_of(shape).why_no_guests or situation.guests_refused
    paused = "the ranks only save" if restart.saves_first else situation.guests_paused
    # At a new size the ranks are placed anew, so that those of a group are next to each other.
    staying = before if previous and previous.full_replicas == shape.full_replicas else {}
    choice = choose_replicas(shape, staying, workers, situation.homes, refused or paused)
    if isinstance(choice, NoPlan):
        return choice
    rows, layout = choice.placement.rows, layout_of(shape, None, choice.placement)
    placement = tuple(chain.from_iterable(rows.values()))
    if previous is None:
        action, words = Action.CONTINUE, explain_first_plan(layout, len(workers), shape.workers)
    else:
        idle = len(workers) - len(placement)
        action, words = explain_change(before, rows, (), situation.homes, shape.stages, idle)
    if state.is_on_disk or state.step < restart.committed:
        action = Action.RESTORE
    resumption = _resumption(restart, situation.rollback)
    nodes = {member.device.node for _, member in placement}
    return Plan(
        generation=situation.generation,
        action=action,
        placement=placement,
        donors=(),
        movers=(),
        newcomers=(),
        stages=shape.stages,
        layout=layout,
        source_layout=None,
        source_generation=0,
        kept_replicas=(),
        moves=(ReshardPlan(()),),
        moves_of_stages=(0,) * shape.stages,
        batch_split=split_samples(shape, rows, choice.guests),
        resume_step=state.step + 1,
        apply_vote=None,
        redone=restart.redone and not restart.saves_first,
        state_source=state.source,
        rendezvous=situation.rendezvous,
        throughput=choice.throughput,
        alternatives=choice.alternatives,
        reason="; ".join((words, *_guests(shape, choice), resumption, _batch(shape, choice))),
        checkpoint=state.checkpoint,
        snapshots=_snapshot_plan(shape, restart, nodes, choice.guests, refused),
    )


def _snapshot_plan(
    shape: JobShape,
    restart: Restart,
    nodes: Collection[int],
    guests: tuple[Guest, ...],
    refused: str,
) -> SnapshotPlan:
    state, agents = restart.state, restart.agents
    return SnapshotPlan(
        servers={node: agents[node].snapshots for node in sorted(set(nodes).union(*state.holders))},
        buddies=buddy_ring({node: agents[node].rack for node in nodes}),
        restore=state.snapshot,
        holders=state.holders,
        folder=state.folder,
        saves_first=restart.saves_first,
        adjacent_replicas=rules_of(shape).adjacent_replicas,
        fallback=restart.fallback,
        guests=guests,
        why_no_guests=refused,
    )


def _resumption(restart: Restart, rollback: str | None) -> str:
    state = restart.state
    if restart.saves_first:
        return f"the ranks save {state} as a checkpoint, and the job ends"
    text = f"training runs from {state}"
    if rollback is not None:
        return f"{rollback}, so {text}"
    if state.step < restart.committed:
        return f"no complete snapshot of step {restart.committed} is left, so {text}"
    return text


def _guests(shape: JobShape, choice: MegatronChoice) -> Iterator[str]:
    """What each guest does, or why there is none."""

    def words(guest: Guest) -> str:
        first, count = guest.replicas[0], len(guest.replicas)
        together = rules_of(shape).replicas_together
        who = f"replica {first} runs"
        if count > 1:
            start = first - first % together
            who = f"{count} of the replicas {start} to {start + together - 1} run"
        degree = len(choice.placement.active[first])
        each = " each" * (count > 1)
        return f"{who} as a guest at TP{degree} with {_microbatches(guest.microbatches)}{each}"

    if choice.guests:
        yield ", ".join(few(map(words, choice.guests)))
    elif choice.remark:
        yield f"there is no guest: {choice.remark}"


def _batch(shape: JobShape, choice: MegatronChoice) -> str:
    if rules_of(shape).modules:
        return f"the job has {describe_modules(shape, choice.placement.rows)}"
    whole = len(choice.placement.rows) - sum(len(guest.replicas) for guest in choice.guests)
    real, count = whole_microbatches(shape, whole, choice.guests)
    text = f"{_microbatches(count)} a {'whole ' * bool(choice.guests)}replica"
    slots = count * whole // rules_of(shape).context
    return f"{text}, with {slots - real} of all {slots} as padding" if slots > real else text


def _microbatches(count: int) -> str:
    return f"{count} microbatch{'es' * (count != 1)}"
