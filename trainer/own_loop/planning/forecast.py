"""A forecast of the effects of a failure, as `everstep plan` prints it. Pure.

The planner makes three plans (`plans_after`): one for the job without failures, one for when the
failed workers are gone and all others have stopped after a step, and one that moves the failures
into fewer replicas. `forecast` computes everything else from these plans. Throughput is estimated
by `elastic.planning.pace`, assuming that all GPUs are equally fast.
"""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from everstep.elastic.planning.job_shape import ElementBytes, JobShape, preferred_devices
from everstep.elastic.planning.pace import slot_work
from everstep.elastic.planning.situation import Answers, PlannerInput
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.kept_gradients import count
from everstep.elastic.protocol.messages import Quiesced
from everstep.elastic.protocol.plan import NoPlan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.atoms import AtomSizes
from everstep.ntp.layout.geometry import ReplicaLayout, ShardMap, SlotRef
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.reshard_plan import Move
from everstep.ntp.uneven.layout.micro_batches import in_flight, micro_batch_sizes, most_in_flight
from everstep.trainer.own_loop.planning.batch_split import apportion
from everstep.trainer.own_loop.planning.ep_group_pace import by_group, by_replica
from everstep.trainer.own_loop.planning.expert_moves import moved_atoms
from everstep.trainer.own_loop.planning.memory import fullest_stage
from everstep.trainer.own_loop.planning.planner import gain_of_consolidation, plan_generation
from everstep.trainer.own_loop.planning.recoverable_state import find_state
from everstep.trainer.own_loop.planning.recut_traffic import recut_transfers
from everstep.trainer.own_loop.planning.session import Session, step_progress
from everstep.trainer.own_loop.planning.shard_moves import parts_by_replica, shard_fraction
from everstep.trainer.own_loop.planning.throughput import throughput_model


@dataclass(frozen=True, slots=True)
class Transfer:
    """The number of parameters that one TP rank sends to another, over all pipeline stages."""

    source: SlotRef
    target: SlotRef
    elements: int


@dataclass(frozen=True, slots=True)
class ReplicasAlike:
    """Replicas that have the same tensor-parallel layout after the failure.

    `samples` has their local batch sizes. For dropped replicas, `shards` is None and `samples` is
    empty.
    """

    replicas: tuple[int, ...]
    active: tuple[int, ...]
    shards: ShardMap | None
    samples: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Throughput:
    """The job's throughputs after a failure, relative to the job without failures.

    `planned` is the plan's throughput, and `equal_split` assumes equal local batches.
    `without_reduced` assumes that the reduced-TP replicas are dropped, and is 0 if no replica would
    be left.
    """

    planned: float
    equal_split: float
    without_reduced: float


class Plans(NamedTuple):
    """The plans before a failure, right after it, and after consolidating the failures.

    Consolidation moves the lost GPUs into fewer replicas. The third plan is `after` itself if
    consolidation gains nothing.
    """

    before: OwnLoopPlan
    after: OwnLoopPlan
    consolidated: OwnLoopPlan


@dataclass(frozen=True, slots=True)
class Forecast:
    """The predicted effect of a failure: the plans before and after it, and the resharding traffic.

    Traffic is counted in parameters. `transfers` has the traffic between each pair of TP ranks, the
    largest first. `least` counts the parameters that were on the failed GPUs, except in replicas
    that are dropped. At least that many must be sent, unless a TP rank moves to another replica.
    """

    shape: JobShape
    failed: tuple[Coordinate, ...]
    before: OwnLoopPlan
    after: OwnLoopPlan
    consolidated: OwnLoopPlan
    alike: tuple[ReplicasAlike, ...]
    transfers: tuple[Transfer, ...]
    least: int
    throughput: Throughput

    @property
    def moved(self) -> int:
        """The total number of parameters that resharding sends between workers."""
        return sum(transfer.elements for transfer in self.transfers)

    @property
    def activations(self) -> tuple[float, float, float]:
        """The number of samples whose activations a pipeline stage holds at once.

        The three values are for the job without failures, after this failure, and after the worst
        possible failure.
        """
        shape = self.shape
        grid, most = (shape.stages, shape.chunks), shape.micro_batch_size

        def of(samples: int) -> float:
            sizes = micro_batch_sizes(samples, most, *grid)
            return min(samples, sizes[0] * in_flight(len(sizes), *grid))

        def fullest(plan: OwnLoopPlan) -> float:
            """Return the most samples whose activations one rank holds at once under `plan`.

            With context parallelism, only the rank's fraction of each sample counts.
            """
            groups = [
                group for ep_group in plan.by_ep_group for group in plan.context_groups(ep_group)
            ]
            shares = zip(by_group(shape, plan.layout, plan.batch_split), groups, strict=True)
            return max(of(samples) * _most_positions(plan, group) for samples, group in shares)

        batch = shape.global_batch_size
        worst = min(batch, most * most_in_flight(batch, *grid))
        return fullest(self.before), fullest(self.after), worst

    def memory(self, element: ElementBytes) -> tuple[int, int]:
        """Return the bytes of state on the most loaded GPU, before and after the failure."""
        before, after = (
            slot_bytes(self.shape, plan, element) for plan in (self.before, self.after)
        )
        return max(before.values()), max(after.values())

    def sent(self) -> dict[SlotRef, int]:
        """Return the number of parameters that each TP rank sends during resharding."""
        return _totals((transfer.source, transfer.elements) for transfer in self.transfers)

    def received(self) -> dict[SlotRef, int]:
        """Return the number of parameters that each TP rank receives during resharding."""
        return _totals((transfer.target, transfer.elements) for transfer in self.transfers)


def forecast(
    shape: JobShape, devices: Sequence[DeviceId], failed: Sequence[Coordinate]
) -> Forecast | NoPlan:
    """Forecast what happens if the workers at all `failed` coordinates are lost at once.

    Returns NoPlan if the job would halt. `devices` lists the cluster's devices in order.
    """
    plans = plans_after(shape, devices, failed)
    if isinstance(plans, NoPlan):
        return plans
    before, after, consolidated = plans
    return Forecast(
        shape=shape,
        failed=tuple(failed),
        before=before,
        after=after,
        consolidated=consolidated,
        alike=_alike(before, after),
        transfers=_transfers(shape.sizes, after),
        least=_least(shape.sizes, before, after),
        throughput=_throughput(shape, after),
    )


def plans_after(
    shape: JobShape, devices: Sequence[DeviceId], failed: Sequence[Coordinate]
) -> Plans | NoPlan:
    """Return the plans before and after the workers at the `failed` coordinates are lost."""
    shape = dataclasses.replace(shape, ramp=(0, 0))
    preferred = preferred_devices(shape, devices)
    workers = {device: Member(device, 1) for device in devices}
    before = plan_generation(shape, PlannerInput(1, workers, Answers(), {}, "", preferred))
    if isinstance(before, NoPlan):
        return before
    for place in failed:
        del workers[preferred[place]]
    after = _next_plan(shape, stopped(before, workers, preferred))
    if isinstance(after, NoPlan):
        return after
    later = stopped(after, workers, preferred)
    if not gain_of_consolidation(shape, later, after):
        return Plans(before, after, after)
    consolidated = _next_plan(shape, dataclasses.replace(later, consolidates=True))
    assert isinstance(consolidated, OwnLoopPlan), "no worker was lost"
    return Plans(before, after, consolidated)


def stopped(
    plan: OwnLoopPlan, workers: Mapping[DeviceId, Member], preferred: Mapping[Coordinate, DeviceId]
) -> PlannerInput:
    """Build the planner's input as if `workers` had run one step of `plan` and then stopped."""
    now, session = plan.generation, Session(plan.resume_step)
    answers = Answers(
        Quiesced(now + 1, member, step_progress(place.slot_ref, session, now, 0), True, 0.0)
        for place, member in plan.placement
        if member.device in workers
    )
    return PlannerInput(now + 1, workers, answers, {now: plan}, "", preferred)


def _next_plan(shape: JobShape, situation: PlannerInput) -> OwnLoopPlan | NoPlan:
    plan = plan_generation(shape, situation)
    if isinstance(plan, NoPlan):
        return plan
    state = find_state(situation)
    if isinstance(state, NoPlan):
        return plan
    # The step at which the workers stopped is made up, so the reason must not mention it.
    return replace(plan, reason=plan.reason.replace(f"{state.resume.reason}; ", ""))


def absorbing_batch(shape: JobShape, plan: OwnLoopPlan) -> int:
    """Return the largest global batch that `plan` can run without a slower step than normal.

    Normal is the step time with no GPU lost. The result is at most the configured global batch.
    """
    model = throughput_model(shape, {})
    time = shape.global_batch_size / model.full_rate * (1 + 1e-12)
    costs = model.costs_in_order(model.kind(e.replica, e.degree) for e in plan.layout.replicas)
    return min(shape.global_batch_size, sum(model.pipeline.within(time / cost) for cost in costs))


def imbalance(loads: Sequence[int]) -> float:
    """Return the largest load divided by the mean load. A perfect balance gives 1."""
    return max(loads) * len(loads) / sum(loads)


def stage_moves(plan: OwnLoopPlan) -> tuple[tuple[Move, ...], ...]:
    """Return the resharding moves of each pipeline stage."""
    return tuple(plan.moves_of(stage).moves for stage in range(plan.stages))


def _most_positions(plan: OwnLoopPlan, group: Sequence[ReplicaLayout]) -> float:
    """Return the largest fraction of a sequence that one replica of a CP group holds."""
    speeds = [plan.ep_groups.speeds[replica.degree] for replica in group] if plan.ep_groups else [1]
    return max(speeds) / sum(speeds)


def _totals(amounts: Iterable[tuple[SlotRef, int]]) -> dict[SlotRef, int]:
    totals: defaultdict[SlotRef, int] = defaultdict(int)
    for ref, elements in amounts:
        totals[ref] += elements
    return dict(sorted(totals.items()))


def _transfers(sizes: Sequence[AtomSizes], plan: OwnLoopPlan) -> tuple[Transfer, ...]:
    amounts: defaultdict[tuple[SlotRef, SlotRef], int] = defaultdict(int)
    for stage, (stage_sizes, moves) in enumerate(zip(sizes, stage_moves(plan), strict=True)):
        ranks = plan.reshard_ranks(stage)
        for move in moves:
            # A worker that changes position keeps the state that it needs in the new one.
            if ranks[move.source] != ranks[move.target]:
                atoms = len(move.atoms) if move.atoms else 1
                amounts[move.source, move.target] += stage_sizes.of(move.axis) * atoms
        for sender, receiver, elements in recut_transfers(plan, stage, stage_sizes):
            amounts[sender, receiver] += elements
        places = [place.slot_ref for place, _ in plan.participants] if plan.ep_groups else []
        for source, target, atoms in moved_atoms(plan, stage):
            assert plan.ep_groups is not None
            amounts[places[source], places[target]] += stage_sizes.of(plan.ep_groups.axis) * atoms
    transfers = (Transfer(source, target, amount) for (source, target), amount in amounts.items())
    return tuple(
        sorted(
            transfers, key=lambda transfer: (-transfer.elements, transfer.target, transfer.source)
        )
    )


def _alike(before: OwnLoopPlan, after: OwnLoopPlan) -> tuple[ReplicasAlike, ...]:
    """Group the replicas by tensor-parallel layout, ordered by the first replica of each group."""
    members: defaultdict[tuple[tuple[int, ...], ShardMap | None], list[int]] = defaultdict(list)
    layouts = {replica.replica: replica for replica in after.layout.replicas}
    samples = dict(zip(layouts, after.batch_split, strict=True))
    for replica in before.layout.replicas:
        kept = layouts.get(replica.replica)
        key = (kept.active, kept.shards) if kept else ((), None)
        members[key].append(replica.replica)
    return tuple(
        ReplicasAlike(
            tuple(numbers), active, shards, tuple(samples[n] for n in numbers if n in samples)
        )
        for (active, shards), numbers in members.items()
    )


def _least(sizes: Sequence[AtomSizes], before: OwnLoopPlan, after: OwnLoopPlan) -> int:
    kept = {replica.replica for replica in after.layout.replicas}
    now = dict(after.placement)
    least = 0
    for place, member in before.placement:
        is_left = (
            now.get(place) != member and before.ep_group_of(place.replica) in after.by_ep_group
        )
        if is_left and (experts := before.experts) is not None:
            atoms = sum(count(experts.atoms(index)) for index in experts.held[place.slot_ref])
            least += atoms * sizes[place.stage].of(experts.axis)
        if place.replica in kept and now.get(place) != member:
            own = sizes[place.stage]
            work = slot_work(before.layout.replica(place.replica).shards, place.slot, own)
            least += int(work * shard_fraction(before.part_of(place.replica)))
            # A replacement worker also needs the tensors that are replicated across TP ranks.
            least += own.replicated if place in now else 0
    return least


def slot_bytes(shape: JobShape, plan: OwnLoopPlan, element: ElementBytes) -> dict[SlotRef, int]:
    """Return the bytes of training state that each TP rank holds in its largest pipeline stage."""
    parts, experts, found = parts_by_replica(plan.layout, plan.holders), plan.experts, {}
    known: dict[tuple[int, int, int, float | None], int] = {}

    def held(
        shards: ShardMap,
        slot: int,
        atoms: int,
        share: float | None,
        sizes: AtomSizes,
        of: ElementBytes,
    ) -> float:
        own = slot_work(shards, slot, sizes) * of.held(share) + sizes.replicated * of.resident
        return own + (atoms * sizes.of(experts.axis) * of.expert if experts else 0)

    for replica in plan.layout.replicas:
        share = None if (part := parts[replica.replica]) is None else shard_fraction(part)
        for slot in replica.active:
            ref = SlotRef(replica.replica, slot)
            # The slot's own experts and its mirrors are all counted at the size of the largest.
            atoms = max(count(experts.atoms(e)) for e in experts.held[ref]) if experts else 0
            if (key := (id(replica.shards), slot, atoms, share)) not in known:
                of_slot = partial(held, replica.shards, slot, atoms, share)
                known[key] = int(fullest_stage(shape, element, of_slot))
            found[ref] = known[key]
    return found


def _throughput(shape: JobShape, after: OwnLoopPlan) -> Throughput:
    model, replicas = throughput_model(shape, {}), after.layout.replicas
    groups = sum(len(after.context_groups(ep_group)) for ep_group in after.by_ep_group)
    equal = by_replica(shape, after.layout, apportion(shape.global_batch_size, (1,) * groups))
    whole = model.count(
        {replica.replica: shape.tensor for replica in replicas if replica.degree == shape.tensor}
    )
    return Throughput(after.throughput, model.planned(after.layout, equal), model.throughput(whole))
